"""Compares the RAM that an earlier start of a job has left with its directory store. Slow to import.

Invariants:
- The RAM counts only if its start was the last owner of the store, and nothing has changed there that its uploads
  would replace or its recovery would rely on. It then forgets each name that has changed, and lists again.
- A log that both sides have changed is the directory's. Its pending version gets a name beside it.
- RAM that does not count keeps only contents that never reached the store.
- Nothing here changes a user's file in the store.
"""

from __future__ import annotations

import contextlib
import functools
import os
import stat
import time
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from fs.cache.arena import DATA, HELD
from fs.checkpoints.names import is_log
from fs.checkpoints.records import SeriesRecord, may_hold_weights, unpack
from fs.checkpoints.writes import role_in_job
from fs.keeper.keeper import FOLLOWED, NOTES
from fs.keeper.local_site import NOTE
from fs.metadata.bucket_entries import attr_from_metadata, path_of_key
from fs.metadata.database import IS_DIRECTORY, Index
from fs.metadata.object_table import ObjectTable, StoredObject
from fs.metadata.paths import ObjectKeys, paths_above
from fs.metadata.store_identity import arena_id
from fs.storage.base import HIDDEN, OWNER_KEY, ObjectInfo, StoreError, StoreRefused
from fs.storage.checksums import digest
from fs.storage.directory.attributes import is_plain
from fs.storage.directory.outside_changes import NAME_BYTES
from fs.storage.directory.store import DirectoryStore
from fs.storage.directory.tree import last_name, parent_of
from fs.storage.object_metadata import is_symlink, parse_metadata
from fs.types import PROVISIONAL, ROOT_INO, Attr
from fs.upload.collisions import LEFT_BY_KILL, Collision, record_collisions
from fs.upload.proof import KnownObject, head_or_none, unless_touched
from mount.launcher.job.claim import last_owner
from mount.pending_uploads import find_pending_uploads
from mount.system.run_dir import RunDir

UNSAVED = "unsaved"  # a folder in an arena that was set aside: its files under their paths
THREADS = 16
COMPARED_BYTES = 1 << 20
RETRIES, RETRY_S = 10, 1.0


class OutsideChange(NamedTuple):
    """A key that another program has changed. *old*: its record; None if it is new."""

    key: str
    old: StoredObject | None = None
    size: int = 0


def find_obstacle(
    changes: Collection[OutsideChange], pending: Collection[str], series: Collection[SeriesRecord]
) -> str | None:
    """Returns a changed key that keeps the RAM from counting. *pending*: the keys that it would change. Pure."""
    needed = {path for key in pending for path in paths_above(key)}
    for record in series:
        for checkpoint in record.checkpoints():
            files = *checkpoint.files, *checkpoint.pointers
            needed |= {file.key for file in files} - set(checkpoint.carried)
    roles = {role_in_job(above) for path in needed for above in paths_above(path)}
    safe_ns = max((one.store.safe.saved_ns for one in series if one.store.safe), default=0)
    for key, old, size in changes:
        path = key.removesuffix("/")
        if is_log(key):
            continue  # slurm-8.out is new, and the batch script has appended to train.log
        if path in needed:
            return key  # the user has edited `latest`, or deleted the newest checkpoint
        if old is None:
            if (key != path or may_hold_weights(key, size)) and role_in_job(path) in roles:
                return key  # step_6/ was saved without ckptfs
        elif key == path and old.mtime_ns >= safe_ns:
            is_input = is_plain(old.etag) and not may_hold_weights(key, old.size)
            if not is_input:
                return key  # it may be part of a save that no record names yet
        # Otherwise the user has edited config.yaml, or deleted step_1/ to get below the quota.
    return None


def catch_up(run: RunDir, directory: str) -> str:
    """Prepares an unmounted job for the next start. Returns why it cannot be used, or ""."""
    try:
        return _catch_up_with_retries(run, DirectoryStore(directory))
    except Exception as error:  # the job can always start from the directory
        return f"they cannot be compared with the directory ({error})"


