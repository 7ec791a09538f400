"""The RAM of a cluster, as the keeper on its elected node sees it (replicator.saves.site.Site).

Invariants:
- A version that has a name is held by the nodes that store its file. Any other gets holders by the same placement.
- Only the elected node writes records, and only with the lease under which it has read them.
- Nodes of a release without held versions get no orders.
"""

import contextlib
import copy
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from functools import partial

import trio

from fs.checkpoints.records import (
    NO_TIME,
    Ending,
    OpenWriter,
    SavedFile,
    SeriesRecord,
    UnreadableRecord,
    VersionId,
    series_id,
    unpack,
)
from fs.checkpoints.saves import PATIENCE_NS
from fs.storage.base import StoreError
from fs.threads import Signal, for_each, in_slices, run_in_thread
from fs.writers.journal import RECENT_DEATH_NS
from replicator.cluster.etcd import RETRY_S, EtcdError, Kv, Txn, Unavailable, below, follow
from replicator.cluster.membership import Membership
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.content_versions import arena_of, closed_ns
from replicator.cluster.names.model.records import Record
from replicator.cluster.names.model.version_origins import Origin
from replicator.cluster.schema import node_key
from replicator.cluster.transport.messages import ReachesEtcd
from replicator.cluster.transport.peer_client import PeerClient, PeerKey
from replicator.replicas.locations import ReplicaCounts, ReplicaLocations
from replicator.replicas.placement import ReplicaSet, relevant_fields
from replicator.saves.book import SeriesBook
from replicator.saves.cluster import keys
from replicator.saves.cluster.dead_nodes import DeadNode, note_departures
from replicator.saves.cluster.held_names import with_names
from replicator.saves.cluster.keys import ENDED, MEMBERS, WRITING, Hold, value_of
from replicator.saves.cluster.large_records import LargeRecords
from replicator.saves.cluster.losses import PROBES_AT_ONCE, KnownMembers, Losses
from replicator.saves.cluster.orders import HoldOrders
from replicator.saves.cluster.vacancies import Vacancies
from replicator.saves.cluster.writer_records import WriterRecords
from replicator.saves.local_site import OwnFiles
from replicator.saves.site import Comeback, OnEnding, Recover


