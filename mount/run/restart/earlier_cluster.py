"""Compares the etcd that an earlier start on several nodes has left with its store. Slow to import.

Invariants:
- `compare` changes nothing. mount.run.restart.store_changes decides whether the RAM counts.
- Names change only after all nodes have settled with etcd: a node restores the names that a lagging member lacks, and
  would bring a deleted file back. No node is elected yet, so nothing is uploaded meanwhile.
- A name and the record of its object change in one transaction. After a kill, the next comparison finds the rest.
- A file that both sides have changed is the store's. Its pending version gets a name beside it.
"""

import itertools
import stat
import time
from collections.abc import Collection, Iterator, Sequence

import trio

from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.records import SeriesRecord, unpack
from fs.metadata.bucket_entries import NO_ETAG, path_of_key
from fs.metadata.object_table import StoredObject
from fs.metadata.usage import FileUse, usage_in
from fs.storage.base import ObjectStore
from fs.storage.directory.attributes import PLAIN_DIRECTORY
from fs.storage.directory.tree import parent_of
from fs.storage.object_metadata import parse_metadata
from fs.threads import for_each, run_in_thread
from fs.writers.writes import role_in_job
from mount.console.output import say_warnings
from mount.run.restart.store_changes import (
    THREADS,
    OutsideChange,
    StoreSurvey,
    StoreVerdict,
    compare_ram,
    conflict_name,
    directories_of,
    with_retries,
)
from replicator.cluster import schema
from replicator.cluster.etcd import Etcd, Txn, below
from replicator.cluster.joining import NUMBER_BITS, read_members, take_arena_number
from replicator.cluster.names.model import records
from replicator.cluster.names.model.records import Place, Record, replace
from replicator.cluster.schema import StoredObjectRecord
from replicator.saves.cluster.keys import MEMBERS
from replicator.saves.cluster.large_records import LargeRecords
from replicator.saves.keeper import FOLLOWED, NOTES
from replicator.writeback.cluster.bucket_import import Importer
from replicator.writeback.cluster.etcd_tree import EtcdTree, read_unsure
from replicator.writeback.transfer.collisions import LEFT_BY_KILL, Collision

POLL_S = 0.05


async def compare(etcd: Etcd, store: ObjectStore, command: Sequence[str]) -> StoreVerdict:
    """Decides whether the RAM of the store's last owner counts. Raises CkptfsError."""

    async def ignore(_: Txn) -> None:
        pass

    tree = await EtcdTree.read(etcd)
    kept = await LargeRecords(etcd, ignore).load()
    series = [unpack(SeriesRecord, kept[name]) for name in kept.keys() - {NOTES, FOLLOWED, MEMBERS}]
    unsure = await read_unsure(etcd)
    return await run_in_thread(
        with_retries, lambda: compare_ram(_ClusterRam(tree, unsure, store), series, command)
    )


class _ClusterRam:
    """The OldRam in *tree*. *unsure*: the keys that were about to change at the kill. Raises StoreError."""

    def __init__(self, tree: EtcdTree, unsure: set[str], store: ObjectStore) -> None:
        self._tree = tree
        self._unsure = unsure
        self._implicit = directories_of(tree.objects) - tree.objects.keys() - {""}
        rows = [StoredObject(key, 0, 0, 0, NO_ETAG, 0) for key in self._implicit]
        rows += [
            StoredObject(key, int(row.ino), row.version, row.size, row.etag, row.at_ns, row.mode, mtime_ns=row.mtime_ns)
            for key, row in tree.objects.items()
        ]  # fmt: skip
        # for each directory with a pending save: the time of its first change
        self._saved_ns: dict[str, int] = {}
        for key, file in sorted(tree.files.items(), key=lambda item: item[1].ctime_ns):
            is_weights = kind_of(key, file.size, in_save=True) is WEIGHTS
            if self._is_pending(key) and (file.is_dir or is_weights):
                self._saved_ns.setdefault(parent_of(key), file.ctime_ns)
        unused = tree.unlisted - self._saved_ns.keys()
        self.survey = StoreSurvey(store, rows, (*unsure, *tree.files), unused)
        self.pending = set(filter(self._is_pending, {*tree.files, *self.survey.rows}))
        self._without_copy = {
            int(file.ino)
            for key, file in tree.files.items()
            if file.is_file and not file.holders and not tree.is_stored(key)
        }

    def find(self, key: str) -> Record | None:
        return self._tree.files.get(key)

    def is_synced(self, key: str) -> bool:
        return (file := self.find(key)) is not None and FileUse.SYNCED in usage_in(file.xattrs)

    def needs_object(self, row: StoredObject) -> bool:
        return row.ino in self._without_copy

    def has_digests(self, row: StoredObject) -> bool:
        return row.key in self._tree.objects and self._tree.objects[row.key].block_bytes > 0

    def _is_pending(self, key: str) -> bool:
        tree = self._tree
        if key in tree.files:
            return not (tree.is_stored(key) or key in self._implicit)
        is_renamed = key in tree.objects and tree.objects[key].ino in tree.names
        return is_renamed or key in self.survey.listed  # otherwise both sides have deleted it

    def unrecorded(self) -> Iterator[tuple[str, int]]:
        tree, survey = self._tree, self.survey
        roles = {role_in_job(key.removesuffix("/")) for key in tree.files if self._is_pending(key)}
        for key in filter(path_of_key, survey.new_keys()):
            if (parent := parent_of(key)) not in tree.unlisted or key in tree.files:
                yield key, 0
            elif parent in self._saved_ns and role_in_job(key.removesuffix("/")) in roles:
                # etcd never had all names here, so only its time tells that step_9/ is new
                yield key, self._saved_ns[parent]
        # step_16/ is pending, and a job without ckptfs has made it too
        for key in (
            (tree.files.keys() & survey.listed) - survey.rows.keys() - directories_of(self._unsure)
        ):
            if (info := survey.head(key)) and info.etag == PLAIN_DIRECTORY:
                yield key, 0

    def is_own_change(self, key: str) -> bool:
        file, old = self._tree.files.get(key), self._tree.objects.get(key)
        if file is None and key not in self._unsure:
            return False
        if key not in self.survey.listed:
            if key not in self._unsure or self._tree.is_stored(key):
                return False
            # An upload removes `.metadata` before it replaces the shards. Only a user removes last.pt.
            is_weights = old is not None and kind_of(key, old.size, in_save=True) is WEIGHTS
            return file is None or not is_weights
        if key.endswith("/") or (info := self.survey.head(key)) is None:
            return False
        meta = parse_metadata(info.meta, info.size)
        if file is None or key in self._unsure:
            return meta.version is not None
        # a lagging member of etcd lacks even the intent
        is_same = (meta.version, meta.mtime_ns, info.size) == (
            file.version,
            file.mtime_ns,
            file.size,
        )
        return is_same and not self._tree.is_stored(key)

    def refreshed(self, changes: Collection[OutsideChange]) -> dict[str, StoredObjectRecord]:
        rows = {}  # also those with a new mode, which is none of the changes
        for key, info in list(self.survey.infos.items()):
            if info is None or not self._tree.is_stored(key):
                continue
            file, old = self._tree.files[key], self._tree.objects[key]
            new = old
            if info.etag != old.etag and not file.is_dir:
                same = old.block_bytes and self.survey.head_if_same(key, old.size, old.blocks)
                if not same:
                    continue
                new = replace(old, etag=same.etag, at_ns=same.modified_ns)
            mode = parse_metadata(info.meta, info.size).mode
            if mode is not None and file.mode == old.mode and not stat.S_ISLNK(old.mode):
                new = replace(new, mode=stat.S_IFMT(old.mode) | mode)
            if new != old:
                rows[key] = new
        return rows


