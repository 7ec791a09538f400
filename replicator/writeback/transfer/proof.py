"""Decides whether an object is ours to replace or delete, and changes it only then.

Invariants:
- An object is deleted only if it has the recorded ETag, or the recorded contents under another ETag.
- A file that was saved here also replaces any other object that ckptfs wrote, because this mount owns the prefix. It
  replaces an unknown object of another program only if its name was created without asking the store.
- A new symlink replaces any symlink, and in a bucket a new tracker any tracker.
  Otherwise `latest` would keep naming a checkpoint that the job deletes.
- In a directory that the mount covers, new contents replace any file, as without ckptfs. A file that is not ours to
  replace is kept beside them.
- But a database that another program has changed keeps its name (replicator.writeback.transfer.lost_updates).
- A version never replaces the object that has replaced it.
"""

import logging
import stat
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from fs.checkpoints.kinds import POINTER, kind_of
from fs.checkpoints.pointers import MAX_POINTER_BYTES
from fs.metadata.object_table import ObjectTable, StoredObject
from fs.storage.base import (
    ABSENT,
    KeyTaken,
    ObjectInfo,
    ObjectMissing,
    ObjectProtected,
    ObjectStore,
    StoreError,
    StoreRefused,
    as_directory,
)
from fs.storage.checksums import Digests
from fs.storage.directory.attributes import is_plain
from fs.storage.directory.shared_logs import is_mixed
from fs.storage.directory.updated_files import LOCK, updates_of
from fs.storage.object_metadata import is_symlink, parse_metadata, rights_as_metadata
from replicator.writeback.transfer.collisions import (
    FORKED,
    INTERLEAVED,
    NOT_DELETED,
    OF_COLLEAGUE,
    OVERWRITTEN,
    PROTECTED,
    Collision,
)
from replicator.writeback.transfer.lost_updates import UpdateCheck, recorded_parts, replaces_unread

log = logging.getLogger("ckptfs.upload")

ATTEMPTS = 3


class KnownObject(NamedTuple):
    """The record of an object, and its checksums if they are known."""

    record: StoredObject
    digests: Digests | None

    @classmethod
    def of(cls, objects: ObjectTable, record: StoredObject) -> KnownObject:
        return cls(record, objects.digests(record.ino, record.version))

    def matches(self, info: ObjectInfo) -> bool:
        """Returns whether an object has these contents. A copy or re-encryption may have changed its ETag."""
        record = self.record
        if info.etag == record.etag or (info.key.endswith("/") and not info.size):
            return True
        meta = parse_metadata(info.meta, info.size)
        if meta.version != record.version:
            return False
        if self.digests is not None and meta.digests is not None:
            return meta.digests == self.digests
        has_size = info.size == record.size or stat.S_ISLNK(record.mode)
        return has_size and meta.mtime_ns == record.mtime_ns


def is_from_ckptfs(info: ObjectInfo) -> bool:
    """Returns whether ckptfs has written an object."""
    return parse_metadata(info.meta, info.size).version is not None


