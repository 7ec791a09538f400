"""Holds the versions that the keeper asks this node for, and reports which it has.

Invariants:
- A version stays until the keeper withdraws its order, also while etcd or the keeper is unreachable.
- A version that has lost its name is fetched here, and verified. The copier fetches those that have one, before other
  large files of the same writer.
"""

import itertools
import logging
import os
import time
from collections.abc import Collection

import trio

from fs.checkpoints.records import VersionId, pack
from fs.storage.base import StoreError, TransferDamaged
from fs.storage.checksums import hash_file
from fs.threads import Signal, in_slices, run_in_thread
from replicator.cluster.etcd import RETRY_S, EtcdError, Kv, Txn, follow
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.content_versions import arena_of
from replicator.cluster.names.model.records import Record
from replicator.cluster.transport.peer_client import PeerClient, PeerKey
from replicator.replicas.locations import ReplicaLocations
from replicator.replicas.replica_space import ReplicaSpace
from replicator.saves.cluster.held_names import record_names
from replicator.saves.cluster.keys import (
    HELD,
    HOLD,
    UPLOADS,
    Hold,
    HoldReport,
    arena_key,
    parse_arena_key,
    value_of,
)
from replicator.saves.local_site import OwnFiles

log = logging.getLogger("ckptfs.keeper")

POLL_S, IDLE_POLL_S = 0.03, 1.0
PAUSE_PER_MISSING_S = 100e-6  # each answer writes a whole page to etcd
FETCHES = 4
PRIORITY_BYTES = 256 << 10  # smaller files never wait for a target
MIN_PIECE_BYTES, MAX_PIECE_BYTES, PIECE_S = 256 << 10, 8 << 20, 0.5


