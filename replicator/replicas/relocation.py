"""Moves the closed files of a full node to nodes with room.

A move has two steps. The node adds holders, which copy the file like any replica. Then it resigns and evicts the file.

Invariants:
- The transaction in which the node resigns requires as many other live holders as the rules want, each with a published
  copy and no open note in its inbox. Each has just confirmed its copy, because a dead node keeps its lease for a while.
  A held version must first be held by them too. Without etcd nothing moves.
- The node makes itself the first holder, so that no other node removes the added ones as surplus. After a crash it
  removes them itself (replicator.replicas.holders).
- A node that drops a replica names another holder in its place.
- A node moves files only while it lacks space, and accepts one only if it lacks none afterwards
  (replicator.replicas.replica_space). So only new reads and writes can make a file move again.
"""

import logging
from collections import Counter, deque
from collections.abc import Collection
from dataclasses import dataclass
from typing import Protocol

import trio
import trio.lowlevel

from fs.cache.pins import VersionId
from fs.cache.space.eviction import Evictor
from fs.errors import FsError
from fs.types import NO_INODE, InodeNumber
from replicator.cluster.etcd import RETRY_S, EtcdError
from replicator.cluster.membership import Membership
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.records import Record, View, copy_key, inbox_key
from replicator.cluster.schema import node_key
from replicator.replicas.holders import PAGE_FILES, HolderManager
from replicator.replicas.locations import FILES_PER_READ, ReplicaLocations
from replicator.replicas.replica_space import DROP_ATTEMPTS, REFUSE_S, ReplicaSpace

log = logging.getLogger("ckptfs.copies")

POLL_S = 0.05
RESCAN_S = 0.25  # minimum time between two searches for files to move
SCAN_SHARE = 0.1  # share of the time that may be spent on these searches
MAX_MOVES = FILES_PER_READ  # at a time
# a copy is given up after PATIENCE_S, plus the time that all running moves take at this rate
PATIENCE_S, SLOWEST_BYTES_S = 20.0, 10 << 20


class SafeVersions(Protocol):
    """The versions that this node holds for the last safe checkpoint. saves.cluster.holder has the methods."""

    def protects(self, version: VersionId) -> bool: ...

    async def is_held_by(self, version: VersionId, arenas: Collection[int]) -> bool: ...


@dataclass(slots=True)
class _Move:
    """A file that is being moved. *nodes*: its future holders."""

    file: Record
    nodes: tuple[str, ...]
    deadline_s: float