def _catch_up_with_retries(run: RunDir, store: DirectoryStore) -> str:
    for _ in range(RETRIES):
        try:
            return _catch_up(run, store)
        except StoreRefused:
            raise
        except StoreError:
            time.sleep(RETRY_S)
    return _catch_up(run, store)


def _catch_up(run: RunDir, store: DirectoryStore) -> str:
    uploads = find_pending_uploads(run)
    pending = {report.key for report in (uploads.unsaved + uploads.skipped if uploads else ())}
    with _opened(run) as index:
        if last_owner(store) != arena_id(index):
            return "another job has used the directory since, or it was replaced"
        comparison = _Comparison(index, store)
        pending = {key for key in pending if not comparison.is_deleted_by_both(key)}
        changes = [*comparison.changed(), *comparison.added(pending)]
        same = comparison.rewritten(changes, run.arena / DATA)
        changes = [change for change in changes if change.key not in same]
        if key := find_obstacle(changes, pending, _series_in(index)) or comparison.moved(changes):
            return f"{key} has changed in the directory since"
        comparison.forget(changes, pending, same.values())
    return ""


def _opened(run: RunDir) -> contextlib.closing[Index]:
    return contextlib.closing(Index(run.index / "index.sqlite", check=False))


def _series_in(index: Index) -> list[SeriesRecord]:
    rows = index.db.execute("SELECT key,value FROM note WHERE key GLOB ?", (NOTE + "*",))
    others = NOTE + NOTES, NOTE + FOLLOWED
    return [unpack(SeriesRecord, data) for key, data in rows if key not in others]


