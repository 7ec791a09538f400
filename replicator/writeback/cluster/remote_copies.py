"""Lets the publishing node upload files that only other nodes have.

Invariant: a node that has just answered that it lacks a version is no source. A holder that never got its copy would
otherwise be asked for ever, and the upload would block all later ones.
"""

import contextlib
import errno
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import cast

import trio

from fs.cache.pins import VersionId
from fs.errors import FsError
from fs.fair_limiter import current_run
from fs.metadata.object_table import StoredObject
from fs.storage.base import TEMPORARY, ObjectMissing, StoreError, TransferDamaged
from fs.storage.checksums import Digests, digest
from fs.storage.object_metadata import metadata_of
from fs.storage.ownership import OwnedStore
from fs.threads import for_each, in_parts, in_slices, run_in_thread
from fs.types import Attr
from replicator.cluster.etcd import EtcdError
from replicator.cluster.membership import Membership
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.content_versions import arena_of
from replicator.cluster.transport.messages import (
    MAX_SMALL_FILES,
    SMALL_FILE_BYTES,
    CopySource,
    Description,
    FileOrder,
)
from replicator.cluster.transport.peer_client import PeerClient, PeerKey
from replicator.replicas.locations import ReplicaLocations
from replicator.saves.cluster.cluster_site import ClusterSite
from replicator.writeback.cluster.delegation import Delegation
from replicator.writeback.cluster.file_orders import FileOrders
from replicator.writeback.cluster.order_messages import OrderReport, Outcome
from replicator.writeback.cluster.remote_snapshots import RemoteSnapshots
from replicator.writeback.context import CutOutdated, SnapshotSource, TransferContext
from replicator.writeback.multipart_table import UploadEntry


