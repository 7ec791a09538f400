"""Finds the copies of files: on live nodes, and in the object store.

Invariants:
- A replica counts only while its node is alive with the same arena, and only if it is known to be complete: the node
  has written that version, or has published its copy.
- Reads prefer other nodes, then the object store, then replicas that are late or could not be read recently. They
  are spread over all replicas.
- Files are identified by node id (replicator.cluster.names.cache.inodes) on this node, and by inode number towards
  other nodes.
"""

import contextlib
import random
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from sqlite3 import Connection
from typing import NamedTuple, Protocol

import trio

from fs.cache.replica_reader import CopyRank
from fs.metadata.database import Index
from fs.metadata.object_table import ObjectTable, StoredObject
from fs.storage.base import ObjectChanged, ObjectMissing, StoreError, TransferDamaged
from fs.threads import run_in_thread
from fs.types import Attr, InodeNumber
from replicator.cluster.etcd import EtcdError, Kv, Txn, below
from replicator.cluster.names.cache.record_cache import RecordCache
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.content_versions import age_s, arena_of
from replicator.cluster.names.model.records import Record, copy_key, decode, number_of, object_key
from replicator.cluster.transport.peer_client import PeerKey

AVOID_S = 30.0  # do not use a missing or damaged replica for this long
MAX_AVOIDED = 4096
LOOK_UP_S = 2.0
COPYING_S = 5.0  # until then, a new file is read from nodes that are known to have it
FILES_PER_READ = 60  # etcd accepts 128 operations, and two are needed for each file


class KnownObjects(Protocol):
    """This node's records of the objects in the store (replicator.writeback.cluster.store_records)."""

    is_publisher: bool
    compares: bool

    def replace(self, old: Iterable[StoredObject], kvs: list[Kv]) -> None:
        """Replaces the local records of some objects."""


class ReplicationState(NamedTuple):
    """Live nodes that hold the current version of a file, and how many should, the owner included."""

    live: tuple[str, ...]
    wanted: int

    @property
    def is_replicated(self) -> bool:
        return len(self.live) >= self.wanted


class _Avoided(NamedTuple):
    until_s: float = 0.0
    is_missing: bool = False


def _copies(db: Connection, record: Record) -> set[int]:
    """Returns the arenas that hold the current version of a file, as far as this node knows."""
    query = "SELECT arena FROM copy WHERE ino=? AND version=?"
    found = {row[0] for row in db.execute(query, (record.ino, record.version))}
    return found | {record.writer} & {*record.holders}


class Members(Protocol):
    """The live nodes, as replicator.cluster.membership.Membership knows them."""

    @property
    def arenas(self) -> dict[int, str]: ...

    @property
    def is_known(self) -> bool: ...

    async def read(self) -> None: ...

    def has_lapsed(self, within_s: float) -> bool: ...


class PeerHealth(Protocol):
    """How other nodes answer, as replicator.cluster.transport.peer_client.PeerClient knows it."""

    def is_failing(self, node: str) -> bool:
        """Returns whether calls to a node failed recently."""

    def is_late(self, node: str) -> bool:
        """Returns whether a node has stopped answering."""

    def has_file(self, wanted: PeerKey, size: int) -> bool:
        """Asks a node whether it has a whole file. Blocks. Raises StoreError."""


class ReplicaCounts(Protocol):
    """Says how many nodes should hold a file besides its owner."""

    def replicas_of(self, ino: int) -> int: ...

    def replicas_of_path(self, path: str) -> int: ...


