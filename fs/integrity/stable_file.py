"""Reads a file in RAM that must not change meanwhile, and compares its checksums.

Invariants:
- A mismatch counts only if the file is stable: it has no writers and still has the same version. This is checked in the
  event loop, which also handles every open for writing, so the two cannot race.
- Reading has no side effects: timestamps do not change. The backing file is closed after each chunk, so that eviction
  and unlink free its memory at once.

Memory use is one chunk per file.
"""

import errno
import os
import stat
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import trio
import xxhash

from fs.cache.open_files import OpenFiles
from fs.errors import FsError
from fs.metadata.database import Index
from fs.storage.checksums import Digests
from fs.threads import run_in_thread
from fs.types import Attr

CHUNK_BYTES = 1 << 20  # block sizes are multiples of this
READ_ATTEMPTS, RETRY_S = 3, 0.2  # for files that change while they are read
Progress = Callable[[int, int], None]  # called with the number of bytes read so far, and the size
BeforeRead = Callable[[int], Awaitable[None]]  # called with the size of the next read


class Finding(NamedTuple):
    """The outcome of checking one file, with an explanation."""

    outcome: str
    text: str = ""


class FileChanged(Exception):
    """The file changed while it was read."""


class BackingFileMissing(Exception):
    """The backing file does not exist, has the wrong size, or cannot be read to its end."""


def regular_file(index: Index, ino: int) -> Attr:
    """Returns the attributes of a regular file. Raises FsError ESTALE if it does not exist, EINVAL for other types."""
    attr = index.attr(ino)
    if attr is None:
        raise FsError(errno.ESTALE)
    if not stat.S_ISREG(attr.mode):
        raise FsError(errno.EINVAL, "only regular files have checksums")
    return attr


async def no_rate_limit(count: int) -> None:
    """A `BeforeRead` without a rate limit."""


class StableFile:
    """One version of a file, given by *attr*. It is read in the threads of *limiter*."""

    def __init__(
        self, index: Index, open_files: OpenFiles, attr: Attr, limiter: trio.CapacityLimiter
    ) -> None:
        self._index = index
        self._open_files = open_files
        self._limiter = limiter
        self.attr = attr

    def require(self) -> None:
        """Raises FileChanged if the file has been written, deleted or evicted, or has writers."""
        attr, now = self.attr, self._index.attr(self.attr.ino)
        if (
            now is None
            or not now.nlink
            or (now.version, now.size, now.cached) != (attr.version, attr.size, attr.cached)
            or self._open_files.has_writers(attr.ino)
        ):
            raise FileChanged

    @contextmanager
    def opened(self, flags: int = os.O_RDONLY) -> Iterator[int]:
        """Opens the backing file. Raises BackingFileMissing."""
        try:
            fd = self._open_files.arena.open(self.attr.ino, flags | os.O_NOATIME)
        except FileNotFoundError:
            raise BackingFileMissing("the backing file is missing") from None
        try:
            if (size := self._open_files.arena.fstat(fd).st_size) != self.attr.size:
                raise BackingFileMissing(f"{size} of {self.attr.size} bytes are in memory")
            yield fd
        finally:
            self._open_files.arena.reclaimer.close(fd)

    def was_changed_outside(self) -> bool:
        """Returns whether a process has written, or can write, without going through this mount.

        Such a process kept the file open when an earlier mount died. Its writes are not damage. Raises
        BackingFileMissing.
        """
        with self.opened() as fd:
            now = self._index.attr(self.attr.ino)
            if now is None or self._open_files.arena.fstat(fd).st_mtime_ns != now.mtime_ns:
                return True
            if self.attr.ino in self._open_files.outside:
                return True
            if self._open_files.count_writers(now.ino) and self._open_files.may_be_mapped(now.ino):
                return True  # a child can map the descriptor that it has inherited
            # For a file that is open in this mount, the kernel itself has a writable descriptor.
            is_open = self._open_files.is_open(now.ino)
            return not is_open and self._open_files.is_writable_anywhere(now.ino)

    async def wrong_blocks(
        self,
        digests: Digests,
        before_read: BeforeRead = no_rate_limit,
        blocks: list[int] | None = None,
    ) -> list[int]:
        """Returns those of *blocks* (None: all) that do not match *digests*. Raises FileChanged, BackingFileMissing."""
        return [
            block
            for block in (range(digests.block_count) if blocks is None else blocks)
            if await self.digest(*digests.extent(block), before_read) != digests.block(block)
        ]

    async def digest(
        self, offset: int, length: int, before_read: BeforeRead = no_rate_limit
    ) -> bytes:
        """Returns the checksum of a range. Raises FileChanged, BackingFileMissing."""
        sums = xxhash.xxh3_128()
        buffer = memoryview(bytearray(min(CHUNK_BYTES, length)))

        def add_chunk(at: int, count: int) -> None:
            with self.opened() as fd:
                try:
                    read_bytes = os.preadv(fd, [buffer[:count]], at)
                except OSError as error:
                    if error.errno != errno.EIO:
                        raise
                    read_bytes = 0
                if read_bytes < count:  # a page of the memory is damaged
                    raise BackingFileMissing(f"cannot read the file at {at + read_bytes}")
                sums.update(buffer[:count])

        for at in range(offset, offset + length, CHUNK_BYTES):
            count = min(CHUNK_BYTES, offset + length - at)
            await before_read(count)
            self.require()
            try:
                await run_in_thread(add_chunk, at, count, limiter=self._limiter)
            except BackingFileMissing:
                self.require()  # it is not damage if the file was evicted or deleted meanwhile
                raise
            self.require()
        return sums.digest()