class RemoteCopies:
    """Replicas on live nodes (replicator.writeback.context.RemoteFiles). *site* knows versions without a name."""

    def __init__(
        self,
        transfer: TransferContext,
        peers: PeerClient,
        locations: ReplicaLocations,
        site: ClusterSite,
        membership: Membership,
        orders: FileOrders,
        metadata: ClusterMetadata,
    ) -> None:
        self._metadata = metadata
        self._own_snapshots = transfer.snapshots
        self._snapshots: dict[tuple[int, str], set[VersionId]] = {}
        self._index = transfer.index
        self._objects = transfer.objects
        self._caller = transfer.caller
        self._peers = peers
        self._locations = locations
        self._site = site
        self._membership = membership
        self._orders = orders
        self._store = cast("OwnedStore", transfer.store)
        self._uploads = transfer.multipart_table

    def has(self, ino: int) -> bool:
        """Returns whether another live node has the current version of a file."""
        return bool(self._locations.replicas(ino))

    def has_version(self, attr: Attr) -> bool:
        return self._find(attr.ino, attr.version) is not None

    def has_lost_writer(self, attr: Attr) -> bool:
        return arena_of(attr.version) not in self._membership.arenas

    def sender_of(self, attr: Attr, *, is_here: bool) -> str:
        return next(self._senders(attr, is_here=is_here), "")

    def _senders(self, attr: Attr, *, is_here: bool) -> Iterator[str]:
        """Yields the nodes that can upload a version, its writer first. "" is this node. Some appear twice."""

        def nodes() -> Iterator[str]:
            return (PeerKey.parse(copy.key).node for copy in self._copies(attr.ino, attr.version))

        writer = self._membership.arenas.get(arena_of(attr.version), "")
        if writer in nodes() and not self._peers.is_failing(writer):
            yield writer
        yield from [""] if is_here else nodes()

    async def begin(
        self, key: str, attr: Attr, part_bytes: int, *, is_here: bool
    ) -> tuple[Digests, str] | None:
        known, meta = self._known_digests(attr), metadata_of(attr, None)
        version = self._index.version_id(attr.ino, attr.version)
        whole = b"" if known is None else known.whole
        order = FileOrder(
            *version, whole, key, part_bytes=part_bytes, meta=meta, run=current_run.get()
        )
        report = await self._upload(order, attr, lambda sent_bytes: None, is_here=is_here)
        if report is None or report.checksums is None:
            return None
        digests, begun = self._learn(attr, report.checksums), report.begun
        if begun is None or (begun.meta, begun.part_bytes) != (meta, part_bytes):
            return known or digests, ""
        return digests, begun.upload_id

    async def send_parts(
        self,
        entry: UploadEntry,
        attr: Attr,
        on_progress: Callable[[int], None],
        *,
        is_here: bool,
        is_resumed: bool,
    ) -> tuple[Sequence[str], bytes] | None:
        assert entry.upload_id is not None
        upload = entry.whole, entry.key, entry.upload_id, entry.part_bytes, is_resumed
        number = self._index.node_ids.ino(attr.ino)
        order = FileOrder(
            number,
            attr.version,
            *upload,
            stores_table=self._is_table_free(entry.key),
            run=current_run.get(),
        )
        report = await self._upload(order, attr, on_progress, is_here=is_here)
        return None if report is None else (report.etags, report.piece_table)

    def helpers(self) -> list[str]:
        me, is_failing = self._metadata.me.name, self._peers.is_failing
        return [node for node in self._membership.members if node != me and not is_failing(node)]

    async def copy_parts(
        self, node: str, entry: UploadEntry, source: StoredObject
    ) -> Sequence[str]:
        assert entry.upload_id is not None
        order = FileOrder(
            self._index.node_ids.ino(entry.ino), entry.version, entry.whole, entry.key,
            entry.upload_id, entry.part_bytes, source=CopySource(source.key, source.etag, source.size),
        )  # fmt: skip

        def nodes() -> Iterator[str]:
            return iter((node, "") if node in self._membership.members else ())

        report = await Delegation(
            self._orders, self._caller, order, source.size, nodes, lambda _: None, lambda _: None
        ).run()
        return report.etags if report is not None and report.outcome is Outcome.DONE else ()

    def _is_table_free(self, key: str) -> bool:
        """Returns whether no object, no other upload and no other owner of the store needs the piece table of a key."""
        try:
            self._store.ownership.require()
        except StoreError:
            return False
        has_object = self._objects.get(key) is not None or self._objects.is_unsure(key)
        return not (has_object or key.startswith(TEMPORARY)) and len(self._uploads.of_key(key)) == 1

    async def _upload(
        self, order: FileOrder, attr: Attr, on_progress: Callable[[int], None], *, is_here: bool
    ) -> OrderReport | None:
        """Gets an order executed that needs the store. None: only this node is left. Raises KeyRefused."""
        report = await self._delegate(order, attr, on_progress, is_here=is_here)
        if report is None or report.outcome is Outcome.DONE:
            return report
        if is_here:
            return None  # the store may refuse only the other nodes
        raise self._caller.postpone(order.key, "uploading", report.problem)

    def _has_late_copy(self, attr: Attr) -> bool:
        """Returns whether a replica has arrived here since the upload began. The next round can send it."""
        now = self._index.attr(attr.ino)
        return now is not None and bool(now.cached) and now.version == attr.version

    async def _delegate(
        self, order: FileOrder, attr: Attr, on_progress: Callable[[int], None], *, is_here: bool
    ) -> OrderReport | None:
        def nodes() -> Iterator[str]:
            yield from self._senders(attr, is_here=is_here)
            if (order.upload_id or order.meta) and not is_here and self._has_late_copy(attr):
                yield ""

        def on_missing(node: str) -> None:
            copy = PeerKey(node, order.ino, order.version).as_copy(attr.ino, attr.size)
            self._locations.failed(copy, ObjectMissing(f"node {node} has no intact copy"))

        return await Delegation(
            self._orders, self._caller, order, attr.size, nodes, on_missing, on_progress
        ).run()

    def source_at(self, arena: int) -> SnapshotSource | None:
        if arena == self._metadata.me.arena:
            return self._own_snapshots
        node = self._membership.arenas.get(arena)
        return None if node is None else RemoteSnapshots(node, self._peers, self._snapshots)

    def source_of(self, attr: Attr) -> SnapshotSource | None:
        return self.source_at(arena_of(attr.version))

    async def catch_up(self) -> None:
        try:
            await self._metadata.catch_up()
        except EtcdError as error:
            raise CutOutdated from error

    def holding(self, attrs: list[Attr]) -> contextlib.AbstractAsyncContextManager[None]:
        ino = self._index.node_ids.ino
        return self._site.uploading([(ino(attr.ino), attr.version) for attr in attrs])

    async def read(self, attr: Attr, offset: int = 0) -> bytes:
        """Returns the contents of a small file, or the end of a large one. Raises FsError."""
        buffer = bytearray(attr.size - offset)
        if (found := self._find(attr.ino, attr.version)) is None:
            raise FsError(errno.EIO, f"no node has version {attr.version}")

        def read() -> None:
            key = PeerKey.parse(found.key)
            if attr.size <= SMALL_FILE_BYTES and not offset:
                (data,) = self._peers.fetch_small(key.node, [(key.ino, key.version)])
                if data is not None and len(data) == attr.size:
                    buffer[:] = data
                    return
            with self._asking(found):
                expected = self._peers.describe(key)
                self._peers.read_into(found.key, offset, memoryview(buffer), found.etag)
            is_comparable = (expected.size, expected.block_count) == (len(buffer), 1)
            if is_comparable and expected.whole != digest(buffer):
                error = TransferDamaged("a node has sent a damaged copy")
                # the next attempt avoids that node, which repairs its copy
                trio.from_thread.run_sync(self._locations.failed, found, error)
                raise error

        try:
            await run_in_thread(read, limiter=self._caller.limiter)
        except StoreError as error:
            raise FsError(errno.EIO, str(error)) from None
        return bytes(buffer)

    async def read_small(self, attrs: Sequence[Attr]) -> dict[Attr, bytes]:
        by_node: defaultdict[str, list[tuple[Attr, PeerKey]]] = defaultdict(list)
        async for attr in in_slices(attrs):
            if attr.size <= SMALL_FILE_BYTES and (found := self._find(attr.ino, attr.version)):
                key = PeerKey.parse(found.key)
                by_node[key.node].append((attr, key))
        contents: dict[Attr, bytes] = {}

        async def fetch(node: str) -> None:
            with contextlib.suppress(StoreError):
                async for files in in_parts(by_node[node], MAX_SMALL_FILES):
                    wanted = [(key.ino, key.version) for _, key in files]
                    sent = await run_in_thread(
                        self._peers.fetch_small, node, wanted, limiter=self._caller.limiter
                    )
                    for (attr, _), data in zip(files, sent, strict=True):
                        if data is not None and len(data) == attr.size:
                            contents[attr] = data

        await for_each(by_node, fetch, int(self._caller.limiter.total_tokens))
        return contents

    def reader(self, attr: Attr) -> Callable[[int, int], bytes]:
        copies = list(self._copies(attr.ino, attr.version))

        def read(offset: int, count: int) -> bytes:
            buffer = bytearray(count)
            for found in copies:
                with contextlib.suppress(StoreError):
                    self._peers.read_into(found.key, offset, memoryview(buffer), found.etag)
                    return bytes(buffer)
            return b""

        return read

    async def digests(self, key: str, attr: Attr) -> Digests:
        if (known := self._known_digests(attr)) is not None:
            return known
        order = FileOrder(*self._index.version_id(attr.ino, attr.version), key=key)
        report = await self._delegate(order, attr, lambda sent_bytes: None, is_here=False)
        if report is None or report.checksums is None:
            raise FsError(errno.EIO, f"no node has version {attr.version}")
        return self._learn(attr, report.checksums)

    def _known_digests(self, attr: Attr) -> Digests | None:
        known = self._objects.digests(attr.ino, attr.version)
        return known if known is not None and known.size == attr.size else None

    def _learn(self, attr: Attr, checksums: Description) -> Digests:
        """Returns the checksums that a node has reported, and records them if they are the first."""
        digests = Digests(checksums.size_bytes, checksums.block_bytes, checksums.blocks)
        now = self._index.attr(attr.ino)
        if now is not None and now.version == attr.version and not self._known_digests(attr):
            with self._index.transaction():
                self._objects.set_digests(attr.ino, attr.version, digests)
        return digests

    @contextlib.contextmanager
    def _asking(self, found: StoredObject) -> Iterator[None]:
        """Notes if a node answers that it lacks a version. The request can then be repeated with another one."""
        try:
            yield
        except ObjectMissing as error:
            self._locations.failed(found, error)
            raise StoreError(str(error)) from None

    def _find(self, ino: int, version: int) -> StoredObject | None:
        """Returns the best replica of a version, or None."""
        return next(self._copies(ino, version), None)

    def _copies(self, ino: int, version: int) -> Iterator[StoredObject]:
        """Returns the replicas of a version, the best first. Some appear twice."""
        wanted = self._index.version_id(ino, version)
        writers = (node for (_, node), taken in self._snapshots.items() if wanted in taken)
        held = [PeerKey(node, *wanted) for node in writers if self._peers.is_member(node)]
        held += self._site.copies_of(wanted)

        def candidates() -> Iterator[StoredObject]:
            yield from (key.as_copy(ino, 0) for key in held if not self._peers.is_failing(key.node))
            if (attr := self._index.attr(ino)) is not None and attr.nlink:
                yield from (
                    copy for copy in self._locations.replicas(ino) if copy.version == version
                )
            yield from (key.as_copy(ino, 0) for key in held)

        return (copy for copy in candidates() if not self._locations.is_missing(copy))