class ClusterSite:
    """The nodes of *membership*. *is_elected*: whether this node is the keeper."""

    has_replicas = True

    def __init__(
        self,
        book: SeriesBook,
        metadata: ClusterMetadata,
        membership: Membership,
        locations: ReplicaLocations,
        peers: PeerClient,
        own: OwnFiles,
        losses: Losses,
        counts: ReplicaCounts,
        is_elected: Callable[[], bool],
    ) -> None:
        self.losses = losses
        self.find_silent = losses.find_silent
        self._book = book
        self._etcd = metadata.etcd
        self._metadata = metadata
        self._membership = membership
        self._locations = locations
        self._peers = peers
        self._own = own
        self._counts = counts
        self._is_elected = is_elected
        self._lease = 0
        self._records = LargeRecords(self._etcd, self._commit)
        self._orders = HoldOrders(self._etcd, self._commit)
        self._journals = WriterRecords(self._etcd, book.writers)
        self._marks: dict[int, list[OpenWriter]] = {}
        self._endings: dict[int, list[Ending]] = {}
        self._on_ending: OnEnding = lambda ending: None
        self._reading: list[str] = []  # the nodes that threads are reading from
        self._uploading: Counter[VersionId] = Counter()
        self._uploads_changed = Signal()
        self._relevant: object = None
        self._live: dict[int, str] = {}
        self._staying: set[int] = set()
        self._lost_ns: dict[int, int] = {}  # by arena
        self._joined_ns: dict[int, int] = {}  # by live arena; 0: before this keeper
        self._replica_set = ReplicaSet({})

    # records

    async def _commit(self, txn: Txn) -> None:
        txn.require_lease(node_key(self._metadata.me.name), self._lease)
        if not self._is_elected() or not (await self._etcd.txn(txn)).succeeded:
            raise Unavailable("another node keeps the checkpoints now")

    async def load(self) -> dict[str, bytes]:
        self._lease = self._membership.lease
        await self._membership.read()
        self._joined_ns = dict.fromkeys(self._membership.arenas, 0)
        self._place_on_members()
        records, self.losses.known = await self._records.load(), {}
        with contextlib.suppress(KeyError, UnreadableRecord):  # the live members are added again
            self.losses.known = unpack(KnownMembers, records.pop(MEMBERS))
        self._orders, self._endings = HoldOrders(self._etcd, self._commit), {}
        for series in set(await self._orders.load()) - records.keys():
            await self._orders.order(series, {})
        await self._on_marks(*await self._etcd.get_range(*below(WRITING)))
        await self._journals.load()
        return records

    async def save(self, record_id: str, data: bytes | None) -> None:
        await self._records.save(record_id, data)

    # events

    async def run(self, recover: Recover, on_ending: OnEnding) -> None:
        self._on_ending = on_ending
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._journals.run)
            nursery.start_soon(follow, self._etcd, ENDED, self._on_endings)
            nursery.start_soon(follow, self._etcd, WRITING, self._on_marks)
            nursery.start_soon(self._orders.run, self._on_answers)
            nursery.start_soon(self._hold_uploads)
            await self.losses.run(partial(self._on_loss, recover), partial(self.save, MEMBERS))

    def members_changed(self) -> None:
        if self._book.is_open:
            self._place_on_members()
            for series in self._book.series.values():
                if any(each.loss.arena in self._live for each in series.record.absences):
                    series.wake()

    def _place_on_members(self) -> None:
        members = self._membership.members
        self._live, now_ns = self._membership.arenas, self._metadata.now_ns()
        self._joined_ns = {arena: self._joined_ns.get(arena, now_ns) for arena in self._live}
        if self._relevant != (relevant := relevant_fields(members)):
            self._relevant, self._replica_set = relevant, ReplicaSet(members)
            self._staying = {each.arena for each in members.values() if not each.leaving}
            for series in self._book.series.values():
                series.wake()

    async def _on_marks(self, kvs: list[Kv], snapshot_revision: int) -> None:
        marks: dict[int, list[OpenWriter]] = {
            arena: [] for arena in self._marks if snapshot_revision
        }
        for kv in kvs:
            marks[keys.parse_arena_key(kv.key)[0]] = value_of(list[OpenWriter], kv) or []
        self._note_marks(marks)

    async def forget_closed(self) -> None:
        if before := dict(self._marks):
            kvs, _ = await self._etcd.get_range(*below(WRITING))
            now = {keys.parse_arena_key(kv.key)[0]: value_of(list[OpenWriter], kv) for kv in kvs}
            # what the watch has brought meanwhile may be newer
            same = [arena for arena, old in before.items() if self._marks.get(arena) is old]
            self._note_marks({arena: now.get(arena) or [] for arena in same})

    def _note_marks(self, marks: dict[int, list[OpenWriter]]) -> None:
        for arena, writers in marks.items():
            for writer in {*self._marks.pop(arena, ())} ^ {*writers}:
                self._book.note_writer(writer.key)
            if writers:
                self._marks[arena] = writers

    async def _on_endings(self, kvs: list[Kv], snapshot_revision: int) -> None:
        since_ns = self._metadata.now_ns() - RECENT_DEATH_NS if snapshot_revision else 0
        found = {keys.parse_arena_key(kv.key)[0]: value_of(list[Ending], kv) or [] for kv in kvs}
        news = [
            each
            for arena, endings in found.items()
            for each in endings
            if each.at_ns > since_ns and each not in self._endings.get(arena, ())
        ]
        if any(each.has_died or each.writer for each in news):
            await self._catch_up()  # with the files that these processes have closed
        self._endings = {arena: each for arena, each in (self._endings | found).items() if each}
        for ending in news:
            self._on_ending(ending)

    async def catch_up_writers(self) -> None:
        await self._journals.catch_up()

    async def _catch_up(self) -> None:
        await self._journals.catch_up()
        await self._metadata.catch_up()

    def _on_answers(self, ids: set[str]) -> None:
        for name, series in self._book.series.items():
            if series_id(name) in ids:
                series.wake()

    async def _on_loss(self, recover: Recover, dead: set[int], cause: str) -> None:
        await self._catch_up()
        losses = [await self._read_loss(arena) for arena in sorted(dead)]
        for arena in dead:
            self._marks.pop(arena, None)
        departed = list(map(self._departure, losses))
        self._lost_ns |= {node.arena: node.at_ns for node in departed if not node.has_left}
        await recover(losses, cause)
        for arena in dead:
            txn = Txn().delete(keys.arena_key(WRITING, arena))
            await self._commit(txn.delete(keys.arena_key(ENDED, arena)))
        names = {arena: self.losses.known[arena][0] for arena in dead}
        with contextlib.suppress(EtcdError):  # a hint is no reason to repeat the recovery
            await Vacancies(self._etcd).announce(names, list(self._book.series.values()))
            await note_departures(self._etcd, departed, self._metadata.now_ns())
            ranks = filter(None, (series.silent_rank for series in self._book.series.values()))
            needed = self.losses.known.keys() | {rank.process.id[0] for rank in ranks}
            await self._journals.remove_old(needed, self._metadata.now_ns())

    def _departure(self, loss: Ending) -> DeadNode:
        has_left = any(ending.inos is None for ending in self._endings.get(loss.arena, ()))
        return DeadNode(*self.losses.known[loss.arena], loss.arena, loss.at_ns, has_left)

    async def _read_loss(self, arena: int) -> Ending:
        """Reads the last words of a lost arena, because the watches may be late."""
        await self._read_endings(arena)
        return Ending(arena, self._metadata.now_ns(), has_died=True)

    async def _read_endings(self, arena: int) -> None:
        await self._on_endings(*await self._etcd.get_range(*below(keys.arena_key(ENDED, arena))))

    # writers

    def writers(self) -> Iterable[OpenWriter]:
        known = self.losses.known.keys() | self._live.keys()
        marks = (writer for arena in self._marks.keys() & known for writer in self._marks[arena])
        return list(dict.fromkeys((*marks, *self._rewriting())))

    def _rewriting(self) -> list[OpenWriter]:
        """Returns the writers of this node whose truncations its index shows, perhaps before their marks."""
        own, paths = self._own, set[str]()
        for attr in filter(None, map(own.index.attr, own.open_files.writing_inodes())):
            record = self._metadata.cache.published(own.index.node_ids.ino(attr.ino))
            if record is not None and record.version < attr.version:
                paths.update(own.paths.keys(attr.ino))
        return [writer for writer in own.writers() if writer.key in paths] if paths else []

    def endings(self, arena: int) -> list[Ending]:
        if arena not in self.losses.known and arena not in self._live:
            return [Ending(arena, NO_TIME, has_died=False)]
        return self._endings.get(arena, [])

    async def find_cut_off(self, arenas: Collection[int]) -> set[int]:
        cut_off = await self.find_silent(arenas)

        async def ask(arena: int) -> None:
            cut_off.add(arena)
            with contextlib.suppress(KeyError, StoreError):  # it has lost its lease, or its link
                question = partial(self._peers.ask, self._live[arena], ReachesEtcd(), bool)
                if await run_in_thread(question, abandon_on_cancel=True):
                    cut_off.discard(arena)

        await for_each(sorted({*arenas} - cut_off - {self._own.arena}), ask, PROBES_AT_ONCE)
        return cut_off

    def away_ns(self, arena: int) -> int:
        return self._joined_ns.get(arena, self._metadata.now_ns())

    def writer_of(self, file: SavedFile) -> int:
        return arena_of(file.version)

    def is_edited(self, file: SavedFile) -> bool:
        record = self._record(file.id)
        return record is not None and Origin.EDITED in record.origin

    def closed_ns(self, file: SavedFile) -> int:
        return closed_ns(file.version)

    def suspect(self, arenas: Collection[int]) -> None:
        awaited = (arena for arena, name in self._live.items() if name in self._reading)
        self.losses.probes.suspect({*arenas, *awaited})

    async def find_returned(self, arenas: Collection[int]) -> dict[int, Comeback]:
        wanted = self._live.keys() & arenas  # some may have died since
        members = (each for each in self._membership.members.values() if each.arena in wanted)
        returned = {each.arena: Comeback(each.mounted_ns, each.settled_ns) for each in members}
        for arena in returned:
            await self._read_endings(arena)
        if returned:
            await self._catch_up()
        return returned

    # copies

    def _record(self, version: VersionId) -> Record | None:
        """Returns the record of a file if it has a name, and this version."""
        cache = self._metadata.cache
        record = cache.published(version[0]) if cache.places(version[0]) else None
        return record if record is not None and record.version == version[1] else None

    def _named_copies(self, version: VersionId) -> set[int]:
        record = self._record(version)
        return set() if record is None else self._locations.copies(record) & self._live.keys()

    def _holding(self, version: VersionId) -> set[int]:
        return self._orders.holding(version) & self._live.keys()

    def _sources(self, version: VersionId) -> list[int]:
        """Returns the live arenas that have a version, or that were asked to hold it in time and have not answered."""
        asked = self._orders.asked(version) & {arena_of(version[1])} & self._live.keys()
        likely = (self._named_copies(version) | asked) - self._orders.lacking(version)
        return list(dict.fromkeys((*sorted(self._holding(version)), *sorted(likely))))

    def copies_of(self, version: VersionId) -> list[PeerKey]:
        """Returns the copies of a version on other nodes."""
        others = (arena for arena in self._sources(version) if arena != self._own.arena)
        found = [PeerKey(self._live[arena], *version) for arena in others]
        return found or self._locations.older_log_copies(*version)

    async def look_up(self, files: Collection[SavedFile]) -> None:
        await self._locations.refresh(file.ino for file in files if self._may_have_more(file.id))

    def _may_have_more(self, version: VersionId) -> bool:
        """Returns whether no copy of a version is known, or a live holder may have made one since."""
        record, known = self._record(version), self._named_copies(version)
        return record is None or not known or bool((self._live.keys() & record.holders) - known)

    def reader(self, file: SavedFile) -> Callable[[int, int], bytes] | None:
        record = self._record(file.id)
        stores = {*(record.holders if record else ())} & self._live.keys() - {self._own.arena}
        sources = [
            *self.copies_of(file.id),
            *(PeerKey(self._live[each], *file.id) for each in stores),
        ]

        def read(offset: int, length: int) -> bytes:
            buffer = bytearray(max(0, min(length, file.size - offset)))
            for source in dict.fromkeys(sources):
                self._reading.append(source.node)
                try:
                    if buffer:
                        self._peers.read_into(source.text(), offset, memoryview(buffer), None)
                    return bytes(buffer)
                except StoreError:
                    continue
                finally:
                    self._reading.remove(source.node)
            raise StoreError(f"no node sends {file.key}")

        return self._own.reader(file.id) or (read if sources else None)

    def has_copy(self, file: SavedFile) -> bool:
        return bool(self._holding(file.id) or self._sources(file.id))

    def is_readable(self, file: SavedFile) -> bool:
        return bool(self._named_copies(file.id))

    def has_all_copies(self, file: SavedFile) -> bool:
        return len(self._named_copies(file.id)) > max(1, self._counts.replicas_of_path(file.key))

    def is_held(self, file: SavedFile) -> bool:
        return bool(self._holding(file.id))

    def is_held_by_absent(self, files: Collection[SavedFile]) -> bool:
        absent = self._absent() if len(self._staying) < 2 else set()
        return bool(absent) and any(self._orders.holding(file.id) & absent for file in files)

    def _absent(self) -> set[int]:
        """Returns the arenas without a lease that keep their orders, because they may come back."""
        since_ns = self._metadata.now_ns() - PATIENCE_NS
        self._lost_ns = {one: at_ns for one, at_ns in self._lost_ns.items() if at_ns > since_ns}
        lost = self._lost_ns.keys() - self._live.keys() if len(self._staying) < 2 else set()
        return self.losses.without_lease() | lost

    def is_replicated(self, file: SavedFile) -> bool:
        wanted = max(1, min(1 + self._counts.replicas_of_path(file.key), len(self._staying)))
        return len(self._holding(file.id) & self._staying) >= wanted

    def without(self, arenas: Collection[int]) -> ClusterSite:
        view = copy.copy(self)
        view._live = {arena: name for arena, name in self._live.items() if arena not in arenas}
        return view

    def is_short_of_memory(self) -> bool:
        return any(each.refuses_bytes for each in self._membership.members.values())

    async def hold(self, record: SeriesRecord, files: Collection[SavedFile]) -> None:
        wanted: defaultdict[int, list[Hold]] = defaultdict(list)
        absent = self._absent()
        async for file in in_slices(sorted(files, key=lambda file: file.id)):
            arenas = self._holders_of(file)
            for arena in (arenas & self._live.keys()) | (self._orders.holding(file.id) & absent):
                wanted[arena].append(Hold(file.id, file.size, tuple(sorted(arenas))))
        async for file, ino in in_slices(record.restoration.restored if record.restoration else ()):
            for arena in self._holders_of(file) & wanted.keys() if file.has_bytes else ():
                wanted[arena].append(Hold((ino, file.version), file.size, twin=file.id))
        names = {file.id: file.key async for file in in_slices(files)}
        async for arena in in_slices(list(wanted)):
            wanted[arena] = with_names(wanted[arena], names)
        await self._orders.order(series_id(record.name), wanted)

    def _holders_of(self, file: SavedFile) -> set[int]:
        """Returns the arenas that are to hold a version."""
        record, sources = self._record(file.id), self._sources(file.id)
        arenas = {*sources, *(record.holders if record else ())} & self._live.keys()
        copies = self._counts.replicas_of_path(file.key)
        if len(arenas & self._staying) <= copies:
            owner = self._live.get(self.writer_of(file), "")
            having = [self._live[arena] for arena in arenas]
            placement = self._replica_set.of(owner, having, copies, file.size)
            names = () if placement is None else placement.holders
            members = self._membership.members  # the owner may have left during this review
            arenas |= {members[name].arena for name in names if name in members}
        return arenas

    @contextlib.asynccontextmanager
    async def uploading(self, versions: list[VersionId]) -> AsyncIterator[None]:
        """Holds each version on one node until the block ends, whether or not it belongs to a series."""
        self._uploading += Counter(versions)
        self._uploads_changed.send()
        try:
            yield
        finally:
            self._uploading -= Counter(versions)
            self._uploads_changed.send()

    async def _hold_uploads(self) -> None:
        while True:
            changed = self._uploads_changed.next
            wanted: defaultdict[int, list[Hold]] = defaultdict(list)
            for version in self._uploading:
                for arena in self._live.keys() & self._sources(version)[:1]:
                    wanted[arena].append(Hold(version, 0))
            try:
                await self._orders.order(keys.UPLOADS, wanted)
                await changed.wait()
            except EtcdError:
                await trio.sleep(RETRY_S)

    async def create(self, parent: int, name: bytes, file: SavedFile) -> None:
        metadata, holders = self._metadata, tuple(sorted(self._holding(file.id)))
        now_ns, place = metadata.now_ns(), (metadata.inodes.ino(parent), name)
        record = Record(
            file.ino, file.mode, file.uid, file.gid, ctime_ns=now_ns, mtime_ns=file.mtime_ns,
            version=file.version, size=file.size, writer=holders[0] if holders else 0, holders=holders,
        )  # fmt: skip
        await metadata.catalog.change(
            lambda view: metadata.namespace.publish(view, place, record, now_ns)
        )
