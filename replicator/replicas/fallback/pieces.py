"""Checksums of the small pieces of a file. Two nodes compare them to find the bytes that have changed."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from xxhash import xxh3_64_digest

from fs.posix.slices import Ranges, read

HASH_BYTES = 8
MIN_PIECE_BYTES = 64 << 10
MAX_PIECES = 16384  # each fsync sends all their checksums
CHUNK_BYTES = 4 << 20  # read at a time


class Pieces(NamedTuple):
    """The *checksums* of a file of *size* bytes. Its last piece is padded with zeros."""

    size: int = 0
    checksums: bytes = b""

    @property
    def piece_bytes(self) -> int:
        return piece_bytes_for(self.size)

    @property
    def is_valid(self) -> bool:
        return len(self.checksums) == -(-self.size // self.piece_bytes) * HASH_BYTES


def piece_bytes_for(size: int) -> int:
    piece_bytes = MIN_PIECE_BYTES
    while size > piece_bytes * MAX_PIECES:
        piece_bytes *= 2
    return piece_bytes


def chunks(ranges: Iterable[tuple[int, int]], most_bytes: int) -> Iterator[tuple[int, int]]:
    """Divides ranges (start, stop), and yields the offset and the length of each part."""
    for start, stop in ranges:
        for offset in range(start, stop, most_bytes):
            yield offset, min(most_bytes, stop - offset)


def hash_pieces(
    fd: int, size: int, known: Pieces, written: Iterable[tuple[int, int]] = ()
) -> Pieces:
    """Hashes the first *size* bytes of a file that has only been resized and *written* since *known*. Blocks."""
    step = piece_bytes_for(size)
    if known.piece_bytes != step:
        known = Pieces()
    stale, count = Ranges(), -(-size // step)
    for start, stop in (*written, (min(known.size, size), size)):
        first, last = start // step, min(count, -(-stop // step))
        if first < last:
            stale.add(first * step, last * step)
    checksums = bytearray(known.checksums[: count * HASH_BYTES].ljust(count * HASH_BYTES))
    for offset, length in chunks(stale, max(step, CHUNK_BYTES)):
        data = memoryview(read(fd, offset, min(length, size - offset)).ljust(length, b"\0"))
        new = b"".join(xxh3_64_digest(data[at : at + step]) for at in range(0, length, step))
        position = offset // step * HASH_BYTES
        checksums[position : position + len(new)] = new
    return Pieces(size, bytes(checksums))


def changed_ranges(old: Pieces, new: Pieces) -> list[tuple[int, int]]:
    """Returns the ranges in which a file differs from *new*, after it is resized from *old*."""
    step = new.piece_bytes
    if old.size and old.piece_bytes != step:
        return [(0, new.size)]
    added = max(0, len(new.checksums) - len(old.checksums)) // HASH_BYTES
    resized = old.checksums + xxh3_64_digest(bytes(step)) * added
    pairs = zip(memoryview(resized).cast("Q"), memoryview(new.checksums).cast("Q"), strict=False)
    changed = Ranges()
    for number, (before, now) in enumerate(pairs):
        if before != now:
            changed.add(number * step, min(new.size, (number + 1) * step))
    return list(changed)
