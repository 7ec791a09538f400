"""Finds the files that are short of copies, on the node that follows all names.

Invariants:
- etcd is asked only about files that have changed, that wait for a copy, or that have lost a holder.
- A holder gives up its copy only together with a change of the file's record. So a file whose holders all have it, and
  are enough, needs no attention until its record changes or a node leaves.
"""

import math
from collections.abc import Set
from typing import NamedTuple

import trio

from fs.metadata.object_table import ObjectTable
from fs.metadata.paths import ObjectKeys
from fs.threads import in_parts, in_slices, let_others_run
from fs.types import InodeNumber
from replicator.cluster.etcd import Txn, below
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.records import Record, copy_key, decode, number_of
from replicator.replicas.locations import ReplicaCounts

FILES_PER_READ = 120  # etcd accepts 128 operations
PAGE_NAMES = 200
SCAN_S = (
    300.0  # finds what changes no record of a file: new rules, a moved directory, a lost object
)


class FileCopies(NamedTuple):
    """A file, and the arenas that have its current version."""

    path: str
    record: Record
    copies: frozenset[int]


class ShortFiles:
    """The files that the store lacks, and that have too few holders, or one that is dead or has no copy yet."""

    def __init__(self, metadata: ClusterMetadata, counts: ReplicaCounts) -> None:
        self._metadata = metadata
        self._counts = counts
        self._objects = ObjectTable(metadata.index)
        self._paths = ObjectKeys(metadata.index)
        self._files: dict[InodeNumber, FileCopies] = {}
        self._renamed: set[InodeNumber] = set()  # their objects may be deleted without a successor
        self._live: Set[int] = set()
        self._scanned_s = -math.inf
        self._is_complete = False

    def forget(self) -> None:
        """Lets the next update examine all files."""
        self._files, self._is_complete = {}, False

    async def update(self, live: Set[int]) -> list[FileCopies]:
        """Returns the files, given the *live* arenas. Raises EtcdError, BadRecord."""
        changed = self._metadata.take_changed_files()
        is_first, self._is_complete = changed is None or not self._is_complete, False
        self._paths.invalidate()
        numbers = {*self._files, *self._renamed, *(changed or ())}
        if is_first or self._live - live or trio.current_time() > self._scanned_s + SCAN_S:
            numbers |= await self._scan(live, takes_all=is_first)
        files, waiting = [], []
        async for number in in_slices(sorted(numbers)):
            self._renamed.discard(number)
            if (file := self._describe(self._metadata.cache.published(number))) is None:
                if self._is_stored_under_old_name(number):
                    self._renamed.add(number)
                continue
            known = self._files.get(number)
            if known is not None and known.record == file.record:
                file = file._replace(copies=known.copies)
            if (live & {*file.record.holders}) - file.copies:
                waiting.append(file)
            else:
                files.append(file)
        files += await self._with_copies(waiting)
        self._files = {
            file.record.ino: file async for file in in_slices(files) if self._is_short(file, live)
        }
        self._live, self._is_complete = live, True
        return list(self._files.values())

    def _describe(self, record: Record | None) -> FileCopies | None:
        """Returns a file with only its writer's copy; None if it needs no copy."""
        if record is None or not record.is_file or not record.size:
            return None
        ino = self._metadata.inodes.node(record.ino)
        if self._objects.is_durable(ino, record.version) or not (keys := self._paths.keys(ino)):
            return None
        return FileCopies(keys[0], record, frozenset({record.writer} & {*record.holders}))

    def _is_stored_under_old_name(self, number: InodeNumber) -> bool:
        ino = self._metadata.inodes.node(number)
        stored = {found.key for found in self._objects.of(ino)}
        keys = self._paths.keys(ino) if stored else ()
        return bool(keys) and stored.isdisjoint(keys)

    def _is_short(self, file: FileCopies, live: Set[int]) -> bool:
        wanted = max(len(file.record.holders), 1 + self._counts.replicas_of_path(file.path))
        return len(file.copies & live) < wanted

    async def _scan(self, live: Set[int], *, takes_all: bool) -> set[InodeNumber]:
        """Returns the files that are short even if all holders have them, from this node's own tables."""
        numbers, (after, end) = set(), below(b"name/")
        while rows := self._metadata.cache.page(after, end, PAGE_NAMES):
            records = (decode(row.key, row.value) for row in rows if row.value is not None)
            for file in filter(None, map(self._describe, records)):
                at_best = file._replace(copies=frozenset(file.record.holders))
                if takes_all or self._is_short(at_best, live):
                    numbers.add(file.record.ino)
            after = rows[-1].key
            await let_others_run()
        self._scanned_s = trio.current_time()
        return numbers

    async def _with_copies(self, files: list[FileCopies]) -> list[FileCopies]:
        """Adds the copies that the holders of files have recorded in etcd."""
        updated = []
        async for part in in_parts(files, FILES_PER_READ):
            txn = Txn()
            for file in part:
                txn.get(*below(copy_key(file.record.ino)))
            for file, kvs in zip(part, (await self._metadata.etcd.txn(txn)).found, strict=True):
                versions = {number_of(kv.key): decode(kv.key, kv.value or b"") for kv in kvs}
                record = file.record
                arenas = {one for one in record.holders if versions.get(one) == record.version}
                updated.append(file._replace(copies=file.copies | arenas))
        return updated
