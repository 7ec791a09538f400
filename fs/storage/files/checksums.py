"""XXH3-128 checksums of the blocks of files.

Invariants:
- A file has at most `MAX_BLOCKS` blocks, so that all its checksums fit into the metadata of one object.
- The block size is `MIN_BLOCK_BYTES` times a power of two.
"""

from __future__ import annotations

import itertools
import math
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import xxhash

DIGEST_BYTES = 16
MIN_BLOCK_BYTES = 8 << 20
MAX_BLOCKS = 64
MAX_THREADS = 4
_PIECE_BYTES = 1 << 20


class Digests(NamedTuple):
    """The checksums of *size* bytes. *blocks* holds 16 bytes for each block of *block_bytes*.

    The last block may be shorter.
    """

    size: int
    block_bytes: int
    blocks: bytes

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

    @property
    def block_count(self) -> int:
        return len(self.blocks) // DIGEST_BYTES


def block_bytes_for(size: int) -> int:
    """Returns the block size for a file of *size* bytes."""
    block_bytes = MIN_BLOCK_BYTES
    while size > block_bytes * MAX_BLOCKS:
        block_bytes *= 2
    return block_bytes


def digest(data: bytes | bytearray | memoryview) -> bytes:
    return xxhash.xxh3_128_digest(data)


def hash_file(
    fd: int, size: int, *, part_bytes: int = 0, stop: Callable[[], bool] | None = None
) -> tuple[Digests, list[bytes]]:
    """Computes the checksums of the first *size* bytes of *fd*, and of each part of *part_bytes* (0: no parts).

    Uses several threads, because one reads memory more slowly than a fast network transfers it. *stop* is called once
    per block; when it returns True, InterruptedError is raised. Raises EOFError when the file is shorter than *size*.
    """
    block_bytes = block_bytes_for(size)
    # no block and no part belongs to two steps
    step_bytes = math.lcm(block_bytes, part_bytes or 1)

    def hash_step(offset: int) -> tuple[list[bytes], list[bytes]]:
        end = min(offset + step_bytes, size)
        blocks, parts = [], []
        block, part = xxhash.xxh3_128(), xxhash.xxh3_128()
        buffer = memoryview(bytearray(min(_PIECE_BYTES, end - offset)))
        while offset < end:
            left_bytes = block_bytes - offset % block_bytes
            if part_bytes:
                left_bytes = min(left_bytes, part_bytes - offset % part_bytes)
            piece = buffer[: min(left_bytes, end - offset)]
            count = os.preadv(fd, [piece], offset)
            if count < len(piece):
                raise EOFError(f"the file ends at {offset + count} of {size} bytes")
            offset += count
            block.update(piece)
            if offset % block_bytes == 0 or offset == size:
                blocks.append(block.digest())
                block.reset()
                if stop is not None and stop():
                    raise InterruptedError
            if part_bytes:
                part.update(piece)
                if offset % part_bytes == 0 or offset == size:
                    parts.append(part.digest())
                    part.reset()
        return blocks, parts

    starts = range(0, size, step_bytes)
    if len(starts) < 2:
        found = [hash_step(0)]
    else:
        try:
            with ThreadPoolExecutor(MAX_THREADS) as threads:
                found = list(threads.map(hash_step, starts))
        except RuntimeError:  # no thread can be started
            found = list(map(hash_step, starts))
    blocks = b"".join(itertools.chain.from_iterable(blocks for blocks, _ in found))
    return Digests(size, block_bytes, blocks), [part for _, parts in found for part in parts]
