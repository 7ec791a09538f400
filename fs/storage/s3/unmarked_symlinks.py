"""Finds the symlinks that the first release of ckptfs stored without markers.

Invariants:
- Only small objects from before `marked_since_ns` are examined. The owner record carries that time in its metadata.
- The smallest objects of a listing come first. The search ends at a batch without any object of that release, so the
  listing of other objects costs at most one batch of requests.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from fs.storage.base import ListedObject, ObjectInfo, StoreError
from fs.storage.object_metadata import PREFIX, is_symlink
from fs.types import SYMLINK_MAX_BYTES

SINCE_FIELD = PREFIX + "marked-since-ns"
BATCH_OBJECTS = 8
CACHED_OBJECTS = 4096


class UnmarkedSymlinks:
    """Examines listed objects with *head*."""

    def __init__(self, head: Callable[[str], ObjectInfo]) -> None:
        self._head = functools.lru_cache(CACHED_OBJECTS)(lambda listed: head(listed.key))
        self.marked_since_ns: int | None = None

    def learn(self, owner_record: ObjectInfo) -> None:
        """Notes since when symlinks have markers. Each release that writes an owner record also writes markers."""
        text = owner_record.meta.get(SINCE_FIELD, "")
        is_valid = text.isdecimal() and len(text) <= 20
        # HEAD rounds times down to seconds
        self.marked_since_ns = int(text) if is_valid else owner_record.modified_ns + 10**9

    def owner_metadata(self) -> dict[str, str]:
        """Returns the metadata for the next owner record."""
        return {} if self.marked_since_ns is None else {SINCE_FIELD: str(self.marked_since_ns)}

    def mark(self, objects: list[ListedObject]) -> list[ListedObject]:
        """Sets `maybe_symlink` of the symlinks among *objects*."""
        candidates = sorted(filter(self._is_candidate, objects), key=lambda listed: listed.size)
        symlinks: set[ListedObject] = set()
        with ThreadPoolExecutor(BATCH_OBJECTS, "ckptfs-symlinks") as pool:
            for start in range(0, len(candidates), BATCH_OBJECTS):
                batch = candidates[start : start + BATCH_OBJECTS]
                try:
                    metas = list(pool.map(self._metadata, batch))
                except RuntimeError:  # the system cannot start another thread
                    metas = list(map(self._metadata, batch))
                symlinks.update(
                    listed for listed, meta in zip(batch, metas, strict=True) if is_symlink(meta)
                )
                if not any(is_symlink(meta) or PREFIX + "xxh3-128" in meta for meta in metas):
                    break
        return [
            listed._replace(maybe_symlink=True) if listed in symlinks else listed
            for listed in objects
        ]

    def _is_candidate(self, listed: ListedObject) -> bool:
        is_old = self.marked_since_ns is None or listed.modified_ns < self.marked_since_ns
        return is_old and not listed.maybe_symlink and 0 < listed.size <= SYMLINK_MAX_BYTES

    def _metadata(self, listed: ListedObject) -> dict[str, str]:
        try:
            return self._head(listed).meta
        except StoreError:
            return {}  # the lookup of this name corrects its type