class Holder:
    """Executes the keeper's orders for the arena of *own*. After *full_wait_s* without room, retired versions go."""

    def __init__(
        self,
        metadata: ClusterMetadata,
        own: OwnFiles,
        locations: ReplicaLocations,
        peers: PeerClient,
        space: ReplicaSpace,
        full_wait_s: float,
    ) -> None:
        self.progress = Signal()  # sent when other versions are missing
        self._etcd = metadata.etcd
        self._metadata = metadata
        self._own = own
        self._locations = locations
        self._peers = peers
        self._space = space
        self._full_wait_s = full_wait_s
        self._orders: dict[str, list[Hold]] = {}  # by series
        self._ordered: dict[str, frozenset[VersionId]] = {}  # the versions in these
        self._reports: dict[str, HoldReport] = {}
        self._missing: dict[VersionId, Hold] = {}
        self._awaited: set[int] = set()  # the arenas that have written the missing versions
        self._fetching: dict[VersionId, trio.CancelScope] = {}
        self._limiter = trio.CapacityLimiter(FETCHES)
        self._reservations = itertools.count(-1, -1)  # no inode has such a number
        self._has_orders = trio.Event()
        self._had_room_s = 0.0

    def delays(self, record: Record) -> bool:
        """Returns whether the copy of a file waits for a target of the same writer."""
        if record.size < PRIORITY_BYTES or (record.ino, record.version) in self._missing:
            return False
        return record.writer in self._awaited and not self._space.refuses_bytes

    def _series_of(self, version: VersionId) -> list[str]:
        """Returns the series for which this node holds a version."""
        if version not in self._own.held:
            return []
        return [name for name, ids in self._ordered.items() if name != UPLOADS and version in ids]

    def protects(self, version: VersionId) -> bool:
        """Returns whether this node holds a version as part of a safe checkpoint or a target."""
        return bool(self._series_of(version))

    async def is_held_by(self, version: VersionId, arenas: Collection[int]) -> bool:
        """Returns whether all *arenas* have reported to hold a version wherever this node does. Raises EtcdError.

        If not, this node repeats its own report. That makes the keeper review its orders.
        """
        for series in self._series_of(version):
            txn = Txn()
            for arena in arenas:
                txn.get(arena_key(HELD, arena, series))
            found = (await self._etcd.txn(txn)).found
            reports = (value_of(HoldReport, kvs[0]) if kvs else None for kvs in found)
            if not all(report is not None and version in report.held for report in reports):
                self._reports.pop(series, None)
                self._has_orders.set()
                return False
        return True

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                follow, self._etcd, arena_key(HOLD, self._own.arena), self._on_orders
            )
            await self._has_orders.wait()
            changes = -1
            while True:
                if self._has_orders.is_set() or self._missing or changes != self._own.held.changes:
                    self._has_orders, changes = trio.Event(), self._own.held.changes
                    try:
                        orders = dict(self._orders)
                        await self._execute(orders, nursery)
                        await self._report(orders)
                        if (pause_s := PAUSE_PER_MISSING_S * len(self._missing)) > POLL_S:
                            await trio.sleep(pause_s)
                    except (EtcdError, OSError) as error:
                        log.debug("cannot hold checkpoints, will retry: %s", error)
                        changes = -1
                        await trio.sleep(RETRY_S)
                self._make_room()
                with trio.move_on_after(POLL_S if self._missing else IDLE_POLL_S):
                    await self._has_orders.wait()

    async def _on_orders(self, kvs: list[Kv], snapshot_revision: int) -> None:
        changed = {
            parse_arena_key(kv.key)[1]: value_of(list[Hold], kv) or []
            async for kv in in_slices(kvs)
        }
        record_names(self._own.index, itertools.chain(*changed.values()))
        if snapshot_revision:
            self._orders, self._ordered = {}, {}
        for series, holds in changed.items():
            self._reports.pop(series, None)
            self._orders[series], self._ordered[series] = (
                holds,
                frozenset(hold.id for hold in holds),
            )
            if not holds:
                del self._orders[series], self._ordered[series]
        self._has_orders.set()

    async def _execute(self, orders: dict[str, list[Hold]], nursery: trio.Nursery) -> None:
        held = self._own.held
        holds = (hold for holds in orders.values() for hold in holds)
        wanted = {hold.id: hold for hold in sorted(holds, key=lambda hold: len(hold.sources))}
        async for hold in in_slices([each for each in wanted.values() if each.id not in held]):
            if hold.twin is not None:
                held.hold_as(hold.id, hold.twin)
            self._own.hold(hold.id)
        missing = {
            key: hold
            for key, hold in wanted.items()
            if key not in held and key not in held.given_up
        }
        if self._missing.keys() != missing.keys():
            self.progress.send()
        self._missing, self._awaited = missing, {arena_of(version) for _, version in missing}
        for version in self._fetching.keys() - missing.keys():
            self._fetching.pop(version).cancel()
        async for version in in_slices(missing):
            if version not in self._fetching and not self._is_being_copied(version):
                self._fetching[version] = trio.CancelScope()
                nursery.start_soon(self._fetch, version, self._fetching[version])
        await held.keep_only(wanted.keys())

    def _is_being_copied(self, version: VersionId) -> bool:
        attr = self._own.index.attr_by_number(version[0])
        record = self._metadata.cache.published(version[0])
        if attr is None or record is None or not attr.nlink:
            return False
        return record.version == version[1] and self._own.arena in record.holders

    async def _report(self, orders: dict[str, list[Hold]]) -> None:
        """Answers orders that were executed. A newer one would lack versions that this node has."""
        async for series, holds in in_slices(orders.items()):
            wanted = frozenset(hold.id for hold in holds)
            held = frozenset(version for version in wanted if version in self._own.held)
            report = HoldReport(held, wanted - held)
            if report != self._reports.get(series):
                order, answer = (arena_key(kind, self._own.arena, series) for kind in (HOLD, HELD))
                await self._etcd.txn(Txn().require_present(order).put(answer, pack(report)))
                if self._orders.get(series) is holds:
                    self._reports[series] = report

    def _make_room(self) -> None:
        """Frees retired versions that have kept out new replicas for too long: no newer checkpoint could be safe."""
        now_s = trio.current_time()
        if not self._space.refuses_bytes or not (
            self._own.held.retired_bytes() or self._own.held.retired_disk_bytes()
        ):
            self._had_room_s = now_s
        elif now_s - self._had_room_s > self._full_wait_s:
            self._own.open_files.pins.give_up()

    # versions without a name

    async def _fetch(self, version: VersionId, scope: trio.CancelScope) -> None:
        with scope:
            await trio.sleep(POLL_S)  # the copier may be about to hear of the file
            while version not in self._own.held and (hold := self._missing.get(version)):
                nodes = self._locations.arenas()
                sources = [
                    nodes[each]
                    for each in hold.sources
                    if each in nodes and each != self._own.arena
                ]
                for node in () if self._is_being_copied(version) else sources:
                    try:
                        async with self._limiter:
                            await self._fetch_from(PeerKey(node, *version), hold)
                        break
                    except (StoreError, OSError, EOFError) as error:
                        log.debug("cannot copy a deleted checkpoint from node %s: %s", node, error)
                await trio.sleep(RETRY_S)

    async def _fetch_from(self, source: PeerKey, hold: Hold) -> None:
        digests = await run_in_thread(self._peers.describe, source, abandon_on_cancel=True)
        reservation, arena = next(self._reservations), self._own.open_files.arena
        if not await self._space.reserve(reservation, hold.size):
            return
        try:
            async with arena.new_contents(hold.size) as new:
                is_in_ram = arena.places.file_of(new) is None
                with os.fdopen(arena.places.open(new, os.O_RDWR), "wb") as file:
                    piece_bytes = MIN_PIECE_BYTES
                    while left_bytes := hold.size - file.tell():
                        arena.replicas[reservation] = left_bytes if is_in_ram else 0
                        began_s = time.monotonic()
                        piece = memoryview(bytearray(min(piece_bytes, left_bytes)))
                        request = source.text(), file.tell(), piece, None
                        await run_in_thread(self._peers.read_into, *request, abandon_on_cancel=True)
                        await run_in_thread(file.write, piece)
                        if time.monotonic() - began_s < PIECE_S:
                            piece_bytes = min(2 * piece_bytes, MAX_PIECE_BYTES)
                    await run_in_thread(file.flush)
                    if (await run_in_thread(hash_file, file.fileno(), hold.size))[0] != digests:
                        raise TransferDamaged("its checksums differ")
                await arena.places.sync(new)
                self._own.held.add(hold.id, new)
        finally:
            self._space.release(reservation)
