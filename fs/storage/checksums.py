"""XXH3-128 checksums of the blocks of files.

Invariants:
- A file has at most `MAX_BLOCKS` blocks, so that all its checksums fit into the metadata of one object.
- The block size is `MIN_BLOCK_BYTES` times a power of two.
- A file with larger blocks also has a piece table: the checksum of each piece of `MIN_BLOCK_BYTES`, and a seal.
  Blocks and pieces are hashed in one pass. The seal covers the checksums of both, so a table that is damaged or belongs
  to other contents is recognised.
- The checksum of a part of an upload is the sequence of those of its pieces. So parts that consist of whole pieces need
  no hashing of their own.
"""

import itertools
import math
import mmap
import os
import threading
from collections.abc import Callable
from dataclasses import dataclass, field, replace

import xxhash

DIGEST_BYTES = 16
MIN_BLOCK_BYTES = 8 << 20
MAX_BLOCKS = 64
_READ_BYTES = 1 << 20  # stays in the CPU's cache; each read and each update takes the GIL


@dataclass(frozen=True, slots=True)
class Digests:
    """The checksums of *size* bytes. *blocks* holds 16 bytes for each block of *block_bytes*.

    The last block may be shorter. *pieces*: the piece table, if `hash_file` has just computed one.
    """

    size: int
    block_bytes: int
    blocks: bytes
    pieces: bytes = field(default=b"", compare=False, repr=False)

    @property
    def whole(self) -> bytes:
        """One checksum for all bytes: that of the only block, or of the checksums of all blocks."""
        return self.blocks if self.block_count == 1 else digest(self.blocks)

    def block(self, number: int) -> bytes:
        """Returns the checksum of block *number*, counted from 0."""
        return self.blocks[number * DIGEST_BYTES : (number + 1) * DIGEST_BYTES]

    def extent(self, number: int) -> tuple[int, int]:
        """Returns the offset and length of block *number*."""
        offset = number * self.block_bytes
        return offset, min(self.block_bytes, self.size - offset)

    def of_part(self, offset: int, part_bytes: int) -> bytes | None:
        """Returns the checksum of the part at *offset*; None if it divides a piece, or the piece table is missing."""
        known = self.blocks if self.block_bytes == MIN_BLOCK_BYTES else self.pieces[:-DIGEST_BYTES]
        if not known or part_bytes % MIN_BLOCK_BYTES:
            return None
        start, end = (at // MIN_BLOCK_BYTES * DIGEST_BYTES for at in (offset, offset + part_bytes))
        return known[start:end]

    @property
    def block_count(self) -> int:
        return len(self.blocks) // DIGEST_BYTES

    def seal(self, checksums: bytes) -> bytes:
        """Returns the piece table with these checksums of the pieces."""
        return checksums + digest(self.blocks + checksums)

    def has_table(self, table: bytes) -> bool:
        """Returns whether *table* is the intact piece table of these contents."""
        is_complete = len(table) == table_bytes_for(self.size)
        return is_complete and table == self.seal(table[:-DIGEST_BYTES])

    def in_pieces(self, table: bytes) -> Digests:
        """Returns the checksums in a piece table, for verifying reads. Their `whole` does not identify the file."""
        return Digests(self.size, MIN_BLOCK_BYTES, table[:-DIGEST_BYTES])


def block_bytes_for(size: int) -> int:
    """Returns the block size for a file of *size* bytes."""
    block_bytes = MIN_BLOCK_BYTES
    while size > block_bytes * MAX_BLOCKS:
        block_bytes *= 2
    return block_bytes


def table_bytes_for(size: int) -> int:
    """Returns the length of the piece table of a file of *size* bytes; 0 if it needs none."""
    count = -(-size // MIN_BLOCK_BYTES)
    return (count + 1) * DIGEST_BYTES if count > MAX_BLOCKS else 0


def digest(data: bytes | bytearray | memoryview) -> bytes:
    return xxhash.xxh3_128_digest(data)


def hash_threads() -> int:
    """Returns the number of threads for one file. Each reads over 2 GB/s. `ckptfs run` may have added cores."""
    return max(2, min(16, len(os.sched_getaffinity(0))))


def hash_file(
    fd: int, size: int, *, part_bytes: int = 0, stop: Callable[[], bool] | None = None
) -> tuple[Digests, list[bytes]]:
    """Computes the checksums of the first *size* bytes of *fd*, and of each part of *part_bytes* (0: no parts).

    Uses several threads, because one reads memory more slowly than a fast network transfers it. *stop* is called once
    per block; when it returns True, InterruptedError is raised. Raises EOFError when the file is shorter than *size*.
    """
    if part_bytes and not part_bytes % MIN_BLOCK_BYTES:
        digests, _ = hash_file(fd, size, stop=stop)
        return digests, [
            digests.of_part(at, part_bytes) or b"" for at in range(0, size, part_bytes)
        ]
    block_bytes = block_bytes_for(size)
    has_pieces = block_bytes > MIN_BLOCK_BYTES
    # no block and no part belongs to two steps
    step_bytes = math.lcm(block_bytes, part_bytes or 1)
    own = threading.local()

    def hash_step(offset: int) -> tuple[list[bytes], list[bytes], list[bytes]]:
        end = min(offset + step_bytes, size)
        blocks, pieces, parts, of_part = [], [], [], b""
        block, piece, part = xxhash.xxh3_128(), xxhash.xxh3_128(), xxhash.xxh3_128()
        if not hasattr(own, "buffer"):  # a large bytearray would be cleared under the GIL
            is_large = size > _READ_BYTES
            own.buffer = (
                mmap.mmap(-1, _READ_BYTES, mmap.MAP_PRIVATE) if is_large else bytearray(size)
            )
        buffer = memoryview(own.buffer)
        while offset < end:
            left_bytes = MIN_BLOCK_BYTES - offset % MIN_BLOCK_BYTES
            if part_bytes:
                left_bytes = min(left_bytes, part_bytes - offset % part_bytes)
            data = buffer[: min(left_bytes, end - offset)]
            count = os.preadv(fd, [data], offset)
            if count < len(data):
                raise EOFError(f"the file ends at {offset + count} of {size} bytes")
            offset += count
            if has_pieces:
                piece.update(data)
                if offset % MIN_BLOCK_BYTES == 0 or offset == size:
                    pieces.append(piece.digest())
                    piece.reset()
            block.update(data)
            if offset % block_bytes == 0 or offset == size:
                blocks.append(block.digest())
                block.reset()
                if stop is not None and stop():
                    raise InterruptedError
            if part_bytes:
                part.update(data)
                is_last = offset % part_bytes == 0 or offset == size
                if is_last or offset % MIN_BLOCK_BYTES == 0:
                    of_part += part.digest()
                    part.reset()
                if is_last:
                    parts.append(of_part)
                    of_part = b""
        return blocks, pieces, parts

    starts = range(0, size, step_bytes)
    if len(starts) < 2:
        found = [hash_step(0)]
    else:
        from concurrent.futures import ThreadPoolExecutor  # slow to import

        try:
            with ThreadPoolExecutor(hash_threads()) as threads:
                found = list(threads.map(hash_step, starts))
        except RuntimeError:  # no thread can be started
            found = list(map(hash_step, starts))
    blocks, pieces, parts = (list(itertools.chain(*kind)) for kind in zip(*found, strict=True))
    digests = Digests(size, block_bytes, b"".join(blocks))
    if has_pieces:
        digests = replace(digests, pieces=digests.seal(b"".join(pieces)))
    return digests, parts
