"""Compares the RAM that an earlier start on one node has left with its store. Slow to import.

Invariants:
- If the RAM counts (mount.run.restart.store_changes), it forgets each name that has changed, and lists again.
- A log that both sides have changed is the directory's. Its pending version gets a name beside it.
- Nothing here changes a user's file in the store.
"""

import contextlib
import stat
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

import msgspec

from fs import presence
from fs.cache.arena import DATA
from fs.metadata.bucket_entries import attr_from_metadata
from fs.metadata.database import IS_DIRECTORY, Index
from fs.metadata.object_table import ObjectTable, StoredObject
from fs.metadata.paths import ObjectKeys
from fs.metadata.store_identity import arena_id, earlier_ids, renew_arena_id
from fs.metadata.usage import FileUse, usage_of
from fs.storage.base import OWNER_BYTES, OWNER_KEY, ObjectInfo, ObjectStore, StoreError
from fs.storage.checksums import digest
from fs.storage.directory.tree import last_name, parent_of
from fs.storage.owner import Owner, last_owner
from fs.types import ROOT_INO, Attr
from mount.pending_uploads import find_pending_uploads
from mount.run.node.start_waits import is_outage
from mount.run.restart.store_changes import (
    COMPARED_BYTES,
    OutsideChange,
    StoreSurvey,
    StoreVerdict,
    compare_ram,
    conflict_name,
    with_retries,
    word_for,
)
from mount.system import disk_copy
from mount.system.run_dir import RunDir
from replicator.writeback.leftover_files import series_in
from replicator.writeback.transfer.collisions import LEFT_BY_KILL, Collision, record_collisions
from replicator.writeback.transfer.proof import KnownObject


def catch_up(run: RunDir, store: ObjectStore, command: Sequence[str] = ()) -> str:
    """Prepares an unmounted job for the next start. Returns why it cannot be used, or "".

    Raises StoreError if the store does not answer.
    """
    try:
        return with_retries(lambda: _catch_up(run, store, command))
    except Exception as error:  # the job can always start from the store
        if isinstance(error, StoreError) and is_outage(error):
            raise
        return f"they cannot be compared with the {word_for(store)} ({error})"


def _catch_up(run: RunDir, store: ObjectStore, command: Sequence[str]) -> str:
    uploads = find_pending_uploads(run)
    pending = {report.key for report in (uploads.unsaved + uploads.skipped if uploads else ())}
    with contextlib.closing(Index(run.index / "index.sqlite", check=False)) as index:
        if last_owner(store) not in (arena_id(index), *earlier_ids(index)):
            return f"another job has used the {word_for(store)} since, or it was replaced"
        if presence.exists(run.path / disk_copy.MARK):
            renew_arena_id(index)  # so that the copy counts no more if a snapshot brings it back
        ram = _NodeRam(index, run.arena / DATA, pending, store)
        verdict = compare_ram(ram, series_in(index), command)
        if not verdict.obstacle:
            ram.follow(verdict)
    return verdict.obstacle


