"""Limits the memory for blocks that are read while the arena has no room for them.

Invariants:
- All such blocks together take at most `BUFFER_BYTES`, outside the arena.
- A read gets room for all its blocks at once, in the order of arrival. So reads never wait for each other in a cycle.
- A block that is not read to its end yet stays for at least `KEPT_S`. If there are more readers than blocks, they take
  turns, instead of downloading a block for each read.
- Readahead never waits, and never replaces a block that a reader is about to need.
"""

import math

import trio

from fs.cache.arena import Arena
from fs.cache.downloads.partial_file import PartialFile
from fs.cache.replica_reader import Unreadable

BUFFER_BYTES = 128 << 20
KEPT_S = 0.5
ABANDONED_S = 5.0  # readahead replaces a block that was not read for this long
POLL_S = 0.01

_Block = tuple[PartialFile, int]
_READ_TO_END = -math.inf


class ReadBuffer:
    """Decides which blocks of the files outside the arena (`PartialFile.is_buffered`) are in memory."""

    def __init__(self, arena: Arena) -> None:
        self._punch = arena.punch
        self._kept_until_s: dict[_Block, float] = {}  # the blocks that have room
        self._turn = trio.Lock()

    @staticmethod
    def suits(file: PartialFile) -> bool:
        """Returns whether a read across two blocks fits. Blocks are larger only if a piece table is missing."""
        return 2 * file.block_bytes <= BUFFER_BYTES

    async def reserve(self, file: PartialFile, blocks: range, deadline_s: float) -> None:
        """Waits until the blocks have room. The caller must pin them at once. Raises Unreadable."""
        if all((file, block) in self._kept_until_s for block in blocks):
            return
        with trio.move_on_at(deadline_s):
            async with self._turn:
                while not self._take(file, blocks, is_ahead=False):  # noqa: ASYNC110
                    await trio.sleep(POLL_S)
                return
        message = f"cannot read inode {file.ino}: the cache is full, and other reads do not end"
        raise Unreadable(message, final=False)

    def try_reserve(self, file: PartialFile, block: int) -> bool:
        """Returns whether a block has room. Takes only room that no reader needs."""
        if (file, block) in self._kept_until_s:
            return True
        return not self._turn.locked() and self._take(file, range(block, block + 1), is_ahead=True)

    def note_arrival(self, file: PartialFile, block: int) -> None:
        self._kept_until_s[file, block] = trio.current_time() + KEPT_S

    def note_read(self, file: PartialFile, blocks: range, end: int) -> None:
        """Records a read of *blocks* that ends at the offset *end*."""
        for block in blocks:
            if file.valid[block] and end >= sum(file.extent(block)):
                self._kept_until_s[file, block] = _READ_TO_END

    def _take(self, file: PartialFile, blocks: range, *, is_ahead: bool) -> bool:
        """Gives room to all *blocks*, or to none. Replaces first the blocks that were read to their end."""
        self._kept_until_s = kept = {
            key: until_s for key, until_s in self._kept_until_s.items() if not key[0].is_closed
        }
        wanted = {(file, block) for block in blocks}
        short_bytes = sum(map(_size_of, wanted | kept.keys())) - BUFFER_BYTES
        unused = [key for key in kept if key not in wanted and self._may_replace(key, is_ahead)]
        if sum(map(_size_of, unused)) < short_bytes:
            return False
        unused.sort(key=lambda key: (kept[key] != _READ_TO_END, key[0].used_s[key[1]]))
        for other, block in unused:
            if short_bytes <= 0:
                break
            short_bytes -= _size_of((other, block))
            self._punch(other.fd, block * other.block_bytes, other.block_bytes)
            other.valid[block] = 0
            del kept[other, block]
        for block in blocks:
            kept.setdefault((file, block), _READ_TO_END)  # until it arrives
        return True

    def _may_replace(self, key: _Block, is_ahead: bool) -> bool:
        file, block = key
        if file.pins[block] > 0 or block in file.downloads:
            return False
        until_s = self._kept_until_s[key]
        if is_ahead and until_s != _READ_TO_END:
            until_s = file.used_s[block] + ABANDONED_S
        return until_s <= trio.current_time()


def _size_of(key: _Block) -> int:
    return key[0].extent(key[1])[1]
