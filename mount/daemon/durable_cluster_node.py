"""The parts of a node in a cluster that has an object store.

Invariants:
- All nodes of a cluster use the same object store. Every node reads from it.
- At any time only one node, the publishing node, changes objects (replicator.uploads.leader).
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import replace
from functools import cached_property

import trio

from fs.integrity.verifier import Verifier
from fs.metadata.object_table import StoredObject
from fs.policy.keeping.book import SeriesBook
from fs.policy.keeping.keeper import Keeper
from fs.storage.base import RangeReader
from fs.storage.ownership import Owner, Ownership
from fs.types import ROOT_INO
from fs.upload.transfer.context import TransferContext
from mount.control.handlers.publishing_node import ClusterUploadCommands
from mount.daemon.cluster_node import ClusterNode
from mount.daemon.durable_mount import UploadingMount
from replicator.etcd import Etcd, EtcdError, Kv, Txn, Unavailable
from replicator.schema import owner_name
from replicator.transport.part_upload import PartSender
from replicator.uploads.bucket_import import Importer
from replicator.uploads.leader import Leader, report_missing
from replicator.uploads.remote_copies import RemoteCopies
from replicator.uploads.store_records import StoreRecords

log = logging.getLogger("ckptfs.tier")

RESIGN_TIMEOUT_S = 0.8


class DurableClusterNode(ClusterNode, UploadingMount):
    """A node of a cluster with an object store."""

    # joining

    def check_arena(self) -> None:
        """Records the object store in the arena. Raises WrongStore, StoreRefused."""
        self.check_store()
        self.adopt_store()

    async def join(self) -> None:
        """Joins the cluster, which owns the object store. The first node imports the existing objects."""
        await super().join()
        self.claim_store()
        importer = Importer(
            self.connect_etcd(), self.transfer.store, self._next_inos, self.on_progress
        )
        try:
            await importer.run()
        except Unavailable:
            if self.index.is_empty(ROOT_INO):
                raise  # a previous member has already done this

    def _next_inos(self, count: int) -> list[int]:
        self.index.reserve(count)
        with self.index.transaction():
            return [self.index.next_ino() for _ in range(count)]

    async def restore_cluster(self, etcd: Etcd) -> None:
        await super().restore_cluster(etcd)
        for key, value in self.leader.records():
            await etcd.txn(Txn().put(key, value))

    # parts

    @cached_property
    def ownership(self) -> Ownership:
        return Ownership(
            self.store,
            Owner(self.identity.cluster_id, f"cluster {self.cluster}"),
            takes_over=self.fresh and self.arguments["take_over"],
            is_active=self.is_publisher,
        )

    @cached_property
    def records(self) -> StoreRecords:
        return StoreRecords(self.transfer, self.publisher, self.recorder, self._on_missing)

    @cached_property
    def leader(self) -> Leader:
        return Leader(
            self.etcd,
            owner_name(self.node, self.identity.incarnation),
            self.identity.number,
            self.membership,
            self.records,
            self.publisher,
            self._catch_up,
            lambda: self.catalog.is_offline,
            self.settings.lease_s,
        )

    @cached_property
    def book(self) -> SeriesBook:
        return self.schedule.book

    @cached_property
    def keeper(self) -> Keeper:
        return self.publisher.keeper

    @cached_property
    def store_reader(self) -> RangeReader:
        return self.transfer.store

    @cached_property
    def part_sender(self) -> PartSender:
        return PartSender(self.transfer.store, self.store_caller.limiter)

    @cached_property
    def transfer(self) -> TransferContext:
        return replace(
            super().transfer,
            may_commit=lambda: self.leader.may_commit(),
            announce=lambda before, now: self.leader.announce(before, now),
            record_intent=lambda unit, keys: self.leader.record_intent(unit, keys),
            remote=self.remote_copies,
        )

    @cached_property
    def remote_copies(self) -> RemoteCopies:
        return RemoteCopies(
            self.index,
            self.objects,
            self.store_caller,
            self.peers,
            lambda ino: self.locations.replicas(ino),
            lambda found, error: self.locations.failed(found, error),
            lambda: self.site,
        )

    @cached_property
    def verifier(self) -> Verifier:
        return Verifier(self.transfer, self.is_clean, lambda ino: bool(self.locations.live(ino)))

    @cached_property
    def commands(self) -> ClusterUploadCommands:
        return ClusterUploadCommands(
            self.vfs,
            self.cache,
            self.scrubber,
            self.parts,
            leader=self.leader,
            uploads=self.make_upload_commands(self.parts.why_waiting),
            durability=self.durability,
            is_clean=self.is_clean,
        )

    # uploads

    async def _catch_up(self) -> None:
        """Learns the names and the rules: outdated rules could delete objects. Raises EtcdError."""
        await self.metadata.catch_up()
        await self.rules.refresh(self.etcd)

    def on_rules_changed(self) -> None:
        if self.records.compares:
            self.records.begin()
            self.publisher.reconsider()

    async def persist(self, key: str) -> None:
        await self.commands.persist(key)

    def is_publisher(self) -> bool:
        return self.records.is_publisher

    def needs_names(self) -> bool:
        return self.leader.needs_names

    def is_clean(self, ino: int) -> bool:
        # only the publishing node knows changes that wait for their upload
        return not self.records.compares or super().is_clean(ino)

    def is_uploading(self) -> bool:
        return not self.records.is_publisher or not self.publisher.is_idle()

    async def until_durable(self, ino: int) -> None:
        await self.commands.until_durable(ino)

    def on_evicted(self, ino: int) -> None:
        # without an object store, a node stops being a holder before it evicts a file
        self.holders.resign(ino)

    def on_pressure(self, has_memory_pressure: bool) -> None:
        self.leader.has_memory_pressure = has_memory_pressure
        self.publisher.reconsider()

    # Objects that are missing from the store: the publishing node decides, because all nodes rely on its records.

    def is_elsewhere(self, ino: int, version: int) -> bool:
        return self.locations.is_elsewhere(ino, version)

    def renew(self, found: StoredObject) -> None:
        if self.records.is_publisher:
            super().renew(found)
        self._announce_or_report(found)

    def upload_again(self, found: StoredObject) -> None:
        if self.records.is_publisher:
            super().upload_again(found)
        self._announce_or_report(found)

    def _announce_or_report(self, found: StoredObject) -> None:
        if self.records.is_publisher:
            self.nursery.start_soon(self.leader.announce, found, self.objects.get(found.key))
        else:
            self.nursery.start_soon(self._report_missing, found)

    async def _report_missing(self, found: StoredObject) -> None:
        try:
            await report_missing(self.etcd, self.records.key_of(found), found)
            with self.index.transaction():
                self.records.replace([found], [])
        except EtcdError as error:
            log.warning(
                "cannot report to the cluster that object %s is missing: %s", found.key, error
            )

    def _on_missing(self, found: StoredObject) -> None:
        """Checks an object that another node has reported as missing. Runs on the publishing node."""
        self.nursery.start_soon(self._check_reported, found)

    async def _check_reported(self, found: StoredObject) -> None:
        if found.key not in (await self.object_check.check([found])).missing:
            await self.leader.announce(None, self.objects.get(found.key))

    async def restore(self, parent: int, name: bytes) -> None:
        key = self.paths.key(parent, name)
        if key is None:
            return

        def learn(records: Iterable[Kv]) -> None:
            # otherwise the publisher takes the files for new ones, which replace the objects
            with self.index.transaction():
                self.records.learn(records)

        old = {each.key: self.records.key_of(each) for each in self.objects.at_or_below(key)}
        store = self.transfer.store
        importer = Importer(self.etcd, store, self._next_inos, on_objects=learn, old_records=old)
        await importer.restore(key)

    # running

    async def start(self, nursery: trio.Nursery) -> None:
        await super().start(nursery)
        nursery.start_soon(self.object_check.run)
        nursery.start_soon(self.ownership.run)

    async def lead(self) -> None:
        await self.settle()
        self.nursery.start_soon(self.leader.follow)
        await self.leader.run()

    async def stop_uploads(self) -> None:
        with trio.move_on_after(RESIGN_TIMEOUT_S):  # a request to the store may take longer
            await self.leader.resign()
        if len(self.membership.members) <= 1:
            await self.ownership.release()
