"""Copies and hashes whole backing files, in parallel pieces.

Invariants:
- The checksum of a file is its size plus the hashes of its pieces that are not all zeros. So it depends neither on the
  order of the work nor on where a filesystem leaves holes.
- Each piece opens its files itself. A thread that hangs on the disk therefore keeps no file in RAM alive.
"""

import contextlib
import errno
import fcntl
import mmap
import os
from collections.abc import Callable, Iterator
from functools import partial

import trio
import xxhash

from fs.cache.local_disk.disk import Disk
from fs.threads import for_each

PIECE_BYTES = 4 << 20
AT_ONCE = 4
ALIGNMENT_BYTES = 4096  # for O_DIRECT
_ZEROS = bytes(ALIGNMENT_BYTES)

Opener = Callable[[int], int]  # opens a file with these flags, and returns a descriptor


async def checksum_of(
    disk: Disk, source: Opener, *, is_direct: bool = False, patience_s: float = float("inf")
) -> str:
    """Returns the checksum of a file. *is_direct*: read the disk, not the page cache.

    Raises OSError; TimeoutError if a piece takes longer than *patience_s*.
    """
    return await _each_piece(disk, source, None, is_direct=is_direct, patience_s=patience_s)


async def copy(disk: Disk, source: Opener, target: Opener) -> str:
    """Copies a file into an empty one, past the page cache, and returns the checksum of the source. Raises OSError."""
    return await _each_piece(disk, source, target, is_direct=True, patience_s=float("inf"))


def drop_pages(file: Opener) -> os.stat_result:
    """Removes a file that is written back from the page cache. Call it in a thread. Raises OSError."""
    with _opened(file, os.O_RDONLY, is_direct=False) as fd:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        return os.fstat(fd)


def finish(file: Opener, model: os.stat_result) -> int:
    """Gives a copy the times of *model*, and returns its number of blocks. Call it in a thread. Raises OSError."""
    with _opened(file, os.O_RDONLY, is_direct=False) as fd:
        os.utime(fd, ns=(model.st_atime_ns, model.st_mtime_ns))
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        return os.fstat(fd).st_blocks


async def _each_piece(
    disk: Disk, source: Opener, target: Opener | None, *, is_direct: bool, patience_s: float
) -> str:
    buffers: list[mmap.mmap] = []
    hashes: list[int] = []

    def hash_piece(offset: int) -> int:
        buffer = buffers.pop() if buffers else mmap.mmap(-1, PIECE_BYTES)
        try:
            length = min(PIECE_BYTES, size_bytes - offset)
            padded = memoryview(buffer)[: -(-length // ALIGNMENT_BYTES) * ALIGNMENT_BYTES]
            with _opened(source, os.O_RDONLY | os.O_NOATIME, is_direct=is_direct) as fd:
                if os.preadv(fd, [padded], offset) < length:
                    return 0  # it is being truncated
            if _is_zero(padded[:length]):
                return 0
            if target is not None:
                with _opened(target, os.O_WRONLY, is_direct=is_direct) as fd:
                    if os.pwrite(fd, padded, offset) < len(padded):
                        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return xxhash.xxh3_128_intdigest(padded[:length], seed=offset)
        finally:
            buffers.append(buffer)

    async def add_piece(offset: int) -> None:
        with within(patience_s):
            hashes.append(await disk.run(partial(hash_piece, offset)))

    with within(patience_s):
        size_bytes, offsets = await disk.run(partial(_pieces_with_data, source))
    await for_each(offsets, add_piece, AT_ONCE)
    if target is not None:
        await disk.run(partial(_set_size, target, size_bytes))
    return f"{(size_bytes + sum(hashes)) % (1 << 128):032x}"


@contextlib.contextmanager
def within(seconds: float) -> Iterator[None]:
    """Raises TimeoutError if the calls to the disk inside it take longer."""
    with trio.move_on_after(seconds) as scope:
        yield
    if scope.cancelled_caught:
        raise TimeoutError(errno.ETIMEDOUT, f"the disk has not answered for {seconds:.0f} s")


@contextlib.contextmanager
def _opened(file: Opener, flags: int, *, is_direct: bool) -> Iterator[int]:
    fd = file(flags)
    try:
        if is_direct:
            with contextlib.suppress(OSError):  # not every filesystem can
                fcntl.fcntl(fd, fcntl.F_SETFL, flags | os.O_DIRECT)
        yield fd
    finally:
        os.close(fd)


def _pieces_with_data(file: Opener) -> tuple[int, list[int]]:
    """Returns the size of a file, and the offsets of the pieces that are not holes."""
    with _opened(file, os.O_RDONLY, is_direct=False) as fd:
        size_bytes, offsets, offset = os.fstat(fd).st_size, [], 0
        while offset < size_bytes:
            try:
                offset = os.lseek(fd, offset, os.SEEK_DATA) // PIECE_BYTES * PIECE_BYTES
            except OSError as error:
                if error.errno != errno.ENXIO:
                    raise
                break
            offsets.append(offset)
            offset += PIECE_BYTES
    return size_bytes, [each for each in offsets if each < size_bytes]


def _set_size(file: Opener, size_bytes: int) -> None:
    with _opened(file, os.O_WRONLY, is_direct=False) as fd:
        os.ftruncate(fd, size_bytes)


def _is_zero(data: memoryview) -> bool:
    head = data[:ALIGNMENT_BYTES]
    return _ZEROS.startswith(head) and data.tobytes() == bytes(len(data))