class ReplicaLocations:
    """Finds the copies of files (implements fs.cache.replica_reader.ReplicaIndex).

    - *on_damage* is called with a damaged replica.
    - *uploads*: knows the objects in the store, if there is one.
    """

    is_store_only = False

    def __init__(
        self,
        metadata: ClusterMetadata,
        members: Members,
        counts: ReplicaCounts,
        peers: PeerHealth,
        *,
        on_damage: Callable[[PeerKey], None] = lambda key: None,
        uploads: KnownObjects | None = None,
    ) -> None:
        self._uploads = uploads
        self._etcd = metadata.etcd
        self._index = metadata.index
        self._db = self._index.db
        self._metadata = metadata
        self._me = metadata.me
        self._members = members
        self.replicas_of = counts.replicas_of
        self._peers = peers
        self._on_damage = on_damage
        self._doubted: deque[int] = deque(maxlen=FILES_PER_READ)
        self._avoided: dict[PeerKey, _Avoided] = {}
        objects = self._objects = ObjectTable(self._index)
        self.get, self.is_uploaded = objects.get, objects.is_durable
        self.digests, self.set_digests = objects.digests, objects.set_digests

    def arenas(self) -> dict[int, str]:
        """Returns the live nodes by the numbers of their arenas."""
        return self._members.arenas

    async def was_dead_since(self, version: int) -> bool:
        """Returns whether this node has counted as dead since it wrote a version. Raises EtcdError."""
        await self._members.read()
        return self._me.arena not in self.arenas() or self._members.has_lapsed(age_s(version))

    def record(self, ino: int) -> Record | None:
        """Returns etcd's record of a file, or None if only this node knows it."""
        if self._metadata.inodes.is_unpublished(ino):
            return None
        return self._metadata.cache.published(self._metadata.inodes.ino(ino))

    # complete copies

    def copies(self, record: Record) -> set[int]:
        """Returns the arenas that hold the current version, as far as this node knows."""
        return _copies(self._db, record)

    def is_replica(self, attr: Attr) -> bool:
        """Returns whether this node is a holder of a file that another node has written."""
        if arena_of(attr.version) == self._me.arena:
            return False
        record = self.record(attr.ino)
        return record is not None and self._me.arena in record.holders

    def note_copy(self, ino: InodeNumber, arena: int, version: int) -> None:
        """Notes that an arena has a version of a file. Call inside a transaction."""
        self._db.execute("INSERT OR REPLACE INTO copy VALUES(?,?,?)", (ino, arena, version))

    async def forget_deleted(self) -> None:
        """Forgets the copies of files for which this node has no inode any more."""
        for inos in self._index.ino_ranges("copy"):
            with self._index.transaction():
                self._db.execute(
                    "DELETE FROM copy WHERE ino>? AND ino<=? AND ino NOT IN (SELECT ino FROM inode)"
                    " AND ino NOT IN (SELECT n.ino FROM node n JOIN inode i ON i.ino=n.node)",
                    inos,
                )
            await trio.lowlevel.checkpoint()

    async def refresh(self, numbers: Iterable[InodeNumber]) -> None:
        """Reads from etcd which nodes have these files (inode numbers), and whether the store has them.

        Raises EtcdError.
        """
        wanted = list(numbers)
        for start in range(0, len(wanted), FILES_PER_READ):
            part = wanted[start : start + FILES_PER_READ]
            files = self._with_unknown_uploads(part)
            txn = Txn()
            for head in (
                *map(copy_key, part),
                *(object_key(each.version, each.ino) for each in files),
            ):
                txn.get(*below(head))
            found = (await self._etcd.txn(txn)).found
            with self._index.transaction():
                for number, kvs in zip(part, found, strict=False):
                    self._db.execute("DELETE FROM copy WHERE ino=?", (number,))
                    for kv in kvs:
                        version = decode(b"copy/", kv.value or b"")
                        self.note_copy(number, number_of(kv.key), version)
                for file, kvs in zip(files, found[len(part) :], strict=True):
                    assert self._uploads is not None
                    known = self._objects.of(self._metadata.inodes.node(file.ino))
                    self._uploads.replace(known, kvs)

    def _with_unknown_uploads(self, numbers: list[InodeNumber]) -> list[Record]:
        """Returns those files of which this node may not know whether the store has them.

        Others have written them, their objects could not be read, or this node does not follow
        the records of its own files yet.
        """
        if self._uploads is None or self._uploads.compares:
            return []
        me, node = self._me.arena, self._metadata.inodes.node
        return [
            record
            for record in filter(None, map(self._metadata.cache.published, numbers))
            if arena_of(record.version) != me
            or node(record.ino) in self._doubted
            or not self.is_uploaded(node(record.ino), record.version)
        ]

    def live(self, ino: int) -> list[str]:
        """Returns the live nodes that hold the current version of a file, as far as this node knows."""
        record, attr = self.record(ino), self._index.attr(ino)
        if record is None or (attr is not None and attr.version > record.version):
            return [self._me.name]  # the change is not published yet
        return self.live_copies(record)

    def live_copies(self, record: Record) -> list[str]:
        arenas = self.arenas()
        return [arenas[arena] for arena in self.copies(record) if arena in arenas]

    async def confirms(self, arena: int, record: Record) -> bool:
        """Returns whether a node answers now that it has a version. A dead node keeps its lease for a while."""
        name = self.arenas().get(arena)
        if name is not None:
            key = PeerKey(name, record.ino, record.version)
            with trio.move_on_after(LOOK_UP_S), contextlib.suppress(StoreError):
                ask = self._peers.has_file
                return await run_in_thread(ask, key, record.size, abandon_on_cancel=True)
        return False

    # reading copies

    def of(self, ino: int) -> list[StoredObject]:
        """Returns the copies of a file that this node can read, the best first."""
        return sorted([*self.replicas(ino), *self._objects.of(ino)], key=self.rank_of)

    def rank_of(self, found: StoredObject) -> CopyRank:
        """Returns how soon a copy is expected to answer."""
        if not PeerKey.is_peer_key(found.key):
            return CopyRank.STORE
        key = PeerKey.parse(found.key)
        is_late = self._is_avoided(key) or self._peers.is_late(key.node)
        return CopyRank.LATE if is_late else CopyRank.REPLICA

    def replicas(self, ino: int) -> list[StoredObject]:
        """Returns the replicas of a file on other nodes, the best first."""
        attr, arenas = self._index.attr(ino), self.arenas()
        if attr is None or self._metadata.inodes.is_unpublished(ino):
            return []
        record, holders = self.record(ino), list[int]()
        if record is not None:
            complete = self.copies(record)  # also of nodes that became holders after an open()
            holders += {*record.holders} | complete
            random.shuffle(holders)
            if age_s(record.version) < COPYING_S:
                holders.sort(key=lambda arena: arena not in complete)
        if record is None or record.version != attr.version:
            # an open file that was replaced or deleted: the node that wrote it has its bytes for a moment
            holders.insert(0, arena_of(attr.version))
        number = self._metadata.inodes.ino(ino)
        names = [arenas[arena] for arena in dict.fromkeys(holders) if arena in arenas]
        # a descriptor may still read an older version (replicator.cluster.names.old_versions.kept_versions)
        keys = [PeerKey(name, number, attr.version) for name in names if name != self._me.name]
        keys.sort(key=lambda key: (self._is_avoided(key), self._peers.is_late(key.node)))
        return [key.as_copy(ino, attr.size) for key in keys]

    def older_log_copies(self, number: InodeNumber, version: int) -> list[PeerKey]:
        """Returns the copy of an older version of a log (inode number): its writer has it as a prefix."""
        record, name = self._metadata.cache.published(number), self.arenas().get(arena_of(version))
        if record is None or not record.is_log or record.version <= version:
            return []
        keys = [] if name is None or name == self._me.name else [PeerKey(name, number, version)]
        return [key for key in keys if not self._is_avoided(key)]

    def _is_avoided(self, replica: PeerKey) -> bool:
        until_s = self._avoided.get(replica, _Avoided()).until_s
        return time.monotonic() < until_s or self._peers.is_failing(replica.node)

    def is_missing(self, found: StoredObject) -> bool:
        """Returns whether the node of a replica has answered recently that it lacks the version."""
        avoided = self._avoided.get(PeerKey.parse(found.key), _Avoided())
        return avoided.is_missing and time.monotonic() < avoided.until_s

    def is_good(self, found: StoredObject) -> bool:
        """Returns whether reading a replica has not failed recently."""
        return not self._is_avoided(PeerKey.parse(found.key))

    def has_other(self, key: PeerKey) -> bool:
        """Returns whether a file can be read elsewhere: another node holds it, and has not failed recently.

        Also true if the node in *key* is no holder: it has only cached blocks (replicator.replicas.shared_reads).
        """
        ino = self._metadata.inodes.node(key.ino)
        if key.node not in self.live(ino):
            return True
        others = (PeerKey.parse(copy.key).node for copy in self.replicas(ino) if self.is_good(copy))
        return any(name != key.node for name in others)

    async def look_up(self, inos: Sequence[int]) -> bool:
        """Asks etcd which nodes have files, for a limited time. Returns False if more copies may be found later."""
        if self._metadata.catalog.is_offline:
            return False
        with trio.move_on_after(LOOK_UP_S), contextlib.suppress(EtcdError):
            await self.refresh(map(self._metadata.inodes.ino, inos))
            if not all(map(self.live, inos)):
                await self._members.read()  # one may have returned after an outage
            return self._members.is_known
        return False

    def is_durable(self, ino: int, version: int) -> bool:
        """Returns whether this node may drop its copy."""
        if self.is_uploaded(ino, version):
            return True
        record = self.record(ino)
        if record is None or not self.is_elsewhere(ino, version):
            return False
        return len({*self.live_copies(record)} - {self._me.name}) >= self.copies_to_leave(record)

    def copies_to_leave(self, record: Record) -> int:
        """Returns how many other nodes must have a file before this node drops its copy.

        A held version (fs.cache.pins) must still survive the loss of a node, unless the rules want no replica.
        """
        if (record.ino, record.version) not in self._metadata.open_files.pins.held:
            return 1
        return min(2, 1 + self.replicas_of(self._metadata.inodes.node(record.ino)))

    def is_elsewhere(self, ino: int, version: int) -> bool:
        """Returns whether there is a complete copy on another node, and this node is not one of the holders."""
        record = self.record(ino)
        if record is None or record.version != version or self._me.arena in record.holders:
            return False
        return bool(self.live_copies(record))

    def state(self, ino: int) -> ReplicationState:
        return ReplicationState(tuple(self.live(ino)), 1 + self.replicas_of(ino))

    def failed(self, found: StoredObject, error: StoreError) -> None:
        """Notes that reading a copy failed; reports a replica that is damaged."""
        if not PeerKey.is_peer_key(found.key):
            self._doubted.append(found.ino)  # its object may have moved
            return
        key = PeerKey.parse(found.key)
        if isinstance(error, TransferDamaged | ObjectMissing | ObjectChanged):
            if len(self._avoided) >= MAX_AVOIDED:
                self._avoided.clear()
            is_missing = isinstance(error, ObjectMissing)
            self._avoided[key] = _Avoided(time.monotonic() + AVOID_S, is_missing)
        if isinstance(error, TransferDamaged):
            self._on_damage(key)


def replicated_versions(index: Index, arena: int, others: set[int]) -> dict[int, int]:
    """Returns the versions of files, by node id, that this node need not keep.

    One of the arenas *others* has them, or *arena* is not one of their holders. For a node that is not mounted.
    """
    cache = RecordCache(index, arena)
    nodes = dict(index.db.execute("SELECT ino,node FROM node WHERE is_current"))
    stored = {record.ino: record for record in cache.stored()}
    found = {}
    for (ino,) in index.db.execute("SELECT DISTINCT ino FROM record WHERE ino IS NOT NULL"):
        record = stored.get(ino) or cache.published(ino)
        if record is None or cache.has_changed_inode(ino):
            continue
        if _copies(index.db, record) & others or arena not in record.holders:
            found[nodes.get(ino, ino)] = record.version
    return found
