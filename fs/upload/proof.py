"""Decides whether an object is ours to replace or delete, and changes it only then.

Invariants:
- An object is deleted only if it has the recorded ETag, or the recorded contents under another ETag.
- A file that was saved here also replaces any other object that ckptfs wrote, because this mount owns the prefix. It
  replaces an unknown object of another program only if its name was created without asking the store.
- A new symlink replaces any symlink. Otherwise `latest` would keep naming a checkpoint that the job deletes.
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
    ObjectStore,
    StoreError,
    StoreRefused,
)
from fs.storage.checksums import Digests
from fs.storage.object_metadata import is_symlink, parse_metadata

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
        self._key = key
        self._expect: str | None = ABSENT if old is None else old.etag
        self._deletes = wanted is None
        self._is_link = wanted is not None and stat.S_ISLNK(wanted.mode)
        self._known = [KnownObject.of(objects, each) for each in (old, wanted) if each is not None]
        self._is_new = self._is_unchecked = False
        if wanted is not None:
            replaced = objects.replaced_version(key)
            self._is_new = replaced != (wanted.ino, wanted.version)
            is_first = old is None and replaced is None
            self._is_unchecked = is_first and objects.is_unchecked(wanted.ino)

    def _is_ours(self, info: ObjectInfo) -> bool:
        if self._is_unchecked or (self._is_new and is_from_ckptfs(info)):
            return True
        if self._is_new and self._is_link and is_symlink(info.meta):
            return True
        return any(known.matches(info) for known in self._known)

    def send(self, store: ObjectStore, request: Callable[[str | None], str]) -> str:
        """Calls *request* with the ETag to expect, and returns its result. Blocks.

        The object of another program stays: a deletion counts as done, and any other change raises StoreRefused.
        """
        url = store.url(self._key)
        self.attempts += 1
        for _ in range(ATTEMPTS):
            try:
                return request(self._expect)
            except KeyTaken:
                info = head_or_none(store, self._key)
            if info is None:
                self._expect = ABSENT
            elif self._is_ours(info):
                self._expect = info.etag or None  # some services have no ETags for directories
            elif self._deletes:
                log.warning("%s is not deleted, because another program has replaced it", url)
                return ""
            else:
                raise StoreRefused(
                    f"{url} was written by another program and is not overwritten: "
                    "rename or delete either the file or the object"
                )
        raise StoreError(f"{url} keeps changing")


def head_or_none(store: ObjectStore, key: str) -> ObjectInfo | None:
    """Returns the metadata of an object; None if it does not exist. Blocks."""
    try:
        return store.head(key)
    except ObjectMissing:
        return None
