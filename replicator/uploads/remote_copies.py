"""Lets the publishing node upload files that only other nodes have.

Invariant: a node that has just answered that it lacks a version is no source. A holder that never got its copy would
otherwise be asked for ever, and the upload would block all later ones.
"""

from __future__ import annotations

import contextlib
import errno
import zlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import trio

from fs.errors import FsError
from fs.metadata.object_table import StoredObject
from fs.storage.base import ObjectChanged, ObjectMissing, StoreError, TransferDamaged
from fs.storage.checksums import Digests, digest, table_bytes_for
from fs.storage.piece_tables import read_table
from fs.threads import run_in_thread
from fs.types import Attr
from fs.upload.context import RemotePart, TransferContext
from fs.upload.multipart import VersionLost
from fs.upload.multipart_table import UploadEntry
from replicator.checkpoints.cluster_site import ClusterSite
from replicator.membership import Membership
from replicator.metadata.versions import arena_of
from replicator.replication.locations import ReplicaLocations
from replicator.transport.messages import SMALL_FILE_BYTES, FileOrder
from replicator.transport.peer_client import PeerClient, PeerKey
from replicator.uploads.delegation import Delegation
from replicator.uploads.file_orders import FileOrders
from replicator.uploads.order_messages import OrderReport, Outcome

# nodes of 0.3.0 that get orders at once: each of their parts takes a thread of this node
PART_SENDERS = 32