class _NodeRam:
    """The OldRam in *index*, with its contents in *data*. Raises StoreError."""

    def __init__(self, index: Index, data: Path, pending: set[str], store: ObjectStore) -> None:
        self._index = index
        self._data = data
        self._objects = ObjectTable(index)
        self._paths = ObjectKeys(index)
        self._unsure = self._objects.unsure()
        self.survey = StoreSurvey(store, self._objects.all(), self._unsure, self._unopened())
        self.pending = {key for key in pending if not self._is_deleted_by_both(key)}

    def find(self, key: str) -> Attr | None:
        return self._paths.find(key)

    def _unopened(self) -> set[str]:
        """Returns the unlisted directories in which the mount has used no name."""
        query = (
            "SELECT ino FROM unlisted u WHERE NOT EXISTS(SELECT 1 FROM dentry WHERE parent=u.ino)"
        )
        prefixes = (self._paths.prefix(ino) for (ino,) in self._index.db.execute(query).fetchall())
        return {key for key in prefixes if key and not self._objects.has_entries(key)}

    def has_digests(self, row: StoredObject) -> bool:
        return self._objects.digests(row.ino, row.version) is not None

    def is_own_change(self, key: str) -> bool:
        if key not in self._unsure:
            return False
        wanted, info = self._unsure[key], self.survey.head(key)
        if wanted is None or info is None:
            return wanted is None and info is None
        return KnownObject.of(self._objects, wanted).matches(info)

    def is_synced(self, key: str) -> bool:
        attr = self._paths.find(key)
        return attr is not None and FileUse.SYNCED in usage_of(self._index, attr.ino)

    def _is_deleted_by_both(self, key: str) -> bool:
        """Returns whether the user has done a deletion that was pending."""
        row = self.survey.rows.get(key)
        if row is None or key in self.survey.listed:
            return False
        return self._paths.find(key) is None and not self._index.names(row.ino)

    def unrecorded(self) -> Iterator[tuple[str, int]]:
        unlisted = {ino for (ino,) in self._index.db.execute("SELECT ino FROM unlisted")}
        survey = self.survey
        own = (
            key for key, row in survey.rows.items() if not survey.is_foreign(row, self.has_digests)
        )
        used = set(map(parent_of, (*self.pending, *own)))
        data, info = survey.store.read(OWNER_KEY, OWNER_BYTES)  # this start may have released it
        renewed_ns = min(info.modified_ns, msgspec.json.decode(data, type=Owner).renewed_ns)
        for key in survey.new_keys():
            if self._directory_of(key) not in unlisted or self.find(key) is not None:
                yield key, 0
            elif parent_of(key) in used:
                yield key, renewed_ns  # the index never knew all names here, so only times tell

    def _directory_of(self, key: str) -> int | None:
        if not (prefix := parent_of(key)):
            return ROOT_INO
        attr = self._paths.find(prefix)
        return None if attr is None else attr.ino

    def refreshed(self, changes: Collection[OutsideChange]) -> dict[str, StoredObject]:
        rows = {}
        for key, old, *_ in changes:
            attr = self.find(key) if key in self.survey.listed else None
            if attr is None or not stat.S_ISREG(attr.mode) or attr.size > COMPARED_BYTES:
                continue
            if info := self.survey.head_if_same(key, attr.size, self._checksum(attr)):
                is_stored = old is not None and old.has_contents_of(attr)
                row = old if old and is_stored else StoredObject.of_version(key, attr)
                rows[key] = row._replace(etag=info.etag, at_ns=info.modified_ns)
        return rows

    def _checksum(self, attr: Attr) -> bytes:
        if attr.cached:
            path = self._data / str(attr.ino)
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                return digest(file.read(attr.size + 1))
        elif known := self._objects.digests(attr.ino, attr.version):
            return known.blocks
        return b""

    def needs_object(self, row: StoredObject) -> bool:
        attr = self._index.attr(row.ino)
        if attr is None or not stat.S_ISREG(attr.mode) or attr.cached:
            return False
        return not {one.key for one in self._objects.of(attr.ino)} >= {*self._paths.keys(attr.ino)}

    def _keep_beside(self, key: str) -> None:
        """Gives the pending version of a file a hidden name, under which the mount uploads it."""
        index, attr, parent = self._index, self._paths.find(key), self._directory_of(key)
        if attr is None or parent is None or not attr.cached:
            return
        name, kept = last_name(key), conflict_name(key)
        index.move_dentry(index.place(parent, name), index.place(parent, kept))
        index.db.execute("INSERT OR IGNORE INTO changed VALUES(?,?,0,0)", (attr.ino, attr.ctime_ns))
        record_collisions(index, [Collision(key, LEFT_BY_KILL, kept.decode(errors="replace"))])

    def follow(self, verdict: StoreVerdict) -> None:
        """Removes the changed names, and takes over new modes and records. The mount frees the inodes."""
        index, changes, pending = self._index, verdict.changes, self.pending
        contested = {change.key for change in changes if change.key in pending}
        index.reserve(len(contested))
        with index.transaction():
            for record in verdict.refreshed.values():
                self._objects.put(record)
                self._objects.mark_sure(record.key)
            for key in sorted(contested):
                self._keep_beside(key)
                self._objects.mark_sure(key)
            for key in sorted((change.key for change in changes if change.old), reverse=True):
                self._objects.drop(key)
                attr, parent = self._paths.find(key), self._directory_of(key)
                if attr is None or parent is None:
                    continue
                is_directory = stat.S_ISDIR(attr.mode)
                index.delete_dentry(*index.place(parent, last_name(key)))
                index.add_links(attr.ino, -attr.nlink if is_directory else -1, attr.ctime_ns)
                index.add_links(parent, -is_directory, attr.ctime_ns)
            for key, info in self.survey.infos.items():
                row = self._objects.get(key)
                attr = None if row is None or key in pending else index.attr(row.ino)
                if row and attr and info and not stat.S_ISLNK(attr.mode):
                    self._copy_mode(row, attr, info)
            index.db.execute("DELETE FROM unlisted")
            index.db.execute(
                f"INSERT INTO unlisted SELECT ino FROM inode WHERE nlink>0 AND {IS_DIRECTORY}"
            )

    def _copy_mode(self, row: StoredObject, attr: Attr, info: ObjectInfo) -> None:
        mode = attr_from_metadata(attr, info, None).mode
        if mode != row.mode:
            self._index.set_attr(attr._replace(mode=mode))
            self._objects.put(row._replace(mode=mode))