class GuardedChange:
    """The change of *key* to *wanted* (None: its deletion), with the evidence that *objects* has about the key."""

    def __init__(self, objects: ObjectTable, key: str, wanted: StoredObject | None) -> None:
        old = objects.get(key)
        self.attempts = 0
        self.collisions: list[Collision] = []
        self._key = key
        self._old = old
        self._parts = recorded_parts(objects, key)
        self._expect: str | None = ABSENT if old is None else old.etag
        self._deletes = wanted is None
        self._is_link = wanted is not None and stat.S_ISLNK(wanted.mode)
        self._is_tracker = bool(wanted and wanted.names) and kind_of(key, may_point=True) is POINTER
        self._known = [KnownObject.of(objects, each) for each in (old, wanted) if each is not None]
        self._is_new = self._is_unchecked = self._is_saved = self._is_in_place = False
        if wanted is not None:
            replaced = objects.replaced_version(key)
            self._is_new = replaced != (wanted.ino, wanted.version)
            is_first = old is None and replaced is None
            self._is_unchecked = is_first and objects.is_unchecked(wanted.ino)
            is_same = old is not None and (old.ino, old.version) == (wanted.ino, wanted.version)
            self._is_saved = self._is_new and not is_same and stat.S_ISREG(wanted.mode)
            self._is_in_place = bool(
                self._is_saved and old and objects.are_of_one_file(old, wanted)
            )

    def _is_ours(self, info: ObjectInfo) -> bool:
        if self._is_unchecked or (self._is_new and is_from_ckptfs(info)):
            return True
        if self._is_new and self._is_link and is_symlink(info.meta):
            return True
        return any(known.matches(info) for known in self._known)

    def _is_older_tracker(self, info: ObjectInfo) -> bool:
        return self._is_new and self._is_tracker and 0 < info.size <= MAX_POINTER_BYTES

    def _report(self, outcome: str, kept: str = "") -> None:
        self.collisions.append(Collision(self._key, outcome, kept))
        log.warning("%s", self.collisions[-1].text())

    def send(self, store: ObjectStore, request: Callable[[str | None], str]) -> str:
        """Calls *request* with the ETag to expect, and returns its result. Blocks.

        The object of another program stays: a deletion counts as done, and any other change raises StoreRefused.
        """
        self.attempts += 1
        updates, key = updates_of(store), self._key
        file = updates.find(key) if updates else None
        if updates is None or file is None:
            return self._send(store, request)
        if key == file.key + LOCK:  # the other program's lock stays
            yields = not self._deletes and (self._is_link or updates.fork_of(file.key))
            return self._send(store, request, partial(updates.fork, key) if yields else None)
        is_commit = self._is_saved or (self._deletes and key != file.key)
        if not (is_commit and file.may_commit_after(self._old.mtime_ns if self._old else 0)):
            updates.crossed.before_change(key)
            return self._send(store, request)
        check = UpdateCheck(store, updates, file, self._parts)
        if self._old and self._is_in_place and check.is_unchanged(*self._known[-1]):
            return self._old.etag  # if the file has changed, this ETag makes the mount follow
        is_empty = key == file.key and not self._known[-1].record.size  # it may be a lock
        file.has_commits |= not is_empty
        updates.crossed.before_change(key)
        with check.alone_or_forked():
            try:
                send = partial(self._send, store, request, partial(updates.fork, file.key))
                etag = send() if is_empty else check.send_watched(key, send)
            finally:
                if (fork := updates.fork_of(file.key)) and not is_empty:
                    self.collisions.append(Collision(file.key, FORKED, fork))
        if is_mixed(etag) and not fork:  # a program without locks has appended since the check
            self._report(INTERLEAVED)
        return etag

    def _send(
        self,
        store: ObjectStore,
        request: Callable[[str | None], str],
        fork: Callable[[], None] | None = None,
    ) -> str:
        """*fork*: gives the key another name in the store, instead of replacing the work of others."""
        url, directory = store.url(self._key), as_directory(store)
        # a user's mount shows all files as that user's, so the kernel has allowed the change
        if directory and self._is_in_place and directory.is_protected(self._key):
            self._report(OF_COLLEAGUE, directory.keep_beside(self._key))
        elif directory and self._is_saved and replaces_unread(updates_of(store), self._old):
            info = head_or_none(store, self._key)
            if info is not None and info.etag == self._expect:
                self._report(OVERWRITTEN, directory.keep_beside(self._key))
        if directory:
            old = self._old
            rights = rights_as_metadata(old.mode, old.uid, old.gid) if old else {}
            directory.earlier.note(self._key, rights, is_same_file=self._is_in_place)
        for _ in range(ATTEMPTS):
            try:
                return request(self._expect)
            except KeyTaken:
                info = head_or_none(store, self._key)
            except ObjectProtected:
                self._report(PROTECTED)
                return ""
            if info is not None and self._old is not None:
                info = unless_touched(store, self._old, info)
            if info is None:
                self._expect = ABSENT
            elif fork and is_plain(info.etag):
                fork()
                fork, self._expect = None, ABSENT
            elif self._is_ours(info) or (directory is None and self._is_older_tracker(info)):
                self._expect = info.etag or None  # some services have no ETags for directories
            elif self._deletes:
                self._report(NOT_DELETED)
                return ""
            elif directory and directory.is_covered and self._is_saved:
                # both sides have opened a lock file with O_TRUNC
                if info.size or self._known[-1].record.size or not self._is_in_place:
                    self._report(OVERWRITTEN, directory.keep_beside(self._key))
                self._expect = info.etag
            else:
                raise StoreRefused(
                    f"{url} was written by another program and is not overwritten: "
                    "rename or delete either the file or the object"
                )
        raise StoreError(f"{url} keeps changing")


def unless_touched(store: ObjectStore, record: StoredObject, info: ObjectInfo) -> ObjectInfo:
    """Returns *info*, or the recorded object if a user has changed only its time in a directory. Blocks."""
    directory = as_directory(store)
    if directory is None or is_plain(record.etag) or not is_plain(info.etag):
        return info
    directory.recognize(record.key, record.etag, record.mtime_ns)
    return head_or_none(store, record.key) or info


def head_or_none(store: ObjectStore, key: str) -> ObjectInfo | None:
    """Returns the metadata of an object; None if it does not exist. Blocks."""
    try:
        return store.head(key)
    except ObjectMissing:
        return None
