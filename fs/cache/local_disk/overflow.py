"""The overflow: a private directory in the hidden folder of a covered store, which takes the place of a local disk.

Invariants:
- The store gets no call for it except statfs, until the first file does not fit into RAM.
- It offers no free space, so that no replica and no cached file is planned for it. Only a write shows whether a quota
  has room.
- A slow answer is no error, because shared filesystems often pause.
- Each file stays open. The event loop gets duplicates of that descriptor, and the status that the kernel has cached.
  New times stay in memory until a thread has stored them.
- Before a close or an fsync returns, `FILE.closed` records the file's path. A later job deletes only files
  without that record: the others may be the only copy of a save.
- A file for whose copy the store has no space is *lent* to its upload, as a hard link. It must not change after that.
- The worker makes all writes. Changes and written bytes are counted, because the times of such a filesystem may be
  whole seconds, and its blocks may be late or compressed.
"""

import contextlib
import ctypes
import errno
import math
import os
import re
import secrets
import shutil
import threading
import time
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol

import trio

from fs import presence
from fs.cache.local_disk.disk import SUFFIX, Disk
from fs.errors import FsError
from fs.storage.base import HIDDEN
from fs.storage.directory.tree import NO_SYMLINK, Tree
from fs.storage.object_metadata import name_of_part
from fs.syscalls import cached_fstat, close_outside_loop, libc
from fs.threads import run_in_thread
from fs.types import BLOCK_BYTES, SpaceUse

CLOSED, UNSAVED = ".closed", "unsaved"
MAX_KEY_BYTES = 1000  # XFS has no longer symlinks
WRITE_BEHIND_S = 0.05
SPACE_S, IDLE_SPACE_S = 1.0, 30.0  # between two statfs, with and without a program that asks
_SYNC_FILE_RANGE_WRITE = 2  # unlike the flags that wait, it leaves errors for the sync to report
_NAME = re.compile(r"overflow-[0-9a-f]{16}")  # mount.system.disk_dir knows it too
_EXTRA_FIELDS = [f"st_{kind}time{unit}" for kind in "amc" for unit in ("", "_ns")]


def new_overflow_path(store: str) -> Path:
    """Returns a path for the overflow of one arena."""
    return Path(store, HIDDEN, f"overflow-{secrets.token_hex(8)}")


def is_overflow_path(path: str) -> bool:
    return bool(_NAME.fullmatch(os.path.basename(path)))


def _write_record(key: str, name: str, directory_fd: int) -> None:
    """Writes a symlink, which needs no block of a quota, or a file if the store has no symlinks."""
    try:
        os.symlink(key, name, dir_fd=directory_fd)
    except OSError as error:
        if error.errno not in NO_SYMLINK:
            raise
        with open(name, "xb", opener=partial(os.open, mode=0o600, dir_fd=directory_fd)) as file:
            file.write(os.fsencode(key))


def _read_record(path: Path) -> str:
    return os.readlink(path) if presence.is_symlink(path) else os.fsdecode(path.read_bytes())


def _keep_only_closed(directory: Path) -> int:
    """Deletes the files that were never closed, and links the others below `UNSAVED`. Returns their size."""
    for file in directory.glob(f"*{SUFFIX}"):
        try:
            key = _read_record(Path(f"{file}{CLOSED}"))
        except FileNotFoundError:
            file.unlink()
            continue
        names = [os.fsdecode(name_of_part(part)) for part in key.split("/")]
        if ".." not in names and not any("/" in name for name in names):
            link = directory.joinpath(UNSAVED, *names)
            with contextlib.suppress(OSError):  # the record still has the path
                link.parent.mkdir(parents=True, exist_ok=True)
                if presence.exists(link) and link.stat().st_mtime_ns < file.stat().st_mtime_ns:
                    link.unlink()  # an older version of that name
                link.hardlink_to(file)
    return sum(file.lstat().st_size for file in directory.glob(f"*{SUFFIX}"))


class _Times(NamedTuple):
    """Times that the store does not show yet. Unless they are given, its own replace them at the next sync."""

    atime_ns: int
    mtime_ns: int
    are_given: bool


class FileOwner(Protocol):
    """fs.cache.space.overflow_spill describes the methods."""

    def is_final(self, file: str, version: int) -> bool: ...

    async def take_back(self, ino: int) -> None: ...