class Relocator:
    """Moves files away whenever *evictor* cannot free enough space. `run` must be running."""

    def __init__(
        self,
        metadata: ClusterMetadata,
        locations: ReplicaLocations,
        membership: Membership,
        holders: HolderManager,
        space: ReplicaSpace,
        evictor: Evictor,
        safe: SafeVersions,
    ) -> None:
        self._metadata = metadata
        self._me = metadata.me
        self._locations = locations
        self._membership = membership
        self._holders = holders
        self._space = space
        self._evictor = evictor
        self._safe = safe
        self._moves: dict[InodeNumber, _Move] = {}  # by inode number
        self._oldest: deque[Record] = deque()
        self._scan_again_s = float("-inf")
        self._avoided_until_s: dict[str, float] = {}  # nodes that did not finish a copy in time

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._replace_dropped)
            await self._move_files()

    async def _replace_dropped(self) -> None:
        """Names another holder for each replica that this node has dropped, so that it is copied again at once."""
        async for number in self._space.dropped:
            record = self._metadata.cache.published(number)
            if record is None or self._me.arena in record.holders:
                continue
            holders = (*record.holders, *self._arenas_of(self._choose(record)))
            try:
                await self._replace_holders(record, holders)
            except (EtcdError, FsError) as error:
                log.debug("cannot name another holder of inode %d: %s", number, error)

    async def _move_files(self) -> None:
        while True:
            if self._moves:
                await trio.sleep(POLL_S)
            else:
                await self._evictor.wait_short()
            try:
                await self._begin_moves()
                await self._locations.refresh(self._moves)
                for move in list(self._moves.values()):
                    await self._advance(move)
            except (EtcdError, FsError) as error:
                log.debug("cannot move files to other nodes, will retry: %s", error)
                await trio.sleep(RETRY_S)

    # choosing files and nodes

    async def _begin_moves(self) -> None:
        """Chooses the oldest files that other nodes can take, until they make up for the missing space."""
        if self._metadata.catalog.is_offline or len(self._membership.members) < 2:
            return
        short_bytes = self._space.short_bytes() - self._moving_bytes()
        began_s = trio.current_time()
        if short_bytes <= 0 or (not self._oldest and began_s < self._scan_again_s):
            return
        if not self._oldest:
            await self._scan()
        while short_bytes > 0 and self._oldest and len(self._moves) < MAX_MOVES:
            record = self._movable(self._oldest.popleft())
            if record and record.ino not in self._moves and (nodes := self._choose(record)):
                self._holders.begin_move(record.ino)
                self._moves[record.ino] = _Move(record, nodes, self._deadline_s(record))
                short_bytes -= record.size
            await trio.lowlevel.checkpoint()
        now_s = trio.current_time()
        self._scan_again_s = now_s + max(RESCAN_S, (now_s - began_s) / SCAN_SHARE)

    def _moving_bytes(self) -> int:
        return sum(move.file.size for move in self._moves.values())

    def _deadline_s(self, record: Record) -> float:
        copy_s = (self._moving_bytes() + record.size) / SLOWEST_BYTES_S
        return trio.current_time() + PATIENCE_S + copy_s

    async def _scan(self) -> None:
        after = NO_INODE
        found: list[Record] = []
        while page := self._metadata.cache.stored(after, PAGE_FILES):
            found += (record for record in page if record.size and not record.is_log)
            after = page[-1].ino
            await trio.lowlevel.checkpoint()
        self._oldest = deque(sorted(found, key=lambda record: record.version))

    def _movable(self, file: Record) -> Record | None:
        """Returns the current record of a file if this node stores that version of it, and does not use it."""
        record = self._metadata.cache.published(file.ino)
        attr = self._metadata.index.attr_by_number(file.ino)
        if record is None or attr is None or not attr.cached or not attr.nlink:
            return None
        if not record.version == attr.version == file.version:
            return None
        if self._me.arena not in record.holders or self._metadata.cache.has_changed_inode(file.ino):
            return None
        return None if self._evictor.is_in_use(attr.ino) else record

    def _choose(self, record: Record) -> tuple[str, ...]:
        """Returns the nodes that are to store a file without this one; none if too few can."""
        members, names = self._membership.members, self._locations.arenas()
        complete, now_s = self._locations.copies(record), trio.current_time()
        unable = {
            name
            for name, node in members.items()
            if 0 < node.refuses_bytes <= record.size
            or self._me.name in node.unreachable
            or now_s < self._avoided_until_s.get(name, now_s)
        }
        live = [arena for arena in record.holders if arena in names]
        having = [names[arena] for arena in live if arena in complete]
        having += (name for arena in live if (name := names[arena]) not in {*having, *unable})
        incoming: Counter[str] = Counter()
        for move in self._moves.values():
            if move.file.ino != record.ino:
                incoming.update(dict.fromkeys(move.nodes, move.file.size))
        # a node that seems to be full may still evict files, so it is the second choice
        full = {
            name
            for name, node in members.items()
            if not self._space.has_room(node, incoming[name] + record.size)
        }
        count = 1 + self._locations.replicas_of(self._metadata.inodes.node(record.ino))
        for without in (unable | full, unable):
            nodes = self._holders.replica_set.instead_of(
                self._me.name, having, count, record.size, without
            )
            if nodes:
                return nodes
        return ()

    # one move

    async def _advance(self, move: _Move) -> None:
        """Takes the next step of a move. Raises EtcdError, FsError."""
        record = self._movable(move.file)
        if record is None:
            self._end(move, has_moved=False)
            return
        names, copies = self._locations.arenas(), self._locations.copies(record)
        complete = [names[arena] for arena in record.holders if arena in copies & names.keys()]
        is_late = trio.current_time() > move.deadline_s
        for name in {*move.nodes} - {*complete} if is_late else ():
            log.warning("node %s does not copy inode %d; avoiding it", name, record.ino)
            self._avoided_until_s[name] = trio.current_time() + REFUSE_S
        nodes = () if is_late else self._choose(record)
        if not nodes:
            self._end(move, has_moved=False)
            await self._set_holders(record, complete)
            return
        if {*nodes} != {*move.nodes}:
            move.nodes, move.deadline_s = nodes, self._deadline_s(record)
        if not {*self._arenas_of(nodes)} <= {*record.holders}:
            await self._set_holders(record, [*complete, *nodes])
        elif {*nodes} <= {*complete} and await self._resign(record, nodes):
            self._end(move, has_moved=True)
            self._space.refuse(record.size)  # keep the freed space for this node
            await self._evictor.evict_replicated(self._metadata.inodes.node(record.ino))

    def _end(self, move: _Move, *, has_moved: bool) -> None:
        del self._moves[move.file.ino]
        self._holders.end_move(move.file.ino, has_moved=has_moved)

    def _arenas_of(self, nodes: Collection[str]) -> list[int]:
        return [self._membership.members[name].arena for name in nodes]

    async def _set_holders(self, file: Record, nodes: Collection[str]) -> None:
        """Makes this node the first holder of a file, and *nodes* the others."""
        await self._replace_holders(file, (self._me.arena, *self._arenas_of(nodes)))

    async def _replace_holders(self, file: Record, arenas: Collection[int]) -> None:
        """Sets the holders of a file, unless another node has changed them."""
        holders = tuple(dict.fromkeys(arenas))
        namespace, now_ns = self._metadata.namespace, self._metadata.now_ns()

        def decide(view: View) -> None:
            if _is_unchanged(namespace.locate(view, [file.ino]).get(file.ino), file):
                namespace.set_holders(view, file.ino, holders, now_ns)

        await self._metadata.transactions.change(self._metadata.inodes, decide)

    async def _resign(self, file: Record, nodes: Collection[str]) -> bool:
        """Stops being a holder of a file if etcd proves that *nodes* have it. Returns whether this node did."""
        version, arenas = (file.ino, file.version), self._arenas_of(nodes)
        if self._safe.protects(version) and not (
            arenas and await self._safe.is_held_by(version, arenas)
        ):
            return False
        for arena in arenas:
            if not await self._locations.confirms(arena, file):
                return False
        namespace, now_ns = self._metadata.namespace, self._metadata.now_ns()

        def decide(view: View) -> bool:
            record = namespace.locate(view, [file.ino]).get(file.ino)
            if record is None or not _is_unchanged(record, file) or not self._movable(file):
                return False
            view.present.update(map(node_key, nodes))
            for arena in {*arenas} - {record.writer}:
                view.present.add(copy_key(file.ino, arena))
                view.read[inbox_key(arena, file.ino)] = 0  # else the copy may be an earlier one
            namespace.resign(view, record, now_ns)
            return True

        try:
            return await self._metadata.transactions.change(
                self._metadata.inodes, decide, attempts=DROP_ATTEMPTS
            )
        except FsError:  # a part of the proof is missing
            return False


def _is_unchanged(now: Record | None, file: Record) -> bool:
    return now is not None and (now.version, now.holders) == (file.version, file.holders)
