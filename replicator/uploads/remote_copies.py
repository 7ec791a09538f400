"""Lets the publishing node upload files that only other nodes have.

Invariant: a node that has just answered that it lacks a version is no source. A holder that never got its copy would
otherwise be asked for ever, and the upload would block all later ones.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterator
from weakref import WeakValueDictionary

import trio

from fs.errors import FsError
from fs.metadata.object_table import StoredObject
from fs.storage.base import ObjectChanged, ObjectMissing, StoreError, TransferDamaged
from fs.storage.checksums import Digests, digest, table_bytes_for
from fs.storage.piece_tables import read_table
from fs.threads import run_in_thread
from fs.types import Attr
from fs.upload.context import RemotePart, TransferContext
from replicator.checkpoints.cluster_site import ClusterSite
from replicator.replication.locations import ReplicaLocations
from replicator.transport.messages import SMALL_FILE_BYTES
from replicator.transport.peer_client import PeerClient, PeerKey


class RemoteCopies:
    """Replicas on live nodes (fs.upload.context.RemoteFiles). *site* knows versions without a name."""

    def __init__(
        self,
        transfer: TransferContext,
        peers: PeerClient,
        locations: ReplicaLocations,
        site: ClusterSite,
    ) -> None:
        self._index = transfer.index
        self._objects = transfer.objects
        self._caller = transfer.caller
        self._peers = peers
        self._locations = locations
        self._site = site
        self._limiters: WeakValueDictionary[str, trio.CapacityLimiter] = WeakValueDictionary()

    def has(self, ino: int) -> bool:
        """Returns whether another live node has the current version of a file."""
        return bool(self._locations.replicas(ino))

    def has_version(self, attr: Attr) -> bool:
        return self._find(attr.ino, attr.version) is not None

    def limiter_of(self, attr: Attr) -> trio.CapacityLimiter:
        found = self._find(attr.ino, attr.version)
        node = "" if found is None else PeerKey.parse(found.key).node
        return self._limiters.setdefault(
            node, trio.CapacityLimiter(self._caller.limiter.total_tokens)
        )

    def holding(self, attrs: list[Attr]) -> contextlib.AbstractAsyncContextManager[None]:
        ino = self._index.node_ids.ino
        return self._site.uploading([(ino(attr.ino), attr.version) for attr in attrs])

    async def read(self, attr: Attr) -> bytes:
        """Returns the contents of a small file. Raises FsError."""
        buffer = bytearray(attr.size)

        def read() -> None:
            found = self._find_from_thread(attr.ino, attr.version)
            key = PeerKey.parse(found.key)
            if attr.size <= SMALL_FILE_BYTES:
                (data,) = self._peers.fetch_small(key.node, [(key.ino, key.version)])
                if data is not None and len(data) == attr.size:
                    buffer[:] = data
                    return
            with self._asking(found):
                expected = self._peers.describe(key)
                self._peers.read_into(found.key, 0, memoryview(buffer), found.etag)
            is_comparable = (expected.size, expected.block_count) == (attr.size, 1)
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

    async def digests(self, attr: Attr) -> Digests:
        """Returns the checksums of the current version of a file, and records its piece table. Raises FsError."""
        digests = await self._block_digests(attr)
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

    async def _block_digests(self, attr: Attr) -> Digests:
        known = self._objects.digests(attr.ino, attr.version)
        if known is not None and known.size == attr.size:
            return known
        try:
            found = await self._caller.call(
                f"inode {attr.ino}",
                "reading checksums from a replica of",
                lambda: self._describe(attr),
            )
        except ObjectMissing as error:
            raise FsError(errno.EIO, str(error)) from None
        now = self._index.attr(attr.ino)
        if now is not None and now.version == attr.version:
            with self._index.transaction():
                self._objects.set_digests(attr.ino, attr.version, found)
        return found

    def _describe(self, attr: Attr) -> Digests:
        found = self._find_from_thread(attr.ino, attr.version)
        with self._asking(found):
            return self._peers.describe(PeerKey.parse(found.key))

    def put_part(self, part: RemotePart) -> str:
        """Asks a node that has the file to upload a part of it. Returns the ETag. Runs in a thread."""
        try:
            found = self._find_from_thread(part.ino, part.version)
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
        held = self._site.copies_of(self._index.version_id(ino, version))
        answering = (key for key in held if not self._peers.is_failing(key.node))
        attr = self._index.attr(ino)
        named = self._locations.replicas(ino) if attr is not None and attr.nlink else []
        found = (
            *(key.as_copy(ino, 0) for key in answering),
            *(copy for copy in named if copy.version == version),
            *(key.as_copy(ino, 0) for key in held),
        )
        return next((copy for copy in found if not self._locations.is_missing(copy)), None)

    def _find_from_thread(self, ino: int, version: int) -> StoredObject:
        """Like `_find`, but runs in a thread, and raises ObjectMissing if there is none."""
        found = trio.from_thread.run_sync(self._find, ino, version)
        if found is None:
            raise ObjectMissing(f"no node has version {version}")
        return found
