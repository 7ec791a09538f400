"""Decides which parts of a file to fetch before a program reads them. Pure.

A load of a checkpoint reads in any order. So the measure is how much of the file was read, wherever that was.

Invariants:
- A load starts at full width: from its first read on, it may use all of the node's `Allowance`.
- Bytes that are read fill the allowance again. So does time, but that counts only when the load of a file begins. So a
  node that reads parts of many files wastes only a small share of its link.
- Short reads at random places fetch only their blocks.
- Bytes count once, however many programs read them.
- A program that has read the directory at the end of an archive, and hops from one header to the next, is
  about to load what lies between them.
"""

import itertools
import math
from collections.abc import Iterator

from fs.storage.checksums import MIN_BLOCK_BYTES

NEAR_BYTES = 2 << 20  # the kernel's own readahead sends requests out of order
CELL_BYTES = 1 << 20  # a read of any part of a cell counts for all of it
EARNED_FACTOR = 2  # a read pays for its own bytes, and lets the window grow by as many
REFILL_S = 4.0  # time alone fills an empty allowance in this long
FAST_S, SLOW_S = 2.0, 4.0  # for a block; a slower one has shared the link with too many others
# Beyond this depth it grows slowly, because the reader of a slice wastes all of it.
DEEP_BYTES, DEEP_SHARE = 512 << 20, 4
HEADER_BYTES = 512 << 10  # with the kernel's readahead
MAX_HOP_BYTES, HOPS_IN_FILE, HOPS_IN_A_ROW = 512 << 20, 8, 3


class Allowance:
    """The bytes that a node may fetch before any program has asked for them: what its link carries in about a second.

    Its size follows the time of the blocks, between *least_bytes* and *most_bytes*.
    """

    def __init__(self, least_bytes: int, most_bytes: int) -> None:
        self._least_bytes, self._most_bytes = least_bytes, most_bytes
        self.size_bytes = self.left_bytes = most_bytes
        self.refilled_s = -math.inf

    def refill(self, now_s: float) -> None:
        """Adds the bytes for the time since `refilled_s`."""
        self.add(int(self.size_bytes * min(1, (now_s - self.refilled_s) / REFILL_S)))
        self.refilled_s = now_s

    def add(self, size_bytes: int) -> None:
        """Adds or subtracts bytes. There is no debt: a reader always gets the blocks that it waits for."""
        self.left_bytes = max(0, min(self.size_bytes, self.left_bytes + size_bytes))

    def take(self, size_bytes: int) -> bool:
        """Subtracts bytes if so many are left. Returns whether it has."""
        if has_enough := size_bytes <= self.left_bytes:
            self.left_bytes -= size_bytes
        return has_enough

    def note_block(self, took_s: float) -> None:
        change_bytes = MIN_BLOCK_BYTES * ((took_s < FAST_S) - (took_s > SLOW_S))
        wanted_bytes = self.size_bytes + change_bytes
        self.size_bytes = max(self._least_bytes, min(self._most_bytes, wanted_bytes))
        self.left_bytes = min(self.left_bytes, self.size_bytes)


class Readahead:
    """Follows all readers of a file of *size_bytes*. Its blocks have MIN_BLOCK_BYTES."""

    def __init__(self, size_bytes: int) -> None:
        self.is_new = True  # no program has read the file
        self.is_growing = False  # the allowance has cut its last window short
        self._max_hop_bytes = min(MAX_HOP_BYTES, size_bytes // HOPS_IN_FILE)
        self._read = _Marks(size_bytes, CELL_BYTES)
        self._requested = _Marks(size_bytes, MIN_BLOCK_BYTES)
        self._last = range(0)  # the newest reads, as far as they are contiguous
        self._hops = self._hops_from = 0
        self._first = 0  # block of the last window

    def note(self, offset: int, size: int, depth_bytes: int, allowance: Allowance) -> list[int]:
        """Records a read. Returns the blocks to fetch, the most urgent first. *depth_bytes* limits its window."""
        end, requested, count = offset + size, self._requested, len(self._requested.marks)
        self.is_new = False
        if count == 1:
            return []
        new_cells = self._read.add(start := self._counted_from(offset, end), end)
        missed = requested.add(offset, end)
        allowance.add(EARNED_FACTOR * new_cells * CELL_BYTES - missed * MIN_BLOCK_BYTES)
        cell = offset // CELL_BYTES
        if cell and end - start <= HEADER_BYTES and not self._read.marks[cell - 1]:
            return []  # a random read, or the first of a slice
        first = (start if start < offset else end - 1) // MIN_BLOCK_BYTES + 1
        if first == self._first and not (
            self.is_growing and allowance.left_bytes >= MIN_BLOCK_BYTES
        ):
            return []
        window_bytes = max(DEEP_BYTES, self._read.count * CELL_BYTES // DEEP_SHARE)
        depth = max(1, min(window_bytes, depth_bytes) // MIN_BLOCK_BYTES)
        # Blocks that were requested before may have been evicted since.
        blocks = [one for one in range(first, min(first + depth, count)) if requested.marks[one]]
        self._first, self.is_growing = first, False
        for block in itertools.islice(requested.missing_from(first), depth):
            # The reader has jumped out of all windows, and its next jump may go anywhere. So a miss reaches farther.
            if (block - first) % count >= depth and not missed:
                break
            if not allowance.take(MIN_BLOCK_BYTES):
                self.is_growing = True
                break
            requested.add(block * MIN_BLOCK_BYTES, block * MIN_BLOCK_BYTES + 1)
            blocks.append(block)
        return sorted(blocks, key=lambda block: (block - first) % count)

    def take_all(self, allowance: Allowance) -> bool:
        """Counts the whole file as requested if the allowance covers it. Returns whether it does."""
        count = len(self._requested.marks)
        if fits := allowance.take(self._requested.marks.count(0) * MIN_BLOCK_BYTES):
            self._requested.add(0, count * MIN_BLOCK_BYTES)
        return fits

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

    def add(self, start: int, end: int) -> int:
        """Marks a range of offsets. Returns the number of new marks."""
        first, stop = start // self._unit_bytes, min(len(self.marks), -(-end // self._unit_bytes))
        if new := self.marks.count(0, first, stop):
            self.marks[first:stop] = b"\1" * (stop - first)
            self.count += new
        return new

    def missing_from(self, first: int) -> Iterator[int]:
        """Yields the units without a mark from *first* to the end, and then from the start."""
        for at, stop in (first, len(self.marks)), (0, first):
            while (at := self.marks.find(0, at, stop)) >= 0:
                yield at
                at += 1