class _Comparison:
    """Compares the records of objects in *index* with *store*. Raises StoreError."""

    def __init__(self, index: Index, store: DirectoryStore) -> None:
        self._index = index
        self._store = store
        self._objects = ObjectTable(index)
        self._paths = ObjectKeys(index)
        self._unsure = self._objects.unsure()
        self._rows = {
            row.key: row for row in self._objects.all() if not row.key.startswith(HIDDEN + "/")
        }
        directories = {
            f"{path}/".lstrip("/")
            for key in ("", *self._rows, *self._unsure)
            if not key.startswith(HIDDEN + "/")
            for path in paths_above(key.rpartition("/")[0])
        }
        self._known = directories | self._rows.keys()
        self._listed: set[str] = set()
        with ThreadPoolExecutor(THREADS) as pool:
            # From the top down: NFS may answer ESTALE for a directory that another client has removed.
            level = {""}
            while level:
                entries = {key for keys in pool.map(self._keys_in, level) for key in keys}
                self._listed |= entries
                level = entries & directories
            # Of most files of a data set, the index has only the name.
            read = {key for key, row in self._rows.items() if row.version != PROVISIONAL}
            asked = list(read | self._unsure.keys())
            self._infos = dict(zip(asked, pool.map(self._head, asked), strict=True))

    def _keys_in(self, prefix: str) -> Collection[str]:
        with _unless_private():
            return self._store.keys_in(prefix)
        return ()

    def _head(self, key: str) -> ObjectInfo | None:
        if key not in self._listed:
            return None
        with _unless_private():
            info, row = head_or_none(self._store, key), self._rows.get(key)
            return unless_touched(self._store, row, info) if row and info else info
        return None

    def _is_own_change(self, key: str) -> bool:
        """Returns whether a key shows the result of a request that was running at the kill."""
        if key not in self._unsure:
            return False
        wanted, info = self._unsure[key], self._infos[key]
        if wanted is None or info is None:
            return wanted is None and info is None
        return KnownObject.of(self._objects, wanted).matches(info)

    def is_deleted_by_both(self, key: str) -> bool:
        """Returns whether the user has done a deletion that was pending."""
        row = self._rows.get(key)
        if row is None or key in self._listed:
            return False
        return self._paths.find(key) is None and not self._index.names(row.ino)

    def changed(self) -> Iterator[OutsideChange]:
        """Yields the objects that were edited, replaced or removed."""
        for key, row in self._rows.items():
            is_same = key in self._listed
            if is_same and key in self._infos and not key.endswith("/"):
                info = self._infos[key]
                is_same = info is not None and info.etag == row.etag
            if not (is_same or self._is_own_change(key)):
                yield OutsideChange(key, row)

    def added(self, pending: Collection[str]) -> Iterator[OutsideChange]:
        """Yields the new entries of known directories."""
        unlisted = {ino for (ino,) in self._index.db.execute("SELECT ino FROM unlisted")}
        own = (key for key, row in self._rows.items() if row.etag and not is_plain(row.etag))
        used = set(map(parent_of, (*pending, *own)))
        renewed = self._store.status(OWNER_KEY)
        for key in sorted(self._listed - self._known):
            parent = self._directory_of(key)
            # The index never knew all names of an unlisted directory, so only their times tell.
            is_unseen = parent in unlisted and self._paths.find(key) is None
            if self._is_own_change(key) or (is_unseen and parent_of(key) not in used):
                continue
            if parent is None:  # the job has deleted or renamed its directory
                yield OutsideChange(parent_of(key))
            with _unless_private():
                if (status := self._store.status(key)) is None:
                    continue
                if not (is_unseen and renewed and status.st_ctime_ns < renewed.st_mtime_ns):
                    yield OutsideChange(key, size=status.st_size)

    def _directory_of(self, key: str) -> int | None:
        if not (prefix := parent_of(key)):
            return ROOT_INO
        attr = self._paths.find(prefix)
        return None if attr is None else attr.ino

    def rewritten(self, changes: Collection[OutsideChange], data: Path) -> dict[str, StoredObject]:
        """Returns new records for the small files that have the same bytes in the store and in the mount."""
        rows = {}
        for key, old, _ in changes:
            attr = self._paths.find(key)
            if attr is None or not stat.S_ISREG(attr.mode) or attr.size > COMPARED_BYTES:
                continue
            info = self._infos.get(key) or self._head(key)
            if info is None or info.size != attr.size or is_symlink(info.meta):
                continue
            with _unless_private(), contextlib.suppress(FileNotFoundError):
                file = self._store.open_object(key)
                stored, _ = file.read(0, attr.size + 1)
                if attr.cached:
                    with (data / str(attr.ino)).open("rb") as cached:
                        is_same = cached.read(attr.size + 1) == stored
                else:
                    known = self._objects.digests(attr.ino, attr.version)
                    is_same = known is not None and known.blocks == digest(stored)
                if is_same:
                    is_stored = old is not None and old.has_contents_of(attr)
                    row = old if old and is_stored else StoredObject.of_version(key, attr)
                    rows[key] = row._replace(etag=file.info.etag, at_ns=file.info.modified_ns)
        return rows

    def moved(self, changes: Collection[OutsideChange]) -> str | None:
        """Returns a changed key whose object a pending rename or link needs, because the RAM has no copy."""
        for key, old, _ in changes:
            attr = None if old is None else self._index.attr(old.ino)
            if attr is not None and stat.S_ISREG(attr.mode) and not attr.cached:
                stored = {row.key for row in self._objects.of(attr.ino)}
                if not stored.issuperset(self._paths.keys(attr.ino)):
                    return key
        return None

    def _keep_beside(self, key: str) -> None:
        """Gives the pending version of a file a hidden name, under which the mount uploads it."""
        index, attr, parent = self._index, self._paths.find(key), self._directory_of(key)
        if attr is None or parent is None or not attr.cached:
            return
        name = last_name(key)
        kept = b".%s.conflict-%x" % (name[:NAME_BYTES], time.time_ns())
        index.move_dentry(index.place(parent, name), index.place(parent, kept))
        index.db.execute("INSERT OR IGNORE INTO changed VALUES(?,?,0,0)", (attr.ino, attr.ctime_ns))
        record_collisions(index, [Collision(key, LEFT_BY_KILL, kept.decode(errors="replace"))])

    def forget(
        self,
        changes: Collection[OutsideChange],
        pending: Collection[str],
        rewritten: Collection[StoredObject],
    ) -> None:
        """Removes the changed names, and takes over new modes and records. The mount frees the inodes."""
        index = self._index
        contested = {change.key for change in changes if change.key in pending}
        index.reserve(len(contested))
        with index.transaction():
            for record in rewritten:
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
            for key, info in self._infos.items():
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


