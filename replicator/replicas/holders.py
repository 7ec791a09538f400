"""Chooses which nodes store this node's files, and replaces nodes that die or leave.

Invariants:
- The writer of a version chooses its holders. The transaction that publishes it also notifies them.
- When a holder dies, the first live holder of each file names a replacement. Every holder knows the others, so no
  node looks at files that it does not store.
- A node with a complete copy stays a holder until the nodes that replace it have theirs.
- The choice follows replicator.replicas.placement, so holders lie in different failure domains and load is even.
"""

import functools
import itertools
import logging
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import trio

from fs.errors import FsError
from fs.types import NO_INODE, InodeNumber
from replicator.cluster.etcd import EtcdError
from replicator.cluster.membership import Membership
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.records import Record, View, where_key
from replicator.replicas.locations import FILES_PER_READ, ReplicaLocations
from replicator.replicas.placement import ReplicaSet, relevant_fields

log = logging.getLogger("ckptfs.copies")

WRITES_PER_TXN = 120  # etcd accepts 128
PAGE_FILES = 500
SETTLE_S = 0.5  # between a change of members and the search for files that need other holders
SCAN_INTERVAL_S = 30.0


class HolderChange(NamedTuple):
    """The arenas that are to store a version of a file from now on."""

    file: Record
    holders: tuple[int, ...]


