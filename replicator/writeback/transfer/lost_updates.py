"""Decides whether an upload would undo the commits of another program, and forks the file if so.

Invariant: no part of a database is replaced, extended or deleted in the store while any of its parts shows the work
of another program. See fs.storage.directory.updated_files.
"""

import contextlib
import time
from collections.abc import Callable, Iterator

from fs.metadata.object_table import ObjectTable, StoredObject
from fs.storage.base import ObjectInfo, ObjectMissing, ObjectStore, StoreError, as_directory
from fs.storage.checksums import Digests
from fs.storage.directory.attributes import is_plain
from fs.storage.directory.crossed_updates import HEAD_BYTES
from fs.storage.directory.shared_logs import is_mixed
from fs.storage.directory.updated_files import (
    LOCK,
    SHARED_MEMORY,
    SUFFIXES,
    UpdatedFile,
    UpdatedFiles,
    fingerprint,
)
from fs.storage.object_metadata import is_symlink, parse_metadata

LOCK_TRIES, LOCK_POLL_S = 20, 0.1  # the owner of a lock may only be reading
_SQLITE = b"SQLite format 3\0"


def recorded_parts(objects: ObjectTable, key: str) -> dict[str, StoredObject]:
    """Returns the records of the keys that may form a database with this one."""
    stems = (key.removesuffix(suffix) for suffix in SUFFIXES if key.endswith(suffix))
    rows = (objects.get(stem + suffix) for stem in stems for suffix in SUFFIXES)
    return {row.key: row for row in rows if row and row.etag}


def replaces_unread(updates: UpdatedFiles | None, old: StoredObject | None) -> bool:
    """Returns whether another program's version has come between the job's read and its write."""
    return bool(
        updates and old and is_plain(old.etag) and updates.unread.get(old.key) == old.mtime_ns
    )


class UpdateCheck:
    """Compares the parts of *file* with their *records*. All methods block, and raise StoreError."""

    def __init__(
        self,
        store: ObjectStore,
        updates: UpdatedFiles,
        file: UpdatedFile,
        records: dict[str, StoredObject],
    ) -> None:
        self._store = store
        self._updates = updates
        self._file = file
        self._records = records

    def is_unchanged(self, wanted: StoredObject, digests: Digests | None) -> bool:
        """Returns whether the job has only read a file that it had opened for writing."""
        old, key = self._records.get(wanted.key), wanted.key
        if old is None or digests is None or old.size != wanted.size:
            return False
        if (old.mtime_ns, old.mode, old.gid) != (wanted.mtime_ns, wanted.mode, wanted.gid):
            return False
        # Only a mapping leaves the time as it is, and SQLite writes through none.
        if is_plain(old.etag) and self._updates.read_head(key, len(_SQLITE)) == _SQLITE:
            return True
        return is_plain(old.etag) and self._updates.has_contents(key, digests)

    @contextlib.contextmanager
    def alone_or_forked(self) -> Iterator[None]:
        """Surrounds a change of one of the parts."""
        file, updates = self._file, self._updates
        with file.uploading:
            for _ in range(0 if updates.fork_of(file.key) else LOCK_TRIES):
                with updates.locked(file) as is_free:
                    if self._has_other_commits():
                        break
                    if is_free and not self._has_lock_link():
                        yield
                        return
                time.sleep(LOCK_POLL_S)
            updates.fork(file.key)
            yield

    def send_watched(self, key: str, send: Callable[[], str]) -> str:
        """Calls *send*, and then watches for a transaction that no lock has shown."""
        file, updates = self._file, self._updates
        if key == file.key:
            return updates.crossed.upload(key, send, self._is_foreign, is_edited=file.is_certain)
        return send()

    def _is_foreign(self, etag: str) -> bool:
        with contextlib.suppress(StoreError):
            now = self._store.head(self._file.key).etag
            return now != etag and not is_mixed(etag) and is_plain(now)
        return False

    def _head(self, key: str) -> ObjectInfo | None:
        try:
            return self._store.head(key)
        except ObjectMissing:
            return None

    def _has_other_commits(self) -> bool:
        keys = (self._file.key + one for one in SUFFIXES if one not in (LOCK, SHARED_MEMORY))
        return any(map(self._is_changed, filter(None, map(self._head, keys))))

    def _has_lock_link(self) -> bool:
        """Optuna and others lock with a symlink, which is safe on any NFS."""
        info = self._head(self._file.key + LOCK)
        return info is not None and is_symlink(info.meta) and self._is_changed(info)

    def _is_changed(self, info: ObjectInfo) -> bool:
        key, file, record = info.key, self._file, self._records.get(info.key)
        if record is not None and record.etag == info.etag:
            return not info.modified_ns % 10**9 and self._is_changed_within_second(info)
        if not is_plain(info.etag):
            return False  # a request of this mount, whose answer is not recorded yet
        if record is None:  # the mount may never have looked up an old sidecar
            return key == file.key or info.modified_ns > file.since_s * 1e9
        if not is_plain(record.etag) and (directory := as_directory(self._store)):
            directory.recognize(key, record.etag, record.mtime_ns)  # `touch` against a purge
            return (self._head(key) or info).etag != record.etag
        return True

    def _is_changed_within_second(self, info: ObjectInfo) -> bool:
        base, digests = self._file.base, parse_metadata(info.meta, info.size).digests
        if digests is not None:
            # a larger file is rarely stored within the second of its last write
            return info.size <= HEAD_BYTES and not self._updates.has_contents(info.key, digests)
        if info.key != self._file.key or base is None or base[0] != info.modified_ns:
            return False
        return base != fingerprint(info.modified_ns, self._updates.read_head(info.key))
