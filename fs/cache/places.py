"""Names in the arena, whose contents are in RAM or on the local disk.

A name is a path relative to the arena, such as `data/12` or `held/7-3`. If its contents are on the disk, it is a
symlink to a file there. Names that share contents are hard links of each other in both cases, so `lstat` counts them.

Invariants:
- A name has whole contents at any moment: it changes its place in one rename.
- A file on the disk has a symlink from before its creation until after its deletion: in `new/` while it is being
  filled, and in `trash/` once it has no other. So a killed worker leaves no file behind.
- `sums/FILE` records the checksum of a file on the disk, which is then *sealed*. It is removed before the file changes.
- The kernel reports a failed write-back once, and later reads return wrong bytes without an error. So written bytes
  count only after `sync`. If that fails, `sums/FILE` says so until the file is deleted, and `open` refuses the file.
"""

import contextlib
import errno
import os
import secrets
import stat
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

import trio

from fs import presence
from fs.cache.local_disk.disk import SUFFIX, THREADS, Disk
from fs.cache.local_disk.overflow import Overflow, is_overflow_path
from fs.cache.reclaimer import Reclaimer
from fs.errors import FsError
from fs.syscalls import cached_fstat
from fs.threads import run_in_thread

DISK_LINK = "disk"  # mount.system.disk_dir makes it
NEW, TRASH, SUMS = "new", "trash", "sums"
USED = "overflowed"  # exists once the overflow may have files
FAILED = "failed"  # in place of a checksum
FAILED_WRITE = "the disk has failed to write it"
SYNC_BYTES_S = 5 << 20  # the slowest sync of a disk that works