class Overflow(Disk):
    """The directory *path*, which may not exist yet. `last_error`: why the store has refused the latest file."""

    def __init__(self, path: str, *, is_used: bool) -> None:
        super().__init__(path, lambda free_bytes: 0)
        self.is_used = is_used
        self.last_error = ""
        self.left_behind: dict[str, int] = {}  # bytes that `tidy_others` has kept in each directory
        self._keys: dict[str, str] = {}
        self._recorded: dict[str, str] = {}
        self._write_behind_s: dict[int, float] = {}  # when it is next due, by descriptor
        self._recording = threading.Lock()
        self._creating = threading.Lock()
        self._tree = Tree(bytes(Path(path).parents[1]))
        self._store_space: SpaceUse | None = None
        self._space_asked = trio.Event()
        self._kept: dict[str, int] = {}  # descriptors
        self._times: dict[str, _Times] = {}
        self.owner: FileOwner | None = None  # fs.cache.space.overflow_spill sets it
        self.lent: dict[str, list[Callable[[], None]]] = {}  # with the calls that abort the uploads
        self._lending = threading.Lock()
        self._lock = (
            threading.Lock()
        )  # for descriptors and times; no thread holds it during a call to the store

    def outwait_pauses(self) -> None:
        """Lets no call count as failed because it takes long."""
        self.hung_s = self.create_s = self.sync_s = math.inf

    # files without a call to the store

    def reopen(self) -> None:
        """Opens the files of an earlier worker. Blocks."""
        with contextlib.suppress(OSError):
            for name in os.listdir(self._directory()) if self.is_used else ():
                if name.endswith(SUFFIX):
                    self._kept[name] = super().open(name, os.O_RDWR)
                    if os.fstat(self._kept[name]).st_nlink > 1:
                        self.lent[name] = []

    def close(self) -> None:
        while self._kept:
            os.close(self._kept.popitem()[1])
        super().close()

    def _use_kept[T](self, name: str, call: Callable[[int], T]) -> T | None:
        """Calls a function with the descriptor of a file. None in a thread, which asks the store itself."""
        with self._lock:
            is_kept = name in self._kept and threading.get_ident() == self._loop_thread
            return call(self._kept[name]) if is_kept else None

    def open(self, name: str, flags: int) -> int:
        fd = self._use_kept(name, os.dup)
        return super().open(name, flags) if fd is None else fd

    def stat(self, name: str) -> os.stat_result:
        times = self._times.get(name)  # first: a thread may be storing them
        status = self._use_kept(name, cached_fstat) or super().stat(name)
        written_blocks = -(-min(self.size_of(name), status.st_size) // BLOCK_BYTES)
        fields = {field: getattr(status, field) for field in _EXTRA_FIELDS}
        if times is not None:
            fields["st_atime_ns"], fields["st_mtime_ns"] = times[:2]
        return os.stat_result(status, fields | {"st_blocks": max(status.st_blocks, written_blocks)})

    def set_times(self, name: str, atime_ns: int, mtime_ns: int) -> None:
        with self._lock:
            self._times[name] = _Times(atime_ns, mtime_ns, are_given=True)

    def note_write(self, name: str, now_ns: int) -> None:
        with self._lock:
            self._times[name] = _Times(now_ns, now_ns, are_given=False)

    async def store_times(self, name: str) -> None:
        """Gives a closed file its new times, if the store allows it."""
        if (times := self._times.get(name)) is not None and name not in self.lent:
            await self.run(partial(super().set_times, name, times.atime_ns, times.mtime_ns))
            await self.run(partial(self._forget_times, name, times))

    def _forget_times(self, name: str, times: _Times | None) -> None:
        """Lets the kernel cache the status that replaces *times*. Call it in a thread."""
        with contextlib.suppress(OSError):
            os.lstat(name, dir_fd=self._directory())
        with self._lock:
            if self._times.get(name) is times:
                self._times.pop(name, None)

    # files that become objects

    def lend(self, fd: int, version: int, path: bytes, abort: Callable[[], None]) -> bool:
        """Implements fs.storage.base.Lender. Call it in a thread."""
        status = cached_fstat(fd)
        with self._lock:
            names = [
                name
                for name, kept in self._kept.items()
                if os.path.samestat(cached_fstat(kept), status)
            ]

        def reserve() -> bool:
            if self.owner is None or not self.owner.is_final(names[0], version):
                return False
            self.lent.setdefault(names[0], []).append(abort)
            return True

        if not names or threading.get_ident() == self._loop_thread:
            return False
        with self._lending:
            if not trio.from_thread.run_sync(reserve):
                return False
            os.link(names[0], path, src_dir_fd=self._directory(), follow_symlinks=False)
        return True

    def end_loan(self, name: str) -> None:
        """Aborts the uploads of a lent file. It stays lent if it has become an object. Call it in a thread."""
        with self._lending:
            for abort in self.lent.get(name, ()):
                abort()
            with open(self.open(name, os.O_RDONLY), "rb", 0) as file:
                if os.fstat(file.fileno()).st_nlink == 1:
                    os.fchmod(file.fileno(), 0o600)
                    self.lent.pop(name, None)

    # the space of the store

    def store_space(self) -> SpaceUse | None:
        """Returns the latest measurement without waiting, and asks for the next. None: the store reports no size."""
        self._space_asked.set()
        return self._store_space

    async def watch_space(self, measured: trio.Event) -> None:
        """Measures the store's filesystem until cancelled. Sets *measured* after the first attempt."""
        measure = partial(shutil.disk_usage, self._tree.root)
        while True:
            self._space_asked = trio.Event()
            with contextlib.suppress(OSError):
                total, used, free = await run_in_thread(measure, abandon_on_cancel=True)
                self._store_space = SpaceUse(total, used, total - used - free) if total else None
            measured.set()
            await trio.sleep(SPACE_S)
            with trio.move_on_after(IDLE_SPACE_S):
                await self._space_asked.wait()

    # records of closed files

    def note_key(self, name: str, key: str) -> bool:
        """Notes the path of a file that has been closed or synced. Returns whether `record_key` has work."""
        self._keys[name] = key if len(os.fsencode(key)) <= MAX_KEY_BYTES else name
        return self._keys[name] != self._recorded.get(name)

    def record_key(self, name: str) -> None:
        """Stores the result of `note_key` beside the file. Call it in a thread. Raises OSError."""
        with self._recording:
            if (key := self._keys.get(name)) and key != self._recorded.get(name):
                fd, spare = self._directory(), secrets.token_hex(8)
                _write_record(key, spare, fd)
                os.rename(spare, name + CLOSED, src_dir_fd=fd, dst_dir_fd=fd)
                self._recorded[name] = key

    def write_back(self, name: str) -> OSError | None:
        times = self._times.get(name)
        if failure := super().write_back(name):
            return failure
        self._forget_times(name, None if times and times.are_given else times)
        try:
            self.record_key(name)
        except OSError as error:
            raise FsError(error.errno or errno.EIO, f"{self.path}: {error.strerror}") from None
        return None

    def tidy_others(self, in_use: Collection[str]) -> None:
        """Tidies the overflows whose names are not *in_use*. Call it as the store's new owner, before nodes join."""
        with contextlib.suppress(OSError), self._tree.directory(f"{HIDDEN}/") as hidden:
            for name in map(os.fsdecode, os.listdir(hidden)):
                if not _NAME.fullmatch(name) or name in in_use:
                    continue
                with (
                    contextlib.suppress(OSError),
                    self._tree.directory(f"{HIDDEN}/{name}/") as path,
                ):
                    if os.stat(path).st_uid != os.geteuid():
                        continue
                    if kept_bytes := _keep_only_closed(Path(os.fsdecode(path))):
                        self.left_behind[name] = kept_bytes
                    else:
                        shutil.rmtree(os.fsdecode(hidden) + name)

    # in place of a local disk

    @property
    def is_working(self) -> bool:
        return not self.has_failed

    @property
    def takes_files(self) -> bool:
        return False  # uploads and evictions come first

    def space(self) -> SpaceUse:
        return SpaceUse(0, 0, 0)

    @property
    def used_bytes(self) -> int:
        return self._used_bytes

    def note_refusal(self) -> None:
        self.last_error = "it is full, or the quota is used up"
        super().note_refusal()

    def note_error(self, error: OSError) -> None:
        self.last_error = error.strerror or str(error)
        super().note_error(error)

    async def run[T](self, call: Callable[[], T]) -> T:
        try:
            return await super().run(call)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):  # NFS reports these at a close
                self.note_refusal()
            raise

    async def run_with_file[T](self, fd: int, call: Callable[[int], T]) -> T:
        """Also starts the write-back now and then. Otherwise the store may be idle until the sync at the close."""
        if (now_s := time.monotonic()) < self._write_behind_s.get(fd, 0.0):
            return await super().run_with_file(fd, call)
        self._write_behind_s[fd] = now_s + WRITE_BEHIND_S

        def write_behind_and_call(duplicate: int) -> T:
            whole_file = ctypes.c_int64(0), ctypes.c_int64(0)
            libc.sync_file_range(duplicate, *whole_file, _SYNC_FILE_RANGE_WRITE)
            return call(duplicate)

        return await super().run_with_file(fd, write_behind_and_call)

    def _is_private(self, fd: int) -> bool:
        status = os.fstat(fd)
        if status.st_uid == os.geteuid() and status.st_mode & 0o777 != 0o700:
            with contextlib.suppress(
                OSError
            ):  # `chmod -R g+rX` or `setfacl -R` was meant for the run
                os.fchmod(fd, status.st_mode & 0o7000 | 0o700)
                # SMB can ignore modes. Others can then read the job's files in a bare directory too.
                return not os.fstat(fd).st_mode & 0o022
        return super()._is_private(fd)

    def _briefly(self, kind: str, call: Callable[[], object]) -> None:
        call()

    def create(self, name: str) -> None:
        with self._creating:  # the user may have deleted the directory since the last file
            with self._tree.directory(f"{HIDDEN}/") as hidden:
                Path(os.fsdecode(hidden), Path(self.path).name).mkdir(mode=0o700, exist_ok=True)
            self._touch()
        super().create(name)
        self._kept[name] = super().open(name, os.O_RDWR)
        self.last_error = ""

    def delete(self, name: str) -> None:
        with self._lock:
            self._times.pop(name, None)
            self.lent.pop(name, None)
            fd = self._kept.pop(name, None)
        if fd is not None:
            close_outside_loop(fd)
        with contextlib.suppress(FileNotFoundError):  # the directory could not be created
            super().delete(name)
            with self._recording:
                self._keys.pop(name, None)
                self._recorded.pop(name, None)
                super().delete(name + CLOSED)
