"""Decides which parts of a file to fetch before a program reads them. Pure.

A load of a checkpoint reads in any order. So the measure is how much of the file was read, wherever that was.

Invariants:
- Beyond the first blocks, readahead stops when three times as much was requested as was read. So a load of a tenth
  leaves most of the file alone, and random reads fetch only their blocks.
- Bytes count once, however many programs read them.
- A program that has read the directory at the end of an archive, and hops from one header to the next, is
  about to load what lies between them.
"""

import itertools
from collections.abc import Iterator

from fs.storage.checksums import MIN_BLOCK_BYTES

NEAR_BYTES = 2 << 20  # the kernel's own readahead sends requests out of order
CELL_BYTES = 1 << 20  # a read of any part of a cell counts for all of it
EARLY_BYTES = 40 << 20  # count only twice, because the kernel's readahead is a large part of them
# Whole loads begin at an end of the file. Its first bytes earn some blocks, and a block at either end earns more.
FIRST_BLOCKS, EDGE_BLOCKS = 2, 6
# Beyond this depth it grows slowly, because the reader of a slice wastes all of it.
DEEP_BYTES, DEEP_SHARE = 512 << 20, 4
HEADER_BYTES = 512 << 10  # with the kernel's readahead
MAX_HOP_BYTES, HOPS_IN_FILE, HOPS_IN_A_ROW = 512 << 20, 8, 3


class Readahead:
    """Follows all readers of a file of *size_bytes*. Its blocks have MIN_BLOCK_BYTES."""

    def __init__(self, size_bytes: int) -> None:
        self.is_growing = False  # further reads would let it fetch more
        self._max_hop_bytes = min(MAX_HOP_BYTES, size_bytes // HOPS_IN_FILE)
        self._read = _Marks(size_bytes, CELL_BYTES)
        self._requested = _Marks(size_bytes, MIN_BLOCK_BYTES)
        self._last = range(0)  # the newest reads, as far as they are contiguous
        self._hops = self._hops_from = 0
        self._first = 0  # block of the last window

    def note(self, offset: int, size: int, depth_bytes: int) -> list[int]:
        """Records a read. Returns the blocks to fetch, the most urgent first. *depth_bytes* limits its window."""
        end, requested, count = offset + size, self._requested, len(self._requested.marks)
        is_new = self._read.add(start := self._counted_from(offset, end), end)
        is_miss = requested.add(offset, end)
        first = (start if start < offset else end - 1) // MIN_BLOCK_BYTES + 1
        if first == self._first and not (is_new and self.is_growing):
            return []
        window_bytes = max(DEEP_BYTES, self._read.count * CELL_BYTES // DEEP_SHARE)
        depth = max(1, min(window_bytes, depth_bytes) // MIN_BLOCK_BYTES)
        # Blocks that were requested before may have been evicted since.
        blocks = [one for one in range(first, min(first + depth, count)) if requested.marks[one]]
        self._first, self.is_growing, limit = first, False, self._limit()
        for block in itertools.islice(requested.missing_from(first), depth):
            # The reader has jumped out of all windows, and its next jump may go anywhere. So a miss reaches farther.
            if (block - first) % count >= depth and not is_miss:
                break
            if requested.count >= limit:
                self.is_growing = True
                break
            requested.add(block * MIN_BLOCK_BYTES, block * MIN_BLOCK_BYTES + 1)
            blocks.append(block)
        return sorted(blocks, key=lambda block: (block - first) % count)

    def has_counted(self, offset: int, size: int) -> bool:
        return all(self._read.marks[offset // CELL_BYTES : -(-(offset + size) // CELL_BYTES)])

    def _limit(self) -> int:
        """Returns how many blocks may have been requested by now."""
        marks, cells = self._read.marks, MIN_BLOCK_BYTES // CELL_BYTES
        has_edge = all(marks[:cells]) or all(marks[-cells:])
        read_bytes = self._read.count * CELL_BYTES
        earned = (3 * read_bytes - min(read_bytes, EARLY_BYTES)) // MIN_BLOCK_BYTES
        return max(earned + EDGE_BLOCKS * has_edge, FIRST_BLOCKS * marks[0])

    def _counted_from(self, offset: int, end: int) -> int:
        """Returns the offset from which a read counts: torch.load(mmap=True) first visits the header of each tensor."""
        last = self._last
        if last.start <= offset <= last.stop + HEADER_BYTES:
            self._last = range(last.start, max(end, last.stop))
            return offset
        is_hop = len(last) <= HEADER_BYTES and 0 < offset - last.stop <= self._max_hop_bytes
        self._last = range(offset, end)
        self._hops, self._hops_from = (self._hops + 1, self._hops_from) if is_hop else (0, offset)
        if self._hops < HOPS_IN_A_ROW or not self._read.marks[-1]:
            return offset
        start, self._hops_from = self._hops_from, offset
        return start


class _Marks:
    """A mark for each *unit_bytes* of a file."""

    def __init__(self, size_bytes: int, unit_bytes: int) -> None:
        self._unit_bytes = unit_bytes
        self.marks = bytearray(-(-size_bytes // unit_bytes))
        self.count = 0

    def add(self, start: int, end: int) -> bool:
        """Marks a range of offsets. Returns whether a mark is new."""
        first, stop = start // self._unit_bytes, min(len(self.marks), -(-end // self._unit_bytes))
        if new := self.marks.count(0, first, stop):
            self.marks[first:stop] = b"\1" * (stop - first)
            self.count += new
        return bool(new)

    def missing_from(self, first: int) -> Iterator[int]:
        """Yields the units without a mark from *first* to the end, and then from the start."""
        for at, stop in (first, len(self.marks)), (0, first):
            while (at := self.marks.find(0, at, stop)) >= 0:
                yield at
                at += 1
