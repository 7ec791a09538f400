"""Fills the new index of a cluster node whose old index has version 3.

Invariants:
- The names come from etcd, which other nodes may have changed since this node stopped. A backing file stays if it has
  the current version of its file.
- Changes that this node made while etcd was unreachable become offline changes
  (replicator.cluster.names.lost_by_etcd.settling).
- If etcd has lost data that this node has seen, nothing is converted: the lost files would count as deleted.
"""

import json
import stat
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fs import presence
from fs.metadata.database import FIRST_COOKIE, Index
from fs.types import ROOT_INO, ROOT_NUMBER, Attr, InodeNumber
from mount.upgrade.cluster import convert_cluster, read_cluster, read_old_history
from mount.upgrade.index_3 import copy_common, old_note
from replicator.cluster.cluster_state import ClusterState, Identity, WrongCluster
from replicator.cluster.etcd import Etcd, below
from replicator.cluster.names.cache.record_cache import RecordCache
from replicator.cluster.names.model import records
from replicator.cluster.names.model.content_versions import next_version
from replicator.cluster.names.model.records import (
    ROOT_PLACE,
    Found,
    Place,
    Record,
    name_key,
    where_key,
)
from replicator.cluster.schema import CONVERTED_KEY, ConversionRecord, decode, encode

_NAME = 0  # column `kind` of the table `dirty`: `ino` is a directory, and the name led to `base`
_SQL_CHANGED_OFFLINE = f"""
SELECT iif(kind={_NAME},base,ino) FROM old.dirty
UNION SELECT e.ino FROM old.dirty d JOIN old.dentry e ON e.parent=d.ino AND e.name=d.name WHERE kind={_NAME}
UNION SELECT ino FROM old.inode i JOIN old.cluster_inode c USING(ino) WHERE resident AND i.generation>c.generation
EXCEPT SELECT 0"""


async def copy_node(
    index: Index, data: Path, identity: Identity, etcd: Etcd, on_progress: Callable[[], None]
) -> None:
    """Converts the cluster if no other node has, and fills *index*. *data*: the backing files. Raises CkptfsError."""
    await _require_intact(index, identity, etcd)
    await convert_cluster(etcd, on_progress)
    kv, _ = await etcd.get(CONVERTED_KEY)
    arenas = decode(ConversionRecord, kv.key, kv.value or b"").arenas
    identity = identity._replace(number=arenas.get(identity.incarnation, identity.number))
    kvs, _ = await etcd.get_range(*below(b"name/"))
    names = {records.place_of(kv.key): decode(Record, kv.key, kv.value or b"") for kv in kvs}
    on_progress()
    with index.transaction():
        copy_common(index)
        ClusterState(index).set_identity(identity)
        _NodeIndex(index, data, identity.number, names).fill()


async def _require_intact(index: Index, identity: Identity, etcd: Etcd) -> None:
    cluster = await read_cluster(etcd)
    history, revision = await read_old_history(etcd)
    if (
        cluster is None
        or cluster.cluster_id != identity.cluster_id
        or history != json.loads(old_note(index, "cluster_eras") or b'[""]')[-1]
        or revision < int(old_note(index, "cluster_revision") or b"0")
    ):
        raise WrongCluster(
            f"cannot convert this cache: etcd has lost data of cluster {identity.cluster} since this node ran; "
            "mount it once with the previous version of ckptfs, or start with an empty cache (--set-aside)"
        )