class Places:
    """The names under *root*. *disk_limit*: see `Disk`."""

    def __init__(self, root: Path, reclaimer: Reclaimer, disk_limit: Callable[[int], int]) -> None:
        self.disk: Disk | None = None
        self._root = root
        self._reclaimer = reclaimer
        self._has_trash = trio.Event()
        self._sync_locks: WeakValueDictionary[str, threading.Lock] = WeakValueDictionary()
        self._sync_limiter = trio.CapacityLimiter(THREADS)
        if presence.is_symlink(root / DISK_LINK):
            path = os.readlink(root / DISK_LINK)
            if is_overflow_path(path):
                self.disk = Overflow(path, is_used=presence.exists(root / USED))
            else:
                self.disk = Disk(path, disk_limit)
        for name in (NEW,) if self.disk is None else (NEW, TRASH, SUMS):
            (root / name).mkdir(mode=0o700, exist_ok=True)
        self._fd = os.open(root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._device = os.fstat(self._fd).st_dev

    def close(self) -> None:
        os.close(self._fd)
        if self.disk is not None:
            self.disk.close()

    # one name

    def file_of(self, name: str) -> str | None:
        """Returns the file on the disk that has the contents of a name; None if they are not there."""
        if self.disk is None or not self.disk.is_used:
            return None
        try:
            return os.readlink(name, dir_fd=self._fd).rpartition("/")[2]
        except OSError:
            return None

    def is_lent(self, name: str) -> bool:
        """Returns whether the store shares the contents of a name (fs.cache.local_disk.overflow)."""
        return isinstance(self.disk, Overflow) and self.file_of(name) in self.disk.lent

    async def take_back(self, ino: int) -> None:
        """Tries to give a file with lent contents its own. Raises FsError."""
        assert isinstance(self.disk, Overflow)
        assert self.disk.owner is not None
        await self.disk.owner.take_back(ino)

    def is_in_ram(self, fd: int) -> bool:
        return self.disk is None or not self.disk.is_used or cached_fstat(fd).st_dev == self._device

    def lstat(self, name: str) -> os.stat_result:
        """Returns the identity and link count of the contents, and the RAM that they use."""
        return os.lstat(name, dir_fd=self._fd)

    def stat(self, name: str) -> os.stat_result:
        """Returns size, blocks and times of the contents."""
        status = self.lstat(name)
        if stat.S_ISLNK(status.st_mode) and self.disk is not None and (file := self.file_of(name)):
            return self.disk.stat(file)
        return status

    def open(self, name: str, flags: int) -> int:
        """Returns a descriptor of the contents. Raises FileNotFoundError, also if the disk fails."""
        while True:
            if self.disk is not None and (file := self.file_of(name)):
                if self._sum_of(file) == FAILED:
                    raise FileNotFoundError(errno.ENOENT, FAILED_WRITE, f"{self.disk.path}/{file}")
                return self.disk.open(file, flags)
            try:
                return os.open(name, flags | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=self._fd)
            except OSError as error:
                if error.errno != errno.ELOOP or self.disk is None:  # else it has just moved
                    raise

    def set_times(self, name: str, atime_ns: int, mtime_ns: int) -> None:
        if self.disk is not None and (file := self.file_of(name)):
            self.disk.set_times(file, atime_ns, mtime_ns)
        else:
            os.utime(name, ns=(atime_ns, mtime_ns), dir_fd=self._fd, follow_symlinks=False)

    def link(self, source: str, name: str) -> None:
        os.link(source, name, src_dir_fd=self._fd, dst_dir_fd=self._fd, follow_symlinks=False)

    def remove(self, name: str) -> None:
        """Removes a name. Raises FileNotFoundError."""
        self._drop(name, lambda: os.unlink(name, dir_fd=self._fd))

    def rename(self, source: str, name: str) -> None:
        self._drop(name, lambda: os.rename(source, name, src_dir_fd=self._fd, dst_dir_fd=self._fd))

    def redirect(self, name: str, source: str) -> None:
        """Gives a name the contents of *source*, in one step."""
        self.link(source, spare := _unique(NEW))
        self.rename(spare, name)

    def _drop(self, name: str, change: Callable[[], None]) -> None:
        """Calls *change*, which removes or replaces a name. The last name takes the contents with it."""
        file = self.file_of(name)
        if self.disk is None or file is None:
            self._reclaimer.drop_name(change, name, self._fd)
            return
        self.link(name, trash := _unique(TRASH))
        try:
            change()
        finally:
            if self._is_last(trash):
                self.disk.set_size(file, 0)
                self._has_trash.set()

    def _is_last(self, trash: str) -> bool:
        """Returns whether an entry of the trash is the last name of its file. Otherwise removes it."""
        if self.lstat(trash).st_nlink == 1:
            return True
        os.unlink(trash, dir_fd=self._fd)
        return False

    def on_disk(self, directory: str) -> Iterator[str]:
        """Yields the names in a directory whose contents are on the disk."""
        if self.disk is not None and self.disk.is_used:
            with os.scandir(self._root / directory) as entries:
                yield from (f"{directory}/{each.name}" for each in entries if each.is_symlink())

    # new contents

    @contextlib.contextmanager
    def new_in_ram(self) -> Iterator[str]:
        """Yields a temporary name with empty contents, to which the caller can link others."""
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        os.close(os.open(name := _unique(NEW), flags, 0o600, dir_fd=self._fd))
        try:
            yield name
        finally:
            self.remove(name)

    @contextlib.asynccontextmanager
    async def new_on_disk(self, size_bytes: int) -> AsyncIterator[str | None]:
        """Like `new_in_ram`, and reserves space. Yields None if the disk fails."""
        assert self.disk is not None
        disk, name = self.disk, _unique(NEW)
        file = f"{name.rpartition('/')[2]}{SUFFIX}"

        def create() -> None:
            disk.create(file)
            if self.file_of(name) is None:  # the caller has stopped waiting
                disk.delete(file)

        if not disk.is_used:
            (self._root / USED).touch(mode=0o600)
            disk.is_used = True
        os.symlink(f"../{DISK_LINK}/{file}", name, dir_fd=self._fd)
        disk.set_size(file, size_bytes)
        try:
            is_created = False
            try:
                with trio.move_on_after(disk.create_s):
                    await disk.run(create)
                    is_created = True
            except OSError as error:
                disk.note_error(error)
            yield name if is_created else None
        finally:
            self.remove(name)

    def remove_temporaries(self) -> None:
        """Removes the temporary names of a dead worker."""
        for entry in os.listdir(self._root / NEW):
            self.remove(f"{NEW}/{entry}")

    async def empty_trash(self, retry_s: float) -> None:
        """Deletes files from the disk until cancelled."""
        assert self.disk is not None
        while True:
            self._has_trash = trio.Event()
            for trash in list(self.on_disk(TRASH)):
                if (file := self.file_of(trash)) and self._is_last(trash):
                    try:
                        # not a short call: freeing the blocks of a large file takes a while
                        await run_in_thread(partial(self.disk.delete, file), abandon_on_cancel=True)
                    except OSError:
                        await trio.sleep(retry_s)
                        self._has_trash.set()
                        continue
                    self._remove_sum(file)
                    self.disk.set_size(file, 0)
                    os.unlink(trash, dir_fd=self._fd)
            await self._has_trash.wait()

    # write errors

    async def sync(self, name: str, *, has_deadline: bool = True) -> None:
        """Waits until contents on the disk are written back. Does not suspend for others. Raises FsError EIO."""
        disk, file = self.disk, self.file_of(name)
        if disk is None or file is None:
            return
        # only one call gets the kernel's error, and it must record it before the next one begins
        lock = self._sync_locks.setdefault(file, threading.Lock())

        def write_back() -> None:
            with lock:
                if self._sum_of(file) != FAILED and (error := disk.write_back(file)):
                    self._record_failure(name, file, error)

        timeout_s = (
            disk.sync_s + disk.size_of(file) / SYNC_BYTES_S if has_deadline else float("inf")
        )
        with trio.move_on_after(timeout_s) as scope:
            await run_in_thread(write_back, abandon_on_cancel=True, limiter=self._sync_limiter)
        if scope.cancelled_caught:
            raise FsError(errno.EIO, f"{disk.path} has not answered for {timeout_s:.0f} s")
        self.require_written(name)

    def _record_failure(self, name: str, file: str, error: OSError) -> None:
        assert self.disk is not None
        if isinstance(error, FileNotFoundError) and self.file_of(name) != file:
            return  # it was deleted or has moved meanwhile
        os.symlink(FAILED, spare := _unique(SUMS), dir_fd=self._fd)
        os.rename(spare, f"{SUMS}/{file}", src_dir_fd=self._fd, dst_dir_fd=self._fd)
        self.disk.note_error(OSError(errno.EIO, error.strerror))  # also ENOSPC has lost data here

    def has_failed(self, name: str) -> bool:
        """Returns whether the disk has lost a write to the contents."""
        return self._sum_of(self.file_of(name)) == FAILED

    def require_written(self, name: str) -> None:
        """Raises FsError EIO if the disk has lost a write to the contents."""
        if self.has_failed(name):
            raise FsError(errno.EIO, f"{name}: {FAILED_WRITE}")

    # checksums

    def checksum(self, name: str) -> str | None:
        """Returns the checksum of sealed contents."""
        return self._sum_of(self.file_of(name))

    def _sum_of(self, file: str | None) -> str | None:
        return None if file is None else self.file_of(f"{SUMS}/{file}")

    def seal(self, name: str, checksum: str) -> None:
        self.unseal(name)
        with contextlib.suppress(FileExistsError):  # it has failed
            os.symlink(checksum, f"{SUMS}/{self.file_of(name)}", dir_fd=self._fd)

    def unseal(self, name: str) -> None:
        if (file := self.file_of(name)) and self._sum_of(file) not in (None, FAILED):
            self._remove_sum(file)

    def _remove_sum(self, file: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(f"{SUMS}/{file}", dir_fd=self._fd)


def _unique(directory: str) -> str:
    return f"{directory}/{secrets.token_hex(12)}"
