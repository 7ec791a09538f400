"""Replaces a version that was lost with its node by the newest contents that are left (replicas.fallback.plan).

Invariants:
- A node that has a previous copy acts by itself (replicator.replicas.fallback.upkeep). A node that opens a lost file
  waits a moment for that, and then acts too. Without any copy, the writer of a log continues with an empty one.
- The keeper goes first, except for logs.
- A transaction requires that its lost versions are still current, so there is one winner. A database needs one.
  A large save needs several, which begin when all its contents are here; its other files stay lost meanwhile.
- A lost version that returns is published again, unless another node has written the file or opened it for writing.
"""

import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection
from functools import partial

import trio

from fs.checkpoints.aside import is_aside
from fs.metadata.paths import ObjectKeys
from fs.metadata.sidecars import sidecars_of
from fs.policy.grouping import Grouping
from fs.storage.base import StoreError
from fs.storage.object_metadata import key_part
from fs.threads import in_slices
from fs.types import Attr, InodeNumber
from replicator.cluster.etcd import EtcdError, Unavailable
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.content_versions import arena_of
from replicator.cluster.names.model.records import (
    FALLBACK_MARK,
    Place,
    Record,
    View,
    fallback_mark,
    name_key,
    names_head,
    place_of,
    replace,
)
from replicator.cluster.names.model.version_origins import pack_origin
from replicator.cluster.names.old_versions.previous_copies import PreviousCopy, goes_on
from replicator.cluster.names.writing.inode_writer import HolderChooser
from replicator.cluster.transport.peer_client import PeerKey
from replicator.replicas.fallback.copying import LogCopier
from replicator.replicas.fallback.mates import find_mates, read_writers
from replicator.replicas.fallback.offers import Offers
from replicator.replicas.fallback.plan import (
    Contents,
    File,
    Offer,
    Unit,
    find_units,
    plan_synced,
    plan_unit,
)
from replicator.replicas.locations import FILES_PER_READ, ReplicaLocations

log = logging.getLogger("ckptfs.logs")

OPEN_POLL_S = 0.2
FILES_PER_TXN = (
    5  # a database with all sidecars; each file also writes to the inboxes of its holders
)
FORMER_HOLDERS_S = 3.0  # an open waits this long for nodes that the record no longer names


