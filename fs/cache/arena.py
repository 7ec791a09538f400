"""The arena: one backing file per inode, on a private tmpfs.

Invariants:
- The backing file of a cached file exists from the commit of its inode until its last link is deleted and its last
  open is closed. The memory of a large one is then freed in a thread (fs.cache.reclaimer).
- The size limit is the size of the tmpfs. It therefore also applies to writes that the kernel makes directly
  (passthrough). statfs reports the free space minus the reservations for data that is still arriving. If the arena
  is a directory without its own tmpfs, all writes go through the worker, which asks `admit`.
- All timestamps come from the filesystem that stamps the backing files. Directories, links and files therefore sort
  by mtime in the order in which they were changed.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Iterator
from pathlib import Path

from fs.cache.reclaimer import Reclaimer
from fs.types import BLOCK_BYTES, SpaceUse

DATA = "data"
HELD = "held"  # fs.cache.pins
CLOCK = "clock"
SPARE_INO = 0  # no inode has this number
FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE = 1, 2

_libc = ctypes.CDLL(None, use_errno=True)


class Arena:
    """The backing files under *root*. Set *size_bytes* only if no tmpfs limits the size."""

    def __init__(self, root: Path, *, size_bytes: int | None = None) -> None:
        self.root = root
        self.reclaimer = Reclaimer()
        self.reserved_bytes = 0
        self.replicas: dict[int, int] = {}  # inode -> size of each replica that is being received
        self._limit_bytes = size_bytes
        self._credit_bytes = 0  # see admit
        (root / DATA).mkdir(mode=0o700, exist_ok=True)
        (root / HELD).mkdir(mode=0o700, exist_ok=True)
        self._data_fd = os.open(root / DATA, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._clock_fd = os.open(root / CLOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)

    @property
    def has_size_limit(self) -> bool:
        """Whether *size_bytes* limits the arena. Its use is then measured by checking every file, which is slow."""
        return self._limit_bytes is not None

    def close(self) -> None:
        os.close(self._data_fd)
        os.close(self._clock_fd)

    def now_ns(self) -> int:
        """Returns the current time of the arena's filesystem. It is never earlier than a timestamp already given."""
        os.utime(self._clock_fd)
        return os.fstat(self._clock_fd).st_mtime_ns

    def create(self, ino: int) -> os.stat_result:
        """Creates an empty backing file for *ino*. One that a crash has left is replaced: it may be a held version."""
        self.remove(ino)
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
        fd = os.open(str(ino), flags, 0o600, dir_fd=self._data_fd)
        try:
            return os.fstat(fd)
        finally:
            os.close(fd)

    def replace(self, ino: int) -> None:
        """Gives *ino* a new, empty backing file in one step, so that it has one after a crash too."""
        self.create(SPARE_INO)
        name, data_fd = str(ino), self._data_fd
        self.reclaimer.drop_name(
            lambda: os.rename(str(SPARE_INO), name, src_dir_fd=data_fd, dst_dir_fd=data_fd),
            name,
            data_fd,
        )

    def open(self, ino: int, flags: int = os.O_RDWR) -> int:
        """Opens the backing file of *ino* and returns a descriptor, which the caller closes."""
        return os.open(str(ino), flags | os.O_CLOEXEC, dir_fd=self._data_fd)

    @contextlib.contextmanager
    def opened(self, ino: int, flags: int = os.O_RDWR) -> Iterator[int]:
        fd = self.open(ino, flags)
        try:
            yield fd
        finally:
            self.reclaimer.close(fd)

    def new_unnamed(self) -> int:
        """Creates a file without a name and returns a descriptor. Closing the descriptor frees the memory."""
        flags = os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC
        return os.open(".", flags, 0o600, dir_fd=self._data_fd)

    def stat(self, ino: int) -> os.stat_result:
        """Returns size, blocks and times of the backing file."""
        return os.stat(str(ino), dir_fd=self._data_fd)

    def allocated_bytes(self, ino: int) -> int:
        """Returns how much memory the backing file uses, 0 if there is none."""
        try:
            return self.stat(ino).st_blocks * BLOCK_BYTES
        except FileNotFoundError:
            return 0

    def incoming_bytes(self) -> int:
        """Returns how much memory the replicas that are being received will still take."""
        sizes = self.replicas.items()
        return sum(max(0, size - self.allocated_bytes(ino)) for ino, size in sizes)

    def truncate(self, ino: int, size_bytes: int) -> os.stat_result:
        """Sets the length. Added bytes read as zeros and use no memory."""
        with self.opened(ino) as fd:
            os.ftruncate(fd, size_bytes)
            return os.fstat(fd)

    def read(self, ino: int, size_bytes: int) -> bytes:
        """Returns the first *size_bytes* of a small file, or fewer if it is shorter."""
        with self.opened(ino, os.O_RDONLY) as fd:
            return os.pread(fd, size_bytes, 0)

    def set_times(self, ino: int, atime_ns: int, mtime_ns: int) -> None:
        os.utime(str(ino), ns=(atime_ns, mtime_ns), dir_fd=self._data_fd)

    def remove(self, ino: int) -> None:
        """Removes the backing file. Its memory is free when the last descriptor and the last mapping are closed."""
        with contextlib.suppress(FileNotFoundError):
            self.reclaimer.unlink(str(ino), self._data_fd)

    def punch(self, fd: int, offset: int, length: int) -> None:
        """Frees the memory of a range of an open backing file. The range then reads as zeros."""
        fallocate(fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, offset, length)

    def inodes(self) -> list[int]:
        return [int(name) for name in os.listdir(self._data_fd) if name.isdigit()]

    def space(self) -> SpaceUse:
        """Returns size, use and reservations, in bytes."""
        if self._limit_bytes is not None:
            return SpaceUse(self._limit_bytes, self._measure_used_bytes(), self.reserved_bytes)
        vfs = os.statvfs(self._data_fd)
        size_bytes = vfs.f_blocks * vfs.f_frsize
        return SpaceUse(size_bytes, size_bytes - vfs.f_bfree * vfs.f_frsize, self.reserved_bytes)

    def admit(self, wanted_bytes: int) -> bool:
        """Reserves space for a write if no tmpfs limits the size. Returns False if there is not enough.

        Writes count in full even if they overwrite data, so near the limit each write measures again. That is why
        space freed by an unlink is usable at once.
        """
        if self._limit_bytes is None:
            return True
        if wanted_bytes > self._credit_bytes:
            self._credit_bytes = self._limit_bytes - self._measure_used_bytes()
        if wanted_bytes > self._credit_bytes:
            return False
        self._credit_bytes -= wanted_bytes
        return True

    def _measure_used_bytes(self) -> int:
        held = (entry.stat() for entry in os.scandir(self.root / HELD))
        retired_bytes = sum(each.st_blocks * BLOCK_BYTES for each in held if each.st_nlink == 1)
        return retired_bytes + sum(self.allocated_bytes(ino) for ino in self.inodes())


def fallocate(fd: int, mode: int, offset: int, length: int) -> None:
    if _libc.fallocate(fd, mode, ctypes.c_long(offset), ctypes.c_long(length)):
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
