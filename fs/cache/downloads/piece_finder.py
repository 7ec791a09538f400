"""Finds the checksums by which a reader verifies a large file in pieces of 8 MiB.

Invariants:
- Without a piece table, the file is read and verified in its large blocks.
- A copy without a table does not count as bad.
- A table that was found is recorded, so that this node can pass it on.
"""

import logging

from fs.cache.hedged_request import CopyRequest, RequestSlots
from fs.cache.replica_reader import FoundBlock, ReplicaIndex, ReplicaReader
from fs.metadata.database import Index
from fs.metadata.object_table import ObjectTable, StoredObject
from fs.storage.base import RangeReader
from fs.storage.checksums import Digests, table_bytes_for
from fs.storage.piece_tables import read_table
from fs.types import Attr

log = logging.getLogger("ckptfs.fetch")

MAX_COPIES = 4  # that are asked for a table


class PieceFinder:
    """Gets piece tables from the index, or from the *copies* of a file, which *store* reads."""

    def __init__(
        self,
        index: Index,
        copies: ReplicaIndex,
        store: RangeReader,
        slots: RequestSlots,
        timeout_s: float,
    ) -> None:
        self._index = index
        self._tables = ObjectTable(index)
        self._copies = copies
        self._store = store
        self._slots = slots
        self._timeout_s = timeout_s

    async def refine(self, attr: Attr, source: ReplicaReader, digests: Digests) -> Digests:
        """Returns the checksums of the pieces of a file, or else *digests*. Raises Superseded, Unreadable."""
        if not table_bytes_for(digests.size):
            return digests
        table = self._tables.piece_table(digests)
        if not table:
            table = await self._ask_copies(attr, source, digests)
            if not table:
                message = "no copy of inode %d has a piece table; reading it in blocks of %d MiB"
                log.info(message, attr.ino, digests.block_bytes >> 20)
                return digests
            with self._index.transaction():
                self._tables.set_piece_table(digests, table)
        return digests.in_pieces(table)

    async def _ask_copies(self, attr: Attr, source: ReplicaReader, digests: Digests) -> bytes:
        """Asks the best copy, and then the others that are not late."""
        asked: set[str] = set()

        def read(found: StoredObject) -> bytes:
            asked.add(found.key)
            return read_table(self._store, found.key, digests)

        first = None
        for _ in range(MAX_COPIES):
            table = await source.for_block(first, self._slots).call_with_retries(
                CopyRequest(read), timeout_s=self._timeout_s, what="reading the checksums of"
            )
            others = [
                copy
                for copy in self._copies.of(attr.ino)
                if copy.version == attr.version
                and copy.key not in asked
                and not source.is_late(copy)
            ]
            if table or not others:
                return table
            first = FoundBlock(others[0], is_downloading=False)
        return b""