class LostFiles:
    """Falls back to older versions of lost files.

    *is_recovered* returns whether the keeper has nothing left to do in a directory (its key).
    *timeout_s*: how long an open waits for a node to be declared dead. It begins anew while *is_held_up*.
    """

    def __init__(
        self,
        metadata: ClusterMetadata,
        locations: ReplicaLocations,
        copier: LogCopier,
        offers: Offers,
        holders: HolderChooser,
        grouping: Grouping,
        is_recovered: Callable[[str], Awaitable[bool]],
        *,
        timeout_s: float,
        is_held_up: Callable[[], bool],
    ) -> None:
        self._is_held_up = is_held_up
        self._metadata = metadata
        self._catalog = metadata.catalog
        self._cache = metadata.cache
        self._inodes = metadata.inodes
        self._index = metadata.index
        self._me = metadata.me
        self._previous = metadata.inodes.previous_logs
        self._locations = locations
        self._copier = copier
        self._offers = offers
        self._holders = holders
        self._grouping = grouping
        self._is_recovered = is_recovered
        self._timeout_s = timeout_s

    def _file(self, prefix: str, name: bytes, record: Record) -> File:
        key = prefix + key_part(name)
        return File(key, record, is_numbered=self._grouping.place(key)[1] is not None)

    def _known_file(self, number: InodeNumber) -> File | None:
        place = next(iter(self._cache.places(number)), None)
        if place is None or (record := self._cache.name(place)) is None or not record.is_file:
            return None
        return self._file(self._prefix(place[0]) or "", place[1], record)

    def _prefix(self, directory: InodeNumber) -> str | None:
        return ObjectKeys(self._index).prefix(self._inodes.node(directory))

    def _may_fall_back(self, file: File) -> bool:
        if file.is_log:
            return True
        is_allowed = self._grouping.policy.rule_for(file.key).rule.on_loss != "fail"
        own = self._previous.offered(file.record.ino)
        may_be_synced = goes_on(file.record) or (own is not None and own.is_synced)
        return (file.may_fall_back or may_be_synced) and is_allowed and not is_aside(file.key)

    # opens

    async def before_open(self, attr: Attr, *, writes: bool) -> bool:
        """Waits for a limited time until a file can be read. Returns whether it was replaced. Raises FsError."""
        number = self._inodes.ino(attr.ino)
        places = self._cache.places(number) if writes or not attr.cached else []
        record = self._cache.name(places[0]) if places else None
        if record is None:
            return False
        if not attr.cached:
            file = self._file(self._prefix(places[0][0]) or "", places[0][1], record)
            if self._may_fall_back(file) and await self._wait(number, writes=writes):
                now = self._index.attr_by_number(number)
                return now is None or not now.nlink or now.version != attr.version
        may_return = record.is_fallback and record.target != FALLBACK_MARK
        if writes and may_return and record.version == attr.version:
            await self._adopt(places[0])
        return False

    async def _wait(self, number: InodeNumber, *, writes: bool) -> bool:
        """Waits until a file has a copy that answers, or cannot get one. Returns whether it had none."""
        deadline_s, lost_s, has_waited = trio.current_time() + self._timeout_s, None, False
        while trio.current_time() < deadline_s:
            record = self._cache.published(number)
            if record is None or await self._is_readable(record):
                break
            has_waited = True
            if self._is_held_up():
                deadline_s = trio.current_time() + self._timeout_s
            try:
                if await self.find_lost([record]):
                    lost_s = lost_s or trio.current_time()
                    is_my_turn = self._is_my_turn(record, lost_s)
                    if is_my_turn and await self.fall_back([number], may_be_empty=writes):
                        await self._catalog.read_inode(number)
                        break
                await trio.sleep(OPEN_POLL_S)
                await self._catalog.read_inode(number)
            except (EtcdError, StoreError) as error:
                log.info("cannot restore inode %d, will retry: %s", number, error)
                await trio.sleep(OPEN_POLL_S)
        return has_waited

    async def _is_readable(self, record: Record) -> bool:
        ino, locations = self._inodes.node(record.ino), self._locations
        attr = self._index.attr(ino)
        if attr is None or attr.cached or not attr.size or not attr.nlink:
            return True
        if locations.is_uploaded(ino, record.version):
            return True
        for replica in locations.replicas(ino):
            key = PeerKey.parse(replica.key)
            with contextlib.suppress(StoreError):
                if await self._offers.has(key):
                    return True
            is_alive = key.node in locations.live_copies(record) and locations.is_good(replica)
            if is_alive and not record.is_log:
                return True  # that node is writing the next version, which is no loss
        await locations.look_up([ino])
        return locations.is_uploaded(ino, record.version)

    def _is_my_turn(self, record: Record, lost_s: float) -> bool:
        """Returns whether this node need not wait for another one with a previous copy."""
        if self._previous.get(record.ino) is not None and self._me.arena in record.holders:
            return True
        has_no_predecessor = not (record.origin or record.is_log)
        return has_no_predecessor or trio.current_time() >= lost_s + FORMER_HOLDERS_S

    async def _adopt(self, place: Place) -> None:
        """Keeps the lost versions of a file and its sidecars from returning: a writer builds on the older ones."""
        namespace, now_ns = self._metadata.namespace, self._metadata.now_ns()
        places = [place, *((place[0], name) for name in sidecars_of(place[1]))]

        def decide(view: View) -> None:
            view.need(*map(name_key, places))
            for at in places:
                if (record := view.name(at)) is not None and record.is_fallback:
                    names = namespace.names(view, at, record)
                    namespace.write(
                        view, replace(record, target=FALLBACK_MARK), names, names, now_ns
                    )

        await self._catalog.change(decide)

    # falling back

    async def find_lost(self, records: list[Record]) -> list[Record]:
        """Returns the versions of which etcd confirms that neither a live node nor the store has them.

        Raises EtcdError.
        """
        locations, node = self._locations, self._inodes.node

        def has_no_copy(record: Record) -> bool:
            if not record.size or locations.live_copies(record):
                return False
            return not locations.is_uploaded(node(record.ino), record.version)

        doubted = list(filter(has_no_copy, records))
        for start in range(0, len(doubted), FILES_PER_READ):
            part = doubted[start : start + FILES_PER_READ]
            if not await locations.look_up([node(record.ino) for record in part]):
                raise Unavailable("the copies of a file are unknown")
        return list(filter(has_no_copy, doubted))

    async def fall_back(self, lost: Collection[InodeNumber], *, may_be_empty: bool = False) -> bool:
        """Gives lost files older contents where that is safe. Returns False if some must wait for the keeper.

        *may_be_empty*: a log continues even without any. Raises EtcdError, FsError, StoreError.
        """
        directories = set()
        for number in lost:
            await self._catalog.read_path(number)
            if (file := self._known_file(number)) is None:
                continue
            if file.is_log:
                await self._replace(Unit([file]), may_be_empty=may_be_empty)
            elif self._may_fall_back(file):
                directories.add(self._cache.places(number)[0][0])
        return all([await self._fall_back_in(directory, {*lost}) for directory in directories])

    async def _fall_back_in(self, directory: InodeNumber, lost: set[InodeNumber]) -> bool:
        if not await self._is_recovered(self._prefix(directory) or ""):
            return False
        await self._catalog.open_directory(self._inodes.node(directory))
        if (prefix := self._prefix(directory)) is None or self._catalog.is_offline:
            return prefix is None
        files = []
        async for place in in_slices(map(place_of, self._cache.keys(names_head(directory)))):
            if (record := self._cache.name(place)) is not None and record.is_file:
                files.append(self._file(prefix, place[1], record))
        if any(file.record.ino in lost and file.may_be_of_a_save for file in files):
            files = await self._with_writers(files, lost)
        for unit in find_units(files):
            if any(file.record.ino in lost for file in unit.files):
                await self._replace(unit)
        return True

    async def _with_writers(self, files: list[File], lost: set[InodeNumber]) -> list[File]:
        """Adds the recorded writes to the files of a directory, and the mates of the lost ones."""
        saved = [file.record for file in files if file.may_be_of_a_save]
        writers = await read_writers(self._metadata.etcd, saved, self._locations.arenas())
        mates = await find_mates(writers, [record for record in saved if record.ino in lost])
        for number in mates - {file.record.ino for file in files}:
            await self._catalog.read_path(number)
            if (mate := self._known_file(number)) is not None and not is_aside(mate.key):
                files.append(mate)
        return [file._replace(write=writers.last_write(file.record.ino)) for file in files]

    async def _replace(self, unit: Unit, *, may_be_empty: bool = False) -> None:
        files = {file.record.ino: file for file in unit.files}
        records = await self.find_lost([file.record for file in files.values()])
        lost = [files[record.ino] for record in records]
        if not (allowed := list(filter(self._may_fall_back, lost))):
            return
        async with contextlib.AsyncExitStack() as locks:
            for number in sorted(files if unit.is_database else (each.ino for each in records)):
                await locks.enter_async_context(self._copier.lock(number))
            current = filter(None, (self._cache.published(record.ino) for record in records))
            if [each.version for each in current] != [each.version for each in records]:
                raise StoreError("another task was first")
            offers: Contents = {
                file.record.ino: await self._offers.newest(file) for file in allowed
            }
            is_whole = allowed == lost and all(
                file.may_fall_back or plan_synced([file], offers) for file in lost
            )
            plan = offers if may_be_empty else plan_unit(unit, offers) if is_whole else {}
            if not plan and not unit.is_database:
                plan = plan_synced(lost, offers)
            changes = [
                (files[ino].record, await self._prepare(files[ino].record, offer))
                for ino, offer in plan.items()
            ]
            # one of several nodes would bring back only a part of the unit
            may_return = len({arena_of(record.version) for record, _ in changes}) == 1
            for start in range(0, len(changes), FILES_PER_TXN):
                await self._publish(changes[start : start + FILES_PER_TXN], may_return=may_return)
            if is_whole and not changes and len(files) > 1 and any(offers.values()):
                log.warning(
                    "%s is lost, and its older copy would not fit the files that were saved with it; "
                    "bring back the node that wrote it, or write it again",
                    lost[0].key,
                )

    async def _prepare(self, lost: Record, offer: Offer | None) -> PreviousCopy:
        """Makes older contents, or none, the previous copy of this node, with the next version of the file."""
        version = self._catalog.next_version(lost.version)
        if offer is None:
            self._previous.drop(lost.ino)
            offer = Offer(PreviousCopy(lost.ino, version, 0))
        wanted = PreviousCopy(lost.ino, version, offer.copy.size)
        if not lost.is_log:
            mtime_ns = offer.copy.mtime_ns or self._metadata.now_ns()
            wanted = offer.copy._replace(
                version=version, mtime_ns=mtime_ns, closed_ns=offer.closed_ns
            )
        if offer.source:
            await self._copier.fetch(wanted, offer.source)
        else:
            await self._copier.relabel(wanted)
        copy = self._previous.get(lost.ino)
        if copy is None or copy.version != version:
            raise StoreError(f"the previous copy of inode {lost.ino} was dropped")
        return copy

    async def _publish(
        self, changes: list[tuple[Record, PreviousCopy]], *, may_return: bool
    ) -> None:
        namespace, now_ns = self._metadata.namespace, self._metadata.now_ns()

        def change(copy: PreviousCopy, old: Record) -> Record:
            return replace(
                old, version=copy.version, size=copy.size, writer=self._me.arena,
                holders=self._holders.choose(self._inodes.node(old.ino), copy.size),
                mtime_ns=copy.mtime_ns or now_ns, ctime_ns=now_ns,
                target=fallback_mark(old, copy.version) if may_return else FALLBACK_MARK,
                rdev=pack_origin(old.origin, copy.version, old.version),
            )  # fmt: skip

        def decide(view: View) -> bool:
            current = namespace.locate(view, [lost.ino for lost, _ in changes])
            versions = {ino: record.version for ino, record in current.items()}
            if versions != {lost.ino: lost.version for lost, _ in changes}:
                return False
            if any(self._previous.get(copy.number) != copy for _, copy in changes):
                raise StoreError("a previous copy was dropped")
            for lost, copy in changes:
                place = view.where(lost.ino)[0]
                namespace.update(view, place, lost.ino, partial(change, copy), now_ns)
            return True

        if not await self._metadata.transactions.change(self._inodes, decide):
            raise StoreError("another node was first")
        for lost, copy in changes:
            self._copier.install_fallback(copy.number)
            if lost.is_log and copy.size != lost.size:
                reason = (
                    f"its node has died; the log continues after {copy.size} of {lost.size} bytes"
                )
                self._inodes.lost_lines.report(lost.ino, reason)
