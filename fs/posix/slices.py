"""Merges two versions of a file that have filled different parts of it.

An edit can be merged if it has only filled bytes that were zeros in its base, and are zeros in the newest version.
Bytes beyond the end count as zeros. The checksums of the base prove that: without the bytes that the newest version
lacks, the edit must be the base again.

Invariant: the two versions are only read, so their writers may continue.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import NamedTuple

import xxhash

from fs.storage.checksums import Digests, block_bytes_for

CHUNK_BYTES = 64 << 10
_MASKS = b"\0" + b"\xff" * 255


class Merged(NamedTuple):
    """The checksums of both versions, as they were read. *has_news*: the result differs from the newest version."""

    edit: Digests
    newest: Digests
    has_news: bool


class _Source:
    """Reads a file once, in `_chunks`, and computes its checksums."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self.size = os.fstat(fd).st_size
        self._block_bytes = block_bytes_for(self.size)
        self._blocks = [xxhash.xxh3_128() for _ in range(0, self.size, self._block_bytes)]

    def read(self, offset: int, length: int) -> bytes:
        data = os.pread(self.fd, max(0, min(length, self.size - offset)), offset)
        if data:
            self._blocks[offset // self._block_bytes].update(data)
        return data.ljust(length, b"\0")

    def digests(self) -> Digests:
        return Digests(
            self.size, self._block_bytes, b"".join(block.digest() for block in self._blocks)
        )


def merge(base: Digests, edit_fd: int, newest_fd: int, target_fd: int) -> Merged | None:
    """Writes the union of both versions to *target_fd*. Returns None if they conflict. Raises OSError."""
    edit, newest = _Source(edit_fd), _Source(newest_fd)
    if min(edit.size, newest.size) < base.size:
        return None
    size, has_news = max(edit.size, newest.size), edit.size > newest.size
    os.ftruncate(target_fd, 0)
    os.ftruncate(target_fd, size)
    parts = [(*base.extent(block), base.block(block)) for block in range(base.block_count)]
    for offset, length, checksum in (*parts, (base.size, size - base.size, None)):
        is_filled = _merge_part(edit, newest, target_fd, range(offset, offset + length), checksum)
        if is_filled is None:
            return None
        has_news |= is_filled
    return Merged(edit.digests(), newest.digests(), has_news)


def _merge_part(
    edit: _Source, newest: _Source, target_fd: int, part: range, base: bytes | None
) -> bool | None:
    """Merges a part with the checksum of its base, if any. Returns whether the edit adds to it; None: conflict."""
    of_edit, of_rest, of_zeros = xxhash.xxh3_128(), xxhash.xxh3_128(), xxhash.xxh3_128()
    is_filled = has_clash = False
    for offset, length in _chunks(part):
        own, other, zeros = edit.read(offset, length), newest.read(offset, length), bytes(length)
        if own in (other, zeros):
            rest, union = own, other
        elif other == zeros:
            rest, union = zeros, own
        else:
            own_bits, other_bits = int.from_bytes(own), int.from_bytes(other)
            rest_bits = own_bits & _mask(other)
            has_clash |= rest_bits != other_bits & _mask(own)
            rest = rest_bits.to_bytes(length)
            union = (other_bits | (own_bits ^ rest_bits)).to_bytes(length)
        is_filled |= union != other
        of_edit.update(own)
        of_rest.update(rest)
        of_zeros.update(zeros)
        if union != zeros:
            _write(target_fd, union, offset)
    if of_edit.digest() == base:
        # The edit has not touched this part, so bytes that only it has were cleared by the newest version.
        for offset, length in _chunks(part) if is_filled else ():
            _write(target_fd, os.pread(newest.fd, length, offset), offset)
        return False
    if base in (None, of_zeros.digest()):
        # Both may have written the same bytes, such as a header.
        return None if has_clash else is_filled
    return is_filled if of_rest.digest() == base else None


def _chunks(part: range) -> Iterator[tuple[int, int]]:
    """Yields offsets and lengths. No chunk crosses a multiple of `CHUNK_BYTES`."""
    offset = part.start
    while offset < part.stop:
        length = min(CHUNK_BYTES - offset % CHUNK_BYTES, part.stop - offset)
        yield offset, length
        offset += length


def _mask(data: bytes) -> int:
    """Returns the number that has all bits of those bytes that are not zero."""
    return int.from_bytes(data.translate(_MASKS))


def _write(fd: int, data: bytes, offset: int) -> None:
    done = 0
    while done < len(data):
        done += os.pwrite(fd, data[done:], offset + done)