class RemoteCopies:
    """Replicas on live nodes (fs.upload.context.RemoteFiles). *site* knows versions without a name."""

    def __init__(
        self,
        transfer: TransferContext,
        peers: PeerClient,
        locations: ReplicaLocations,
        site: ClusterSite,
        membership: Membership,
        orders: FileOrders,
    ) -> None:
        self._index = transfer.index
        self._objects = transfer.objects
        self._caller = transfer.caller
        self._peers = peers
        self._locations = locations
        self._site = site
        self._membership = membership
        self._orders = orders
        self._limiters: dict[int, trio.CapacityLimiter] = {}

    def has(self, ino: int) -> bool:
        """Returns whether another live node has the current version of a file."""
        return bool(self._locations.replicas(ino))

    def has_version(self, attr: Attr) -> bool:
        return self._find(attr.ino, attr.version) is not None

    def sender_of(self, attr: Attr, *, is_here: bool) -> str:
        return next(iter(self._senders(attr, is_here=is_here)), "")

    def _senders(self, attr: Attr, *, is_here: bool) -> list[str]:
        """Returns the nodes that can upload a version, its writer first. "" is this node."""
        copies = self._copies(attr.ino, attr.version)
        nodes = dict.fromkeys(PeerKey.parse(copy.key).node for copy in copies)
        writer = self._membership.arenas.get(arena_of(attr.version), "")
        is_able = self.uploads_files(writer) and not self._peers.is_failing(writer)
        first = [writer] if writer in nodes and is_able else []
        return [*first, ""] if is_here else list(dict.fromkeys([*first, *nodes]))

    def uploads_files(self, node: str) -> bool:
        record = self._membership.members.get(node)
        return record is not None and record.uploads_files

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
        order = FileOrder(self._index.node_ids.ino(attr.ino), attr.version, *upload)
        report = await self._delegate(order, attr, on_progress, is_here=is_here)
        if report is not None and report.outcome is Outcome.DONE:
            return report.etags, report.piece_table
        if report is None and not is_here and self._has_late_copy(attr):
            raise VersionLost("its sender fails; the next round uploads the copy of this node")
        # the store may refuse only the nodes that take orders
        if report is None or is_here or self._find_without_orders(attr.ino, attr.version):
            return None
        raise self._caller.postpone(entry.key, "uploading", report.problem)

    def _has_late_copy(self, attr: Attr) -> bool:
        """Returns whether other nodes take the orders for a version, and a replica has arrived here since."""
        now = self._index.attr(attr.ino)
        if now is None or not now.cached or now.version != attr.version:
            return False
        senders = self._senders(attr, is_here=False)
        return bool(senders) and self.uploads_files(senders[0])

    async def _delegate(
        self, order: FileOrder, attr: Attr, on_progress: Callable[[int], None], *, is_here: bool
    ) -> OrderReport | None:
        def nodes() -> list[str | None]:
            senders = self._senders(attr, is_here=is_here)
            if order.upload_id and not is_here and self._has_late_copy(attr):
                senders.append("")
            return [node if self.uploads_files(node) else None for node in senders]

        def on_missing(node: str) -> None:
            copy = PeerKey(node, order.ino, order.version).as_copy(attr.ino, attr.size)
            self._locations.failed(copy, ObjectMissing(f"node {node} has no intact copy"))

        return await Delegation(
            self._orders, self._caller, order, attr.size, nodes, on_missing, on_progress
        ).run()

    def limiter_of(self, attr: Attr) -> trio.CapacityLimiter:
        found = self._find(attr.ino, attr.version)
        node = "" if found is None else PeerKey.parse(found.key).node
        return self._limiters.setdefault(
            zlib.crc32(node.encode()) % PART_SENDERS,
            trio.CapacityLimiter(self._caller.limiter.total_tokens),
        )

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

    async def digests(self, key: str, attr: Attr) -> Digests:
        """Returns the checksums of a version, and records the piece table of a node of 0.3.0. Raises FsError."""
        digests = await self._block_digests(key, attr)
        if self.uploads_files(self.sender_of(attr, is_here=False)):
            return digests  # the table comes with the list of parts
        if table_bytes_for(attr.size) and not self._objects.piece_table(digests):
            table = await self._caller.call(
                f"inode {attr.ino}",
                "reading checksums from a replica of",
                lambda: self._read_table(attr, digests),
            )
            with self._index.transaction():
                self._objects.set_piece_table(digests, table)
        return digests

    def _read_table(self, attr: Attr, digests: Digests) -> bytes:
        found = trio.from_thread.run_sync(self._find, attr.ino, attr.version)
        return b"" if found is None else read_table(self._peers, found.key, digests)

    async def _block_digests(self, key: str, attr: Attr) -> Digests:
        known = self._objects.digests(attr.ino, attr.version)
        if known is not None and known.size == attr.size:
            return known
        found = await self._order_digests(key, attr)
        try:
            if found is None:
                describe = partial(self._describe, attr)
                found = await self._caller.call(
                    key, "reading checksums from a replica of", describe
                )
        except ObjectMissing as error:
            raise FsError(errno.EIO, str(error)) from None
        assert found is not None
        now = self._index.attr(attr.ino)
        if now is not None and now.version == attr.version:
            with self._index.transaction():
                self._objects.set_digests(attr.ino, attr.version, found)
        return found

    async def _order_digests(self, key: str, attr: Attr) -> Digests | None:
        order = FileOrder(*self._index.version_id(attr.ino, attr.version), key=key)
        report = await self._delegate(order, attr, lambda sent_bytes: None, is_here=False)
        if report is None or (checksums := report.checksums) is None:
            return None
        return Digests(checksums.size_bytes, checksums.block_bytes, checksums.blocks)

    def _describe(self, attr: Attr) -> Digests:
        found = self._find_from_thread(attr.ino, attr.version)
        with self._asking(found):
            return self._peers.describe(PeerKey.parse(found.key))

    def put_part(self, part: RemotePart) -> str:
        """Asks a node that has the file to upload a part of it. Returns the ETag. Runs in a thread."""
        try:
            found = trio.from_thread.run_sync(self._find_without_orders, part.ino, part.version)
            found = found or self._find_from_thread(part.ino, part.version)
        except ObjectMissing as error:
            raise ObjectChanged(str(error)) from None
        with self._asking(found):
            return self._peers.send_part(PeerKey.parse(found.key), part)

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

    def _find_without_orders(self, ino: int, version: int) -> StoredObject | None:
        """Returns a replica on a working node of 0.3.0. The nodes that take orders have had their turn."""
        for copy in self._copies(ino, version):
            node = PeerKey.parse(copy.key).node
            if not (self.uploads_files(node) or self._peers.is_failing(node)):
                return copy
        return None

    def _copies(self, ino: int, version: int) -> Iterator[StoredObject]:
        """Returns the replicas of a version, the best first. Some appear twice."""
        held = self._site.copies_of(self._index.version_id(ino, version))

        def candidates() -> Iterator[StoredObject]:
            yield from (key.as_copy(ino, 0) for key in held if not self._peers.is_failing(key.node))
            if (attr := self._index.attr(ino)) is not None and attr.nlink:
                yield from (
                    copy for copy in self._locations.replicas(ino) if copy.version == version
                )
            yield from (key.as_copy(ino, 0) for key in held)

        return (copy for copy in candidates() if not self._locations.is_missing(copy))

    def _find_from_thread(self, ino: int, version: int) -> StoredObject:
        """Like `_find`, but runs in a thread, and raises ObjectMissing if there is none."""
        found = trio.from_thread.run_sync(self._find, ino, version)
        if found is None:
            raise ObjectMissing(f"no node has version {version}")
        return found
