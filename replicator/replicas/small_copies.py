"""Copies many small files of one node with one request.

Invariant: this is only a shortcut. A file that it does not store, for whatever reason, is then copied alone
(replicator.replicas.copier) or downloaded by its reader, which reports errors and damage.
"""

import contextlib
import itertools
from collections.abc import Awaitable, Callable

from fs.cache.downloads.fetcher import Fetcher
from fs.errors import FsError
from fs.metadata.database import Index
from fs.storage.base import StoreError
from fs.storage.checksums import MIN_BLOCK_BYTES, Digests, digest
from fs.threads import in_slices, run_in_thread
from replicator.cluster.names.model.records import Record
from replicator.cluster.transport.messages import MAX_SMALL_FILES, SMALL_FILE_BYTES
from replicator.cluster.transport.peer_client import PeerClient
from replicator.replicas.locations import ReplicaLocations
from replicator.replicas.replica_space import ReplicaSpace

REQUEST_BYTES = 2 << 20  # the sender reads them in one step of its event loop


def is_small(record: Record) -> bool:
    """Returns whether a file can be copied together with others from its writer."""
    is_at_writer = record.writer in record.holders
    return is_at_writer and 0 < record.size <= SMALL_FILE_BYTES and not record.is_log


class SmallCopies:
    """Stores the files that *peers* send in the cache of *fetcher*."""

    def __init__(
        self,
        index: Index,
        locations: ReplicaLocations,
        fetcher: Fetcher,
        peers: PeerClient,
        space: ReplicaSpace,
    ) -> None:
        self._index = index
        self._locations = locations
        self._fetcher = fetcher
        self._peers = peers
        self._space = space

    async def copy(self, node: str, records: list[Record]) -> None:
        """Tries to store replicas of files that *node* has written."""
        await self._receive(node, records, self._store_replica)

    async def fetch(self, node: str, records: list[Record]) -> None:
        """Tries to cache such files for a reader, who has made room for them."""
        await self._receive(node, records, self._store)

    async def _receive(
        self, node: str, records: list[Record], store: Callable[[Record, bytes], Awaitable[None]]
    ) -> None:
        count = min(MAX_SMALL_FILES, REQUEST_BYTES // max(record.size for record in records))
        with contextlib.suppress(StoreError, FsError, OSError):
            for part in itertools.batched(records, count, strict=False):
                files = [(record.ino, record.version) for record in part]
                ask = self._peers.fetch_small
                sent = await run_in_thread(ask, node, files, abandon_on_cancel=True)
                async for record, data in in_slices(zip(part, sent, strict=True)):
                    if data is not None and len(data) == record.size:
                        await store(record, data)

    async def _store_replica(self, record: Record, data: bytes) -> None:
        ino = self._index.node_ids.node(record.ino)
        if await self._space.reserve(ino, record.size):
            try:
                await self._store(record, data)
            finally:
                self._space.release(ino)

    async def _store(self, record: Record, data: bytes) -> None:
        attr = self._index.attr_by_number(record.ino)
        if attr is None or attr.cached or attr.version != record.version:
            return
        digests = Digests(record.size, MIN_BLOCK_BYTES, digest(data))
        if (known := self._locations.digests(attr.ino, record.version)) is None:
            with self._index.transaction():
                self._locations.set_digests(attr.ino, record.version, digests)
        if known in (None, digests):
            self._fetcher.store(attr, data)
