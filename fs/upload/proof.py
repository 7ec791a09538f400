"""Decides whether an object is ours to replace or delete, and changes it only then.

Invariants:
- An object is deleted only if it has the recorded ETag, or the recorded contents under another ETag.
- A file that was saved here also replaces any other object that ckptfs wrote, because this mount owns the prefix. It
  replaces an unknown object of another program only if its name was created without asking the store.
- A new symlink replaces any symlink. Otherwise `latest` would keep naming a checkpoint that the job deletes.
- In a directory that the mount covers, new contents replace any file, as without ckptfs. A file that is not ours to
  replace is kept beside them.
- A version never replaces the object that has replaced it.
"""

from __future__ import annotations

import logging
import stat
from collections.abc import Callable
from typing import NamedTuple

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
from fs.storage.object_metadata import is_symlink, parse_metadata
from fs.upload.collisions import NOT_DELETED, OF_COLLEAGUE, OVERWRITTEN, PROTECTED, Collision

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
        self._expect: str | None = ABSENT if old is None else old.etag
        self._deletes = wanted is None
        self._is_link = wanted is not None and stat.S_ISLNK(wanted.mode)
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

    def _report(self, outcome: str, kept: str = "") -> None:
        self.collisions.append(Collision(self._key, outcome, kept))
        log.warning("%s", self.collisions[-1].text())

    def send(self, store: ObjectStore, request: Callable[[str | None], str]) -> str:
        """Calls *request* with the ETag to expect, and returns its result. Blocks.

        The object of another program stays: a deletion counts as done, and any other change raises StoreRefused.
        """
        url, directory = store.url(self._key), as_directory(store)
        self.attempts += 1
        # a user's mount shows all files as that user's, so the kernel has allowed the change
        if directory and self._is_in_place and directory.is_protected(self._key):
            self._report(OF_COLLEAGUE, directory.keep_beside(self._key))
        if directory and self._is_saved and self._old and is_plain(self._old.etag):
            directory.note_mode(self._key, self._old.mode)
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
            elif self._is_ours(info):
                self._expect = info.etag or None  # some services have no ETags for directories
            elif self._deletes:
                self._report(NOT_DELETED)
                return ""
            elif directory and directory.is_covered and self._is_saved:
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
