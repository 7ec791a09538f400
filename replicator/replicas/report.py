"""Counts the files of the whole cluster that have too few replicas or none.

Invariants:
- The elected node counts from the names that it follows (replicator.replicas.short_files), and publishes the result
  in etcd. Every other node reads only the result, and only while a user asks for it.
- It counts again only if etcd has changed, and spends a small part of its time on that.
- All names are read from etcd only for `ckptfs whatif`.
"""

import heapq
import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Protocol

import msgspec
import trio

from fs.checkpoints.names import ASIDE
from fs.storage.object_metadata import key_part
from fs.threads import in_slices
from fs.types import NO_INODE, ROOT_NUMBER, InodeNumber
from replicator.cluster.etcd import EtcdError, Kv, Txn, below
from replicator.cluster.membership import Membership
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.records import (
    Place,
    Record,
    decode,
    ino_of,
    number_of,
    place_of,
)
from replicator.cluster.schema import SUMMARY_KEY, BadRecord, StoredObjectRecord
from replicator.cluster.schema import decode as decode_record
from replicator.replicas.locations import ReplicaCounts
from replicator.replicas.short_files import SCAN_S, FileCopies, ShortFiles

log = logging.getLogger("ckptfs.copies")

INTERVAL_S = 1.0
PAUSE_FACTOR = 20  # pause at least this many times as long as the last report took
ASKED_S = 60.0  # keep reading the report for this long after the last question
MAX_LISTED = 1000


class Summary(msgspec.Struct, frozen=True):
    """Files with fewer live replicas than wanted, those without any, and the paths of the first of them."""

    few_files: int = 0
    few_bytes: int = 0
    lost_files: int = 0
    lost_bytes: int = 0
    lost: list[str] = []


class ElectionResult(Protocol):
    """Knows the elected node, as mount.node.cluster.election does."""

    def knows_files(self) -> bool:
        """Returns whether this node is elected, and knows all names and objects."""


def _consume(kvs: list[Kv]) -> Iterator[Kv]:
    """Yields and removes each key: freeing all at once would be one long step of the event loop."""
    kvs.reverse()
    while kvs:
        yield kvs.pop()


async def find_copies(names: list[Kv], copies: list[Kv], objects: list[Kv]) -> list[FileCopies]:
    """Returns all regular files that are not empty, and that the object store lacks. Empties the lists."""
    uploaded = set()
    async for kv in in_slices(_consume(objects)):
        stored = decode_record(StoredObjectRecord, kv.key, kv.value or b"")
        uploaded.add(stored.version << 64 | int(stored.ino))  # many tuples would take long to free
    inodes: dict[InodeNumber, tuple[Place, Record]] = {}  # without uploaded files
    async for kv in in_slices(_consume(names)):
        try:
            record = decode(kv.key, kv.value or b"")
        except BadRecord as error:
            log.error("%s", error)
            continue
        if record.is_dir or record.version << 64 | int(record.ino) not in uploaded:
            inodes[record.ino] = place_of(kv.key), record
    complete: defaultdict[tuple[InodeNumber, int], set[int]] = defaultdict(set)
    async for kv in in_slices(_consume(copies)):
        if (ino := ino_of(kv.key)) in inodes:
            complete[ino, decode(kv.key, kv.value or b"")].add(number_of(kv.key))
    files = []
    async for ino, (place, record) in in_slices(inodes.items()):
        if record.is_file and record.size:
            path, arenas = _path(inodes, place), complete.pop((ino, record.version), set())
            having = frozenset((arenas | {record.writer}) & {*record.holders})
            files.append(FileCopies(path, record, having))
    return files


def _path(inodes: dict[InodeNumber, tuple[Place, Record]], place: Place) -> str:
    parts = [place[1]]
    while place[0] not in (NO_INODE, ROOT_NUMBER) and place[0] in inodes and len(parts) < 100:
        place, _ = inodes[place[0]]
        parts.append(place[1])
    return "/".join(map(key_part, reversed(parts)))


async def summarize(
    files: Iterable[FileCopies], live: Collection[int], replicas_of: Callable[[str], int]
) -> Summary:
    """Counts the files that have too few copies in the arenas *live*, except those set aside."""
    few, lost = [], []
    async for path, record, copies in in_slices(files):
        if path.startswith(ASIDE + "/"):
            continue
        count = len(copies.intersection(live))
        if not count:
            lost.append((path, record.size))
        elif count < 1 + replicas_of(path):
            few.append(record.size)
    paths = heapq.nsmallest(MAX_LISTED, (path for path, _ in lost))
    return Summary(len(few), sum(few), len(lost), sum(size for _, size in lost), paths)


class ReplicaReport:
    """Creates or reads the report."""

    def __init__(
        self,
        metadata: ClusterMetadata,
        membership: Membership,
        election: ElectionResult,
        counts: ReplicaCounts,
    ) -> None:
        self._etcd = metadata.etcd
        self._metadata = metadata
        self._election = election
        self._short_files = ShortFiles(metadata, counts)
        self._membership = membership
        self._counts = counts
        self._summary = Summary()
        self._asked_s = float("-inf")

    @property
    def summary(self) -> Summary:
        """The latest report that this node has read."""
        self._asked_s = trio.current_time()
        return self._summary

    async def read(self) -> list[FileCopies]:
        """Reads from etcd which nodes have the files that the object store lacks. Raises EtcdError."""
        found, revision = [], 0
        for kind in (b"name/", b"copy/", b"object/"):
            kvs, revision = await self._etcd.get_range(*below(kind), revision)
            found.append(kvs)
        return await find_copies(*found)

    async def _summarize(self, live: set[int]) -> Summary:
        files = await self._short_files.update(live)
        return await summarize(files, live, self._counts.replicas_of_path)

    async def run(self) -> None:
        """Publishes the report while this node is elected. Otherwise reads it while a user asks for it."""
        seen: object = None
        while True:
            pause_s = INTERVAL_S
            if not self._election.knows_files():
                self._short_files.forget()
            try:
                if self._election.knows_files():
                    kv, revision = await self._etcd.get(SUMMARY_KEY)
                    live, began_s = set(self._membership.arenas), trio.current_time()
                    state = revision, self._metadata.followed_revision, live, began_s // SCAN_S
                    if state != seen:
                        self._summary = await self._summarize(live)
                        value = msgspec.msgpack.encode(self._summary)
                        if kv.value != value:
                            await self._etcd.txn(Txn().put(SUMMARY_KEY, value))
                        seen = state
                        pause_s = max(pause_s, PAUSE_FACTOR * (trio.current_time() - began_s))
                elif trio.current_time() < self._asked_s + ASKED_S:
                    kv, _ = await self._etcd.get(SUMMARY_KEY)
                    if kv.value is not None:
                        self._summary = msgspec.msgpack.decode(kv.value, type=Summary)
            except (EtcdError, BadRecord, msgspec.MsgspecError) as error:
                log.debug("cannot report on replicas: %s", error)
            await trio.sleep(pause_s)
