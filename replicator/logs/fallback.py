"""Replaces a version of a log that was lost with its node by the newest one that is left.

Invariants:
- A node that has a previous copy publishes it as a new version, unless the object store has a newer one.
- A node that opens a lost log waits for that. If no holder has a previous copy, it takes the object in the store.
  Without an object, a writer continues with an empty log, and a reader gets EIO.
- The transaction requires that the lost version is still the current one, so there is one winner.
- If the lost version returns before the log is written again, it is published again.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable
from typing import TypeVar

import trio

from fs.errors import FsError
from fs.metadata.object_table import ObjectTable
from fs.metadata.paths import ObjectKeys
from fs.storage.base import ObjectMissing, RangeReader, StoreError
from fs.threads import run_in_thread
from fs.types import Attr, InodeNumber
from replicator.etcd import EtcdError
from replicator.logs.copying import LogCopier
from replicator.metadata.cluster_metadata import ClusterMetadata
from replicator.metadata.inode_writer import HolderChooser
from replicator.metadata.previous_logs import ANY_VERSION, PreviousCopy
from replicator.metadata.records import Record, View, fallback_mark, replace
from replicator.metadata.versions import age_s
from replicator.replication.locations import ReplicaLocations
from replicator.transport.peer_client import PeerKey

log = logging.getLogger("ckptfs.logs")

POLL_S, OPEN_POLL_S = 1.0, 0.2
FORMER_HOLDERS_S = 3.0  # an open waits this long for nodes that the record no longer names
FORMER_HOLDER_KEEPS_S = 120.0  # the new holders have a copy by then

_Id = TypeVar("_Id", int, InodeNumber)


async def _attempt(step: Callable[[_Id], Awaitable[None]], ino: _Id) -> None:
    try:
        await step(ino)
    except (EtcdError, FsError, StoreError) as error:
        log.debug("cannot restore the log with inode %d, will retry: %s", ino, error)
    except Exception:
        log.exception("cannot restore the log with inode %d; retrying", ino)


class LogFallback:
    """Falls back to older versions of lost logs. `run` must be running.

    *timeout_s*: how long an open waits for a node to be declared dead.
    """

    def __init__(
        self,
        metadata: ClusterMetadata,
        locations: ReplicaLocations,
        copier: LogCopier,
        reader: RangeReader,
        holders: HolderChooser,
        *,
        has_store: bool,
        timeout_s: float,
    ) -> None:
        self._metadata = metadata
        self._inodes = metadata.inodes
        self._index = metadata.index
        self._me = metadata.me
        self._previous = metadata.inodes.previous_logs
        self._locations = locations
        self._copier = copier
        self._reader = reader
        self._holders = holders
        self._has_store = has_store
        self._timeout_s = timeout_s

    # nodes that have a previous copy

    async def run(self) -> None:
        """Publishes previous copies that are needed, and drops those that are not, until cancelled."""
        while True:
            await trio.sleep(POLL_S)
            for copy in self._previous.all():
                await _attempt(self._check_previous, copy.number)
            for ino in self._inodes.ahead():
                await _attempt(self._publish_returned, ino)

    async def _check_previous(self, number: InodeNumber) -> None:
        if self._copier.lock(number).locked():
            return
        record = self._metadata.cache.published(number)
        if record is None or not record.is_log or not record.size or self._copier.install(number):
            self._previous.drop(number)
        elif await self._is_lost(record):
            await self._fall_back(record, may_be_empty=False)
        elif self._is_unneeded(record):
            self._previous.drop(number)

    def _is_unneeded(self, record: Record) -> bool:
        """Returns whether this node will neither append to its previous copy nor publish it."""
        if not self._locations.live_copies(record):
            return self._locations.is_uploaded(self._inodes.node(record.ino), record.version)
        is_holder = self._me.arena in record.holders
        return not is_holder and age_s(record.version) > FORMER_HOLDER_KEEPS_S

    def free(self, need_bytes: int) -> int:
        """Drops previous copies of which this node is no holder, for local writers. Returns the bytes freed."""
        freed_bytes = 0
        for copy in self._previous.all():
            record = self._metadata.cache.published(copy.number)
            if freed_bytes >= need_bytes or record is None or self._me.arena in record.holders:
                continue
            if self._locations.live_copies(record):
                self._previous.drop(copy.number)
                freed_bytes += copy.size
        return freed_bytes

    async def _publish_returned(self, ino: int) -> None:
        """Publishes a version that the other nodes took for lost."""
        attr, record = self._index.attr(ino), self._locations.record(ino)
        if attr is None or record is None or not record.stands_in_for(attr.version):
            return
        if (now := self._inodes.observe(attr)) is not None:
            catalog = self._metadata.catalog
            await catalog.set_attr(now._replace(version=catalog.next_version(record.version)))

    # opens

    async def before_open(self, attr: Attr, *, writes: bool) -> bool:
        """Waits for a limited time until a log that is not cached can be read. Returns whether it was replaced."""
        number, has_waited = self._inodes.ino(attr.ino), False
        deadline_s, lost_s = trio.current_time() + self._timeout_s, None
        while trio.current_time() < deadline_s and not self._metadata.catalog.is_offline:
            record = self._metadata.cache.published(number)
            if record is None or await self._is_readable(record):
                break
            has_waited = True
            try:
                if await self._is_lost(record):
                    lost_s = lost_s or trio.current_time()
                    if await self._is_my_turn(record, lost_s):
                        await self._fall_back(record, may_be_empty=writes)
                        break
                await trio.sleep(OPEN_POLL_S)
                await self._metadata.catalog.read_inode(number)
            except (EtcdError, StoreError) as error:
                log.info("cannot restore the log with inode %d, will retry: %s", number, error)
                await trio.sleep(OPEN_POLL_S)
        now = self._index.attr_by_number(number)
        return has_waited and (now is None or now.version != attr.version)

    async def _is_readable(self, record: Record) -> bool:
        ino = self._inodes.node(record.ino)
        attr = self._index.attr(ino)
        if attr is None or attr.cached or not attr.size:
            return True
        if self._locations.is_uploaded(ino, record.version):
            return True
        for replica in self._locations.replicas(ino):
            with contextlib.suppress(StoreError):
                if await self._has(replica.key):
                    return True
        await self._locations.look_up([ino])
        return self._locations.is_uploaded(ino, record.version)

    async def _is_my_turn(self, record: Record, lost_s: float) -> bool:
        """Returns whether this node need not wait for another one with a previous copy. Raises StoreError."""
        if self._previous.get(record.ino) is not None and self._me.arena in record.holders:
            return True
        if trio.current_time() < lost_s + FORMER_HOLDERS_S:
            return False
        return not await self._has_holder_previous(record)

    async def _has_holder_previous(self, record: Record) -> bool:
        """Returns whether another holder has a previous copy. Raises StoreError."""
        for arena, name in self._locations.arenas().items():
            is_holder = arena in record.holders and arena != self._me.arena
            if is_holder and await self._has(PeerKey(name, record.ino, ANY_VERSION).text()):
                return True
        return False

    async def _has(self, key: str) -> bool:
        """Asks a node for the first byte of a replica. Raises StoreError if it does not answer."""
        byte = memoryview(bytearray(1))
        try:
            await run_in_thread(self._reader.read_into, key, 0, byte, None, abandon_on_cancel=True)
        except ObjectMissing:
            return False
        return True

    # falling back

    async def _is_lost(self, record: Record) -> bool:
        """Returns whether etcd confirms that neither a live node nor the object store has a version."""
        locations, ino = self._locations, self._inodes.node(record.ino)
        if locations.live_copies(record) or not await locations.look_up([ino]):
            return False
        return not locations.live_copies(record) and not locations.is_uploaded(ino, record.version)

    async def _fall_back(self, lost: Record, *, may_be_empty: bool) -> None:
        """Publishes the newest contents that this node can get. Raises EtcdError, FsError, StoreError."""
        number, catalog = lost.ino, self._metadata.catalog
        async with self._copier.lock(number):
            await catalog.read_path(number)
            current = self._metadata.cache.published(number)
            if current is None or current.version != lost.version:
                return
            if self._me.arena not in lost.holders and await self._has_holder_previous(lost):
                return  # the copy of a reader may be older
            version = catalog.next_version(lost.version)
            if not await self._fetch_object(number, version):
                if self._previous.get(number) is None and not may_be_empty:
                    return
                await self._copier.relabel(number, version)
            copy = self._previous.get(number)
            if copy is not None and copy.version == version:
                await self._publish(lost, copy)

    async def _fetch_object(self, number: InodeNumber, version: int) -> bool:
        """Fetches the log from the object store if that has newer contents than this node. Returns whether it did."""
        ino, copy = self._inodes.node(number), self._previous.get(number)
        objects = ObjectTable(self._index).of(ino)
        keys = [each.key for each in objects if copy is None or each.version > copy.version]
        if (
            copy is None and self._has_store
        ):  # this node may not know the objects of earlier writers
            keys += ObjectKeys(self._index).keys(ino)
        for key in keys:
            with contextlib.suppress(ObjectMissing):
                await self._copier.fetch(number, key, version)
                return True
        return False

    async def _publish(self, lost: Record, copy: PreviousCopy) -> None:
        number, namespace, now_ns = lost.ino, self._metadata.namespace, self._metadata.now_ns()
        holders = self._holders.choose(self._inodes.node(number), copy.size)

        def change(old: Record) -> Record:
            return replace(
                old, version=copy.version, size=copy.size, writer=self._me.arena, holders=holders,
                mtime_ns=now_ns, ctime_ns=now_ns, target=fallback_mark(lost.version, copy.version),
            )  # fmt: skip

        def decide(view: View) -> Record | None:
            current = namespace.locate(view, [number]).get(number)
            if current is None or current.version != lost.version:
                return None
            return namespace.update(view, view.where(number)[0], number, change, now_ns)

        if await self._metadata.transactions.change(self._inodes, decide) is None:
            return
        if (record := self._metadata.cache.published(number)) is not None:
            with self._inodes.transaction(2):
                self._inodes.apply_stored_file(record)
        self._copier.install(number)
        reason = f"its node has died; the log continues after {copy.size} of {lost.size} bytes"
        self._inodes.lost_lines.report(number, reason)