@contextlib.contextmanager
def _unless_private() -> Iterator[None]:
    """Ignores that this user may not read an entry."""
    try:
        yield
    except StoreRefused as error:
        if not isinstance(error.__cause__, PermissionError):
            raise


def keep_only_unsaved(run: RunDir, directory: str) -> bool:
    """Frees the uploaded contents of an unmounted job, and names the others in UNSAVED. Returns whether any are left.

    Raises CkptfsError, OSError.
    """
    store, has_any = DirectoryStore(directory), False
    by_time = functools.cache(lambda: _keys_by_size_and_second(store))
    with _opened(run) as index:
        index.index_names()
        objects, paths = ObjectTable(index), ObjectKeys(index)
        for path in list((run.arena / HELD).glob("*-*")):
            ino, _, version = path.name.partition("-")
            if ino.isdigit() and version.isdigit() and objects.is_durable(int(ino), int(version)):
                _remove(path)
        for path in list((run.arena / DATA).iterdir()):
            attr = index.attr(int(path.name))
            if attr is None or not attr.cached:
                _remove(path)  # some blocks of a download
                continue
            keys = paths.current_keys(attr.ino)
            status = path.stat() if path.exists() else path.lstat()  # its disk may be away
            is_closed = (status.st_size, status.st_mtime_ns) == (attr.size, attr.mtime_ns)
            # A node of a cluster may not know the names of its replicas.
            likely = keys or by_time().get((attr.size, attr.mtime_ns // 10**9), [])
            if is_closed and _was_uploaded(store, objects, attr, likely, is_named=bool(keys)):
                with index.transaction():
                    index.set_cached(attr.ino, 0, 0)
                _remove(path)
            elif status.st_size:
                has_any = True
                for names in filter(None, map(path_of_key, keys)):
                    link = run.arena.joinpath(UNSAVED, *map(os.fsdecode, names))
                    with contextlib.suppress(OSError):  # the contents stay without that name
                        link.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                        if path.is_symlink():  # its relative target would not work there
                            link.symlink_to(path.resolve())
                        else:
                            os.link(path, link)
    return has_any or any((run.arena / HELD).iterdir())


def _keys_by_size_and_second(store: DirectoryStore) -> dict[tuple[int, int], list[str]]:
    """Groups the objects of one page of a listing, which bounds the cost in a huge directory."""
    keys: dict[tuple[int, int], list[str]] = {}
    for listed in store.list("", deep=True).objects:
        keys.setdefault((listed.size, listed.modified_ns // 10**9), []).append(listed.key)
    return keys


def _remove(path: Path) -> None:
    """Removes a name of the arena. The last one takes its contents on a disk with it."""
    if path.is_symlink() and path.lstat().st_nlink == 1:
        with contextlib.suppress(OSError):
            path.resolve().unlink()
    path.unlink()


def _was_uploaded(
    store: DirectoryStore, objects: ObjectTable, attr: Attr, keys: list[str], *, is_named: bool
) -> bool:
    """Returns whether the store has a version, or had it under its name until the user decided otherwise."""
    recorded = [row.key for row in objects.of(attr.ino) if row.has_contents_of(attr)]
    if not set(recorded).isdisjoint(keys):
        return True
    for key in (*keys, *recorded):  # in a cluster, only the elected node knows all uploads
        with contextlib.suppress(StoreError):
            info = store.head(key)
            meta = parse_metadata(info.meta, info.size)
            if (meta.version, meta.mtime_ns, info.size) == (attr.version, attr.mtime_ns, attr.size):
                # two shards of one save can agree in all of these
                known = objects.digests(attr.ino, attr.version)
                if is_named or (known is not None and known == meta.digests):
                    return True
    return False