class HolderManager:
    """Chooses the holders of files.

    *on_adopted* is called with the number of an inode of which this node has become a holder.
    """

    def __init__(
        self,
        metadata: ClusterMetadata,
        locations: ReplicaLocations,
        membership: Membership,
        on_adopted: Callable[[InodeNumber], None],
    ) -> None:
        self._metadata = metadata
        self._locations = locations
        self._me = metadata.me
        self._membership = membership
        self._relevant: object = None
        self.replica_set = ReplicaSet({})
        self._moving: set[InodeNumber] = set()
        self._scan_now = trio.Event()
        self._on_adopted = on_adopted
        # by inode number: evicted versions of which etcd still names this node as a holder
        self._evicted: dict[InodeNumber, int] = {}
        self._has_evicted = trio.Event()

    def members_changed(self) -> None:
        """Reacts to a change of the live nodes or of their records."""
        members = self._membership.members
        relevant = relevant_fields(members)
        if relevant != self._relevant:
            self._relevant = relevant
            self.replica_set = ReplicaSet(members)
            self._scan_now.set()

    # choosing

    def choose(self, ino: int, size: int) -> tuple[int, ...]:
        """Returns the arenas that are to store a file which this node has written, itself first."""
        return self._choose(ino, size, self._me.name, [self._me.name])

    def _choose(self, ino: int, size: int, owner: str, having: list[str]) -> tuple[int, ...]:
        """Returns the arenas that are to store a file. *having*: live nodes that have it or are copying it."""
        members = self._membership.members
        copies = self._locations.replicas_of(ino)
        if self._me.name in having and self._me.name not in members:
            copies -= 1  # its own record has not arrived yet, so placement does not count its copy
        placement = (
            self.replica_set.of(owner, having, copies, size) if size and copies >= 0 else None
        )
        chosen = having if placement is None else placement.holders
        # nodes that are about to leave stay holders: the others copy the file from them
        staying = {name for name, member in members.items() if not member.leaving}
        kept = [name for name in having if name in chosen or name not in staying]
        names = [*kept, *(name for name in chosen if name not in kept)]
        arenas = [
            self._me.arena if name == self._me.name else members[name].arena for name in names
        ]
        return tuple(arena for arena in arenas if arena)

    def possible_replicas(self, ino: int) -> int:
        """Returns how many nodes can hold a file now, the owner included: perhaps fewer than wanted."""
        attr = self._metadata.index.attr(ino)
        return len(self.choose(ino, 1 if attr is None else attr.size))

    def is_degraded(self, copies: int) -> bool:
        """Returns whether there are too few nodes, or failure domains, to replicate this node's files as wanted."""
        placement = self.replica_set.of(self._me.name, [self._me.name], copies)
        return placement is None or placement.degraded

    # files that this node moves away (replicator.replicas.relocation)

    def begin_move(self, number: InodeNumber) -> None:
        """Leaves the choice of a file's holders to the caller."""
        self._moving.add(number)

    def end_move(self, number: InodeNumber, *, has_moved: bool) -> None:
        self._moving.discard(number)
        if not has_moved:
            self._scan_now.set()  # it may have too many holders

    # repairing

    async def run(self) -> None:
        self.members_changed()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._resign)
            while True:
                self._scan_now = trio.Event()
                await self._scan()
                with trio.move_on_after(SCAN_INTERVAL_S):
                    await self._scan_now.wait()
                    await trio.sleep(SETTLE_S)

    async def _scan(self) -> None:
        """Finds the files of this node that need other holders, and notes which copies are complete."""
        try:
            await self._locations.forget_deleted()
            await self._adopt()
            after = NO_INODE
            while page := self._metadata.cache.stored(after, PAGE_FILES):
                after = page[-1].ino
                mine = [record for record in page if self._is_responsible_for(record)]
                changed = [each.file for each in self._find_changes(mine)]
                waiting = itertools.islice(filter(self._is_waiting, mine), FILES_PER_READ)
                await self._locations.refresh({file.ino for file in (*changed, *waiting)})
                # this node may have dropped its copies meanwhile
                changes = self._find_changes(filter(self._is_responsible_for, changed))
                await self._set_holders(changes)
                await trio.lowlevel.checkpoint()
        except (EtcdError, FsError) as error:
            log.warning("cannot choose other holders for files: %s", error)

    async def _adopt(self) -> None:
        """Becomes a holder of files that are cached here, and that have no live holder."""
        query = "SELECT ino,version FROM inode WHERE ino>? AND ino<=? AND cached AND nlink"
        for inos in self._metadata.index.ino_ranges("inode"):
            await self._adopt_among(self._metadata.index.db.execute(query, inos).fetchall())
            await trio.lowlevel.checkpoint()

    async def _adopt_among(self, files: list[tuple[int, int]]) -> None:
        metadata = self._metadata
        live = self._locations.arenas().keys()
        lost = []
        for node, version in files:
            record = metadata.cache.published(metadata.inodes.ino(node))
            if record is None or not record.is_file or not record.size or record.version != version:
                continue
            if live & {*record.holders} or metadata.inodes.is_unpublished(node):
                continue
            lost.append(HolderChange(record, (self._me.arena, *record.holders)))
        for part in _group(lost):
            await self._set_holders(part)
            for each in part:
                self._on_adopted(each.file.ino)

    def _is_responsible_for(self, record: Record) -> bool:
        """Returns whether this node chooses the holders of a file: it is the first live one and has a full copy."""
        if not record.size or not record.links or record.ino in self._moving:
            return False
        live = self._locations.arenas()
        first = next((arena for arena in record.holders if arena in live), None)
        return first == self._me.arena and first in self._locations.copies(record)

    def _is_waiting(self, record: Record) -> bool:
        """Returns whether a live holder is not known to have completed its copy."""
        missing = {*record.holders} - self._locations.copies(record)
        return bool(missing & self._locations.arenas().keys())

    def _find_changes(self, files: Iterable[Record]) -> list[HolderChange]:
        wanted = [HolderChange(record, self._wanted_holders(record)) for record in files]
        return [each for each in wanted if {*each.holders} != {*each.file.holders}]

    def _wanted_holders(self, record: Record) -> tuple[int, ...]:
        """Returns the arenas that should store a file for which this node is responsible."""
        ino = self._metadata.inodes.node(record.ino)
        if self._locations.is_uploaded(ino, record.version):
            return record.holders  # readers find it in the object store
        names, members = self._locations.arenas(), self._membership.members
        complete = self._locations.copies(record)
        having = [
            names[arena]
            for arena in record.holders
            if arena in names
            and (arena in complete or not 0 < members[names[arena]].refuses_bytes <= record.size)
        ]
        chosen = self._choose(ino, record.size, names.get(record.writer, self._me.name), having)
        if complete.issuperset(chosen):
            return chosen
        kept = (arena for arena in record.holders if arena in complete and arena in names)
        return tuple(dict.fromkeys((*kept, *chosen)))

    async def _set_holders(self, changes: list[HolderChange]) -> None:
        """Changes which arenas store files. Raises EtcdError, FsError."""
        await self._metadata.catalog.read_unknown(where_key(each.file.ino) for each in changes)
        for part in _group(changes):
            await self._metadata.catalog.change(functools.partial(self._decide, part))

    def _decide(self, changes: list[HolderChange], view: View) -> None:
        namespace, now_ns = self._metadata.namespace, self._metadata.now_ns()
        present = namespace.locate(view, [file.ino for file, _ in changes])
        for file, holders in changes:
            now = present.get(file.ino)
            # if it has been written again, its new writer has chosen holders
            if now is None or now.version != file.version:
                continue
            if now.holders != file.holders:  # do not undo the change of another node
                self._scan_now.set()
                if self._me.arena not in holders and self._is_evicted(file):
                    others = tuple(arena for arena in now.holders if arena != self._me.arena)
                    namespace.set_holders(view, file.ino, others, now_ns)
            else:
                namespace.set_holders(view, file.ino, holders, now_ns)

    def _is_evicted(self, file: Record) -> bool:
        attr = self._metadata.index.attr_by_number(file.ino)
        return attr is None or not attr.cached

    def resign(self, ino: int) -> None:
        """Stops being a holder of a file that was evicted.

        Until etcd has the change, readers that ask this node are refused and try another copy.
        """
        attr = self._metadata.index.attr(ino)
        if attr is not None:
            self._evicted[self._metadata.inodes.ino(ino)] = attr.version
            self._has_evicted.set()

    async def _resign(self) -> None:
        """Removes this node from the holders of evicted files in etcd, many at a time."""
        while True:
            await self._has_evicted.wait()
            batch = dict(itertools.islice(self._evicted.items(), PAGE_FILES))
            for number in batch:
                del self._evicted[number]
            changes = [
                HolderChange(file, tuple(each for each in file.holders if each != self._me.arena))
                for file in filter(None, map(self._metadata.cache.published, batch))
                if file.version == batch[file.ino]  # else it has been written again
            ]
            try:
                await self._set_holders(changes)
            except EtcdError, FsError:
                self._evicted = batch | self._evicted
                await trio.sleep(SETTLE_S)
            if not self._evicted:
                self._has_evicted = trio.Event()


def _group(changes: list[HolderChange]) -> Iterator[list[HolderChange]]:
    """Yields as many changes at a time as one transaction can execute."""
    part: list[HolderChange] = []
    writes = 0
    for change in changes:
        # one write for each name, for the inbox of each holder, and for the copy of each former one
        before, after = {*change.file.holders}, {*change.holders}
        needed = change.file.links + len(before | after) + len(before - after)
        if part and writes + needed > WRITES_PER_TXN:
            yield part
            part, writes = [], 0
        part.append(change)
        writes += needed
    if part:
        yield part