async def follow(etcd: Etcd, store: ObjectStore, verdict: StoreVerdict) -> None:
    """Brings the harmless changes into the cluster. Raises CkptfsError.

    Call it when all old arenas are mounted, before a node is elected and before a command starts.
    """
    changed = sorted({change.key for change in verdict.changes})
    if not (changed or verdict.refreshed):
        return
    arenas = await _await_settled(etcd)
    tree = await EtcdTree.read(etcd)
    for key, stored in verdict.refreshed.items():
        txn = Txn().put(records.object_key(stored.version, stored.ino, key), schema.encode(stored))
        if tree.is_stored(key) and stored.mode != tree.objects[key].mode:
            _put_inode(txn, replace(tree.files[key], mode=stored.mode), tree.names[stored.ino])
        await etcd.txn(txn)
    for key in reversed(changed):  # a directory after its entries
        await _forget(etcd, tree, key, arenas)
    inos = itertools.count(await take_arena_number(etcd) << NUMBER_BITS)
    importer = Importer(etcd, store, lambda count: list(itertools.islice(inos, count)))
    await for_each([key.removesuffix("/") for key in changed], importer.restore, THREADS)


async def _await_settled(etcd: Etcd) -> set[int]:
    """Waits until etcd has the changes of all live nodes. Returns their arenas."""
    while True:
        nodes = (await read_members(etcd)).values()
        if nodes and all(node.settled_ns for node in nodes):
            return {node.arena for node in nodes}
        await trio.sleep(POLL_S)


async def _forget(etcd: Etcd, tree: EtcdTree, key: str, arenas: set[int]) -> None:
    """Frees a name, and drops the record of its object."""
    txn = Txn()
    for record_key in tree.record_keys.get(key, ()):
        txn.delete(record_key)
    file = tree.files.get(key)
    # A directory stays for a file that was open at the kill.
    if file and not (
        file.is_dir and (await etcd.get_range(*below(records.names_head(file.ino))))[0]
    ):
        place, names = tree.places[key], tree.names[file.ino]
        names.remove(place)
        if not tree.is_stored(key) and arenas.intersection((file.writer, *file.holders)):
            names.append((place[0], kept := conflict_name(key)))
            say_warnings([Collision(key, LEFT_BY_KILL, kept.decode(errors="replace")).text()])
        txn.delete(records.name_key(place))
        txn.put(records.time_key(place[0]), records.encode(time.time_ns()))
        if file.is_dir:
            txn.delete(records.time_key(file.ino)).delete(records.sub_key(place[0], file.ino))
        _put_inode(txn, replace(file, links=len(names)), names)
    await etcd.txn(txn)


def _put_inode(txn: Txn, file: Record, names: list[Place]) -> None:
    for place in names:
        txn.put(records.name_key(place), records.encode(file))
    for arena in file.holders:
        txn.put(records.inbox_key(arena, file.ino), records.encode(file))
    if names:
        txn.put(records.where_key(file.ino), records.encode(names))
    else:
        txn.delete(records.where_key(file.ino)).delete(*below(records.copy_key(file.ino)))