class _NodeIndex:
    """Writes the *names* of etcd, and the offline changes of the old index. *arena*: the number of this arena."""

    def __init__(self, index: Index, data: Path, arena: int, names: dict[Place, Record]) -> None:
        self._index = index
        self._db = index.db
        self._data = data
        self._arena = arena
        self._names = names
        self._in_etcd = {record.ino: record for record in names.values()}
        self._cache = RecordCache(index, arena)
        self._written: set[InodeNumber] = set()  # files with contents that etcd does not know

    def fill(self) -> None:
        changed = {ino for (ino,) in self._db.execute(_SQL_CHANGED_OFFLINE)}
        before: dict[bytes, Any] = {}
        after: dict[bytes, Any] = {}
        for place, record in self._names.items():
            if record.ino not in changed:
                before[name_key(place)] = record
                before.setdefault(where_key(record.ino), []).append(place)
        for ino in sorted(changed):
            self._add_offline_change(ino, before, after)
        # with revision -1, any answer of etcd replaces a key
        self._cache.learn(Found(key, encode(value), -1, 0) for key, value in before.items())
        self._cache.change(after)
        places: dict[InodeNumber, list[Place]] = defaultdict(list)
        inodes: dict[InodeNumber, Record] = {}
        for key, record in (before | after).items():
            if isinstance(record, Record):
                places[record.ino].append(records.place_of(key))
                inodes[record.ino] = record
        for ino, record in inodes.items():
            self._insert_inode(record, places[ino])
        self._insert_names(places)

    # the old index

    def _old_attr(self, ino: InodeNumber) -> Attr | None:
        row = self._db.execute("SELECT * FROM old.inode WHERE ino=?", (ino,)).fetchone()
        return None if row is None else Attr._make(row[: len(Attr._fields)])

    def _old_places(self, ino: InodeNumber) -> list[Place]:
        query = "SELECT parent,name FROM old.dentry WHERE ino=?"
        return [ROOT_PLACE] if ino == ROOT_NUMBER else self._db.execute(query, (ino,)).fetchall()

    def _old_record(self, ino: InodeNumber) -> Record | None:
        attr = self._old_attr(ino)
        if attr is None:
            return None
        target = self._one("SELECT target FROM old.inode WHERE ino=?", ino)
        xattrs = dict(self._db.execute("SELECT name,value FROM old.xattr WHERE ino=?", (ino,)))
        known = self._in_etcd.get(ino, Record(ino, attr.mode))
        return Record(
            ino, attr.mode, attr.uid, attr.gid, len(self._old_places(ino)), attr.ctime_ns, attr.mtime_ns,
            attr.version, attr.size, known.writer, known.holders, attr.rdev, target, xattrs,
        )  # fmt: skip

    def _one(self, query: str, *values: object) -> Any:
        row = self._db.execute(query, values).fetchone()
        return None if row is None else row[0]

    # offline changes

    def _add_offline_change(
        self, ino: InodeNumber, before: dict[bytes, Any], after: dict[bytes, Any]
    ) -> None:
        """Adds the keys of an inode as this node last saw them in etcd, and as it has changed them."""
        places, mine = self._old_places(ino), self._old_record(ino)
        is_dirty = f"SELECT 1 FROM old.dirty WHERE kind={_NAME} AND ino=? AND name=?"
        lost = f"FROM old.dirty WHERE kind={_NAME} AND base=?"
        old_places = [place for place in places if not self._one(is_dirty, *place)]
        old_places += self._db.execute(f"SELECT ino,name {lost}", (ino,))
        version = self._one(
            f"SELECT generation FROM old.cluster_inode WHERE ino=? UNION ALL SELECT generation {lost}",
            ino, ino,
        )  # fmt: skip
        old = self._in_etcd.get(ino, mine)
        if old is not None and old_places:
            old = records.replace(old, version=version or 0)
            before |= {name_key(place): old for place in old_places}
            before[where_key(ino)] = old_places
            for place in old_places:
                after.setdefault(name_key(place), None)
        if mine is not None and places:
            if mine.is_file and mine.version != version:
                mine = self._as_written(mine, places)
            after |= {name_key(place): mine for place in places}
            for directory, _ in places:
                self._remember_path(directory)
        if {*places} != {*old_places}:
            after[where_key(ino)] = places or None

    def _as_written(self, mine: Record, places: list[Place]) -> Record:
        """Gives a file that was written here a version that loses only against a later write of another node."""
        self._written.add(mine.ino)
        rivals = filter(None, [self._in_etcd.get(mine.ino), *map(self._names.get, places)])
        is_outdated = any(
            rival.ctime_ns > mine.ctime_ns and rival.mtime_ns > mine.mtime_ns for rival in rivals
        )
        version = 0 if is_outdated else next_version(self._arena, mine.version)
        return records.replace(mine, version=version, writer=self._arena, holders=(self._arena,))

    def _remember_path(self, directory: InodeNumber) -> None:
        """Remembers the directories above a changed name, which other nodes may have removed."""
        while (record := self._old_record(directory)) and (places := self._old_places(directory)):
            self._cache.remember(places[0], record)
            directory = places[0][0]

    # the new index

    def _insert_inode(self, record: Record, places: list[Place]) -> None:
        attr = Attr(
            int(record.ino), record.mode, 2 if record.is_dir else len(places), record.uid, record.gid,
            record.rdev, record.size, 0, record.mtime_ns, record.mtime_ns, record.ctime_ns,
            record.version, int(not record.is_file),
        )  # fmt: skip
        if record.is_file:
            attr = self._with_contents(attr, record)
        elif record.is_dir:
            self._cache.remember(places[0], record)
        self._index.insert_inode(attr, int(places[0][0]) or ROOT_INO, record.target)
        for name, value in record.xattrs.items():
            self._index.set_xattr(attr.ino, name, value)

    def _with_contents(self, attr: Attr, record: Record) -> Attr:
        """Marks a file as cached if its backing file has the version of *record*."""
        old, backing = self._old_attr(record.ino), self._data / str(attr.ino)
        if (
            old is None
            or not old.cached
            or not stat.S_ISREG(old.mode)
            or not presence.exists(backing)
        ):
            return attr
        if self._one("SELECT 1 FROM old.overwritten WHERE ino=?", attr.ino):
            return attr  # open here when another node closed a later version
        if old.version == record.version or record.ino in self._written:
            self._db.execute(
                "INSERT INTO main.digest SELECT ino,generation,size,block_bytes,blocks FROM old.digest"
                " WHERE ino=? AND generation=?",
                (attr.ino, attr.version),
            )
            # the mount compares these with the backing file to find writes after the last close
            return attr._replace(cached=1, size=old.size, mtime_ns=old.mtime_ns)
        # this node may have published the version, and stopped before it got the answer
        status = backing.stat()
        is_same = (status.st_size, status.st_mtime_ns) == (record.size, record.mtime_ns)
        return attr._replace(cached=int(is_same and record.writer == self._arena))

    def _insert_names(self, places: dict[InodeNumber, list[Place]]) -> None:
        rows = [(*place, ino) for ino in places if ino != ROOT_NUMBER for place in places[ino]]
        self._db.executemany(
            "INSERT INTO main.dentry(cookie,parent,name,ino) VALUES(?,?,?,?)",
            ((cookie, *row) for cookie, row in enumerate(rows, FIRST_COOKIE)),
        )
        self._db.execute("UPDATE main.meta SET value=value+? WHERE key='cookie'", (len(rows),))
