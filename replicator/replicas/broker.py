"""Directs each reader of a block to a node that has it, so that its source sends it about once. Pure.

Invariants:
- The first node that asks for a block is sent to the source: a replica, or the object store. Each later node is sent
  to one that asked before it and has the block, or will have it soon.
- A node is named at most MAX_NAMED times for each block. So no node sends a block to many others, and a
  node that has lost the block misleads few.
- The table is bounded, and losing it does no harm: the next node to ask is sent to the source.
"""

from collections import OrderedDict
from collections.abc import Sequence
from typing import NamedTuple

import xxhash

from fs.storage.checksums import MIN_BLOCK_BYTES
from fs.types import InodeNumber

MAX_BLOCKS = 16_384  # 128 GiB for each node: a prefetch ends before the first reader asks
MAX_READERS = 32  # of one block, that can still be named
MAX_NAMED = 2
MAX_DISTANCE = 8


class BlockKey(NamedTuple):
    """A block of a version of a file, by the offset at which it begins."""

    ino: InodeNumber
    version: int
    offset: int


class _Reader(NamedTuple):
    """A node that has asked for a block. *distance*: the number of nodes between it and the source."""

    node: str
    distance: int
    named: int


class Broker:
    """The blocks for which this node is the broker (see `broker_of`), and the nodes that have asked for them."""

    def __init__(self) -> None:
        self._readers: OrderedDict[BlockKey, list[_Reader]] = OrderedDict()

    def name_reader_of_many(
        self, first: BlockKey, count: int, asking: str
    ) -> tuple[str | None, int]:
        """Like `name_reader` for up to *count* neighbours that have had the same readers. Also returns their number."""
        readers = self._readers.get(first)
        node = self.name_reader(first, asking)
        for done in range(1, count):
            block = first._replace(offset=first.offset + done * MIN_BLOCK_BYTES)
            if self._readers.get(block) != readers:
                return node, done
            self.name_reader(block, asking)
        return node, count

    def name_reader(self, block: BlockKey, asking: str) -> str | None:
        """Returns the node from which *asking* should read a block. None: from the source.

        Nodes that were not named before come first, which forms a chain: every node sends the block once. Behind
        MAX_DISTANCE nodes the chain branches, because each node adds a delay.
        """
        readers = [reader for reader in self._readers.pop(block, ()) if reader.node != asking]
        distance, found = 0, None
        if readers:
            unnamed = (
                place
                for place, reader in enumerate(readers)
                if not reader.named and reader.distance < MAX_DISTANCE
            )
            place = next(unnamed, 0)
            found = readers[place]
            distance = found.distance + 1
            readers[place] = found._replace(named=found.named + 1)
            if found.named + 1 == MAX_NAMED:
                del readers[place]
        if len(readers) < MAX_READERS:
            readers.append(_Reader(asking, distance, 0))
        self._readers[block] = readers
        if len(self._readers) > MAX_BLOCKS:
            self._readers.popitem(last=False)
        return None if found is None else found.node


def broker_of(block: BlockKey, members: Sequence[str]) -> str:
    """Returns the member that is the broker of a block. All nodes need the same order of *members*."""
    return members[xxhash.xxh3_64_intdigest(repr(tuple(block)).encode()) % len(members)]
