"""Finds the older contents of a file: on this node, on other nodes, and in the object store.

Invariants:
- A file never goes back behind contents that a live node or the store has. Each writer chooses its own holders, so all
  nodes are asked unless the usual places have the direct predecessor of the lost version.
- A node or a store that does not answer is an error. It may have the newest contents.
"""

import contextlib
import posixpath

from fs.metadata.object_table import ObjectTable
from fs.storage.base import ObjectMissing
from fs.storage.object_metadata import FILE, parse_metadata
from fs.threads import for_each, run_in_thread
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.model.content_versions import closed_ns
from replicator.cluster.names.model.records import Record
from replicator.cluster.names.model.version_origins import Origin
from replicator.cluster.names.old_versions.previous_copies import PreviousCopy
from replicator.cluster.transport.messages import PreviousRequest, Refused
from replicator.cluster.transport.peer_client import PeerClient, PeerKey
from replicator.replicas.fallback.plan import File, Offer
from replicator.replicas.locations import ReplicaLocations

ANSWER_S = 3.0
CALLS_AT_ONCE = 16


class Offers:
    """Asks other nodes for their previous copies, and answers them. Its coroutines raise StoreError."""

    def __init__(
        self, inodes: Inodes, locations: ReplicaLocations, peers: PeerClient, *, has_store: bool
    ) -> None:
        self._inodes = inodes
        self._previous = inodes.previous_logs
        self._objects = ObjectTable(inodes.index)
        self._locations = locations
        self._peers = peers
        self._has_store = has_store

    def answer(self, request: PreviousRequest) -> PreviousCopy | None:
        if self._previous.is_changing(request.previous_of):
            raise Refused("the copy is being patched", retry=True)
        return self._previous.offered(request.previous_of)

    async def newest(self, file: File) -> Offer | None:
        """Returns the newest contents that are left of a lost file, preferably those on this node."""
        record, names = file.record, self._locations.arenas()
        others, offers = names.keys() - {self._inodes.me.arena}, list[Offer | None]()

        async def ask(arena: int) -> None:
            offers.append(await self.of_node(names[arena], record))

        await for_each(sorted(others & {*record.holders}), ask, CALLS_AT_ONCE)
        offers += [await self._of_object(key, record) for key in self._object_keys(file)]
        if (own := self._previous.offered(record.ino)) is not None:
            offers.insert(0, Offer(own, is_synced=own.is_synced))
        has_predecessor = any(one and record.follows(one.copy.version) for one in offers)
        if (record.origin or file.is_log) and not has_predecessor:
            await for_each(sorted(others - {*record.holders}), ask, CALLS_AT_ONCE)
        newest = max(filter(None, offers), key=lambda offer: offer.closed_ns, default=None)
        return newest and newest._replace(is_synced=any(one and one.is_synced for one in offers))

    async def of_node(self, node: str, record: Record) -> Offer | None:
        ask, request = self._peers.ask, PreviousRequest(record.ino)
        copy: PreviousCopy | None = await run_in_thread(
            ask, node, request, PreviousCopy | None, ANSWER_S, abandon_on_cancel=True
        )
        if copy is None or copy.number != record.ino:
            return None
        return Offer(copy, PeerKey(node, record.ino, copy.version).text(), copy.is_synced)

    async def has(self, replica: PeerKey) -> bool:
        """Asks a node for the first byte of a replica."""
        read, byte = self._peers.read_into, memoryview(bytearray(1))
        try:
            await run_in_thread(read, replica.text(), 0, byte, None, abandon_on_cancel=True)
        except ObjectMissing:
            return False
        return True

    def _known_keys(self, record: Record) -> list[str]:
        return [stored.key for stored in self._objects.of(self._inodes.node(record.ino))]

    def _object_keys(self, file: File) -> list[str]:
        """Returns the objects that may have older contents. This node may not know those of earlier writers."""
        record = file.record
        if not self._has_store or not (record.origin or file.is_log):
            return []
        if Origin.REPLACED in record.origin and not file.is_log:
            # its directory may have moved; an object of another name was a temporary file
            name = posixpath.basename(file.key)
            moved = (key for key in self._known_keys(record) if posixpath.basename(key) == name)
            return list(dict.fromkeys([*moved, file.key]))
        if file.is_named_like_a_save and not file.is_log:
            return self._known_keys(record)  # and not a deleted save
        return list(dict.fromkeys([*self._known_keys(record), file.key]))

    async def _of_object(self, key: str, lost: Record) -> Offer | None:
        with contextlib.suppress(ObjectMissing):
            info = await run_in_thread(self._peers.head, key, abandon_on_cancel=True)
            meta = parse_metadata(info.meta, info.size)
            is_own = meta.uid in (None, lost.uid) or key in self._known_keys(lost)
            if is_own and meta.kind in (None, FILE):
                version, mtime_ns = meta.version or 0, max(0, meta.mtime_ns or 0)
                replaced_ns = closed_ns(lost.version) if lost.follows(version) else 0
                times_ns = mtime_ns, closed_ns(version), replaced_ns
                return Offer(PreviousCopy(lost.ino, version, info.size, *times_ns), key)
        return None
