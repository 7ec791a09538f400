"""Finds the symlinks without markers: those of s3fs and geesefs, and of the first release of ckptfs.

Invariants:
- Small objects that look like symlinks are examined, whatever their age. That search ends at a batch without a symlink.
- Other small objects are examined only if they are from before `marked_since_ns`, the smallest first. The owner record
  carries that time in its metadata. That search ends at a batch without a symlink or an object of that release.
- So a page of other objects costs at most two batches of requests. The lookup of a name finds a missed symlink.
"""

import functools
import hashlib
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from fs.checkpoints.vocabulary import is_tracker
from fs.storage.base import HIDDEN, ListedObject, ObjectInfo, StoreError
from fs.storage.object_metadata import PREFIX, is_symlink
from fs.types import SYMLINK_MAX_BYTES

SINCE_FIELD = PREFIX + "marked-since-ns"
BATCH_OBJECTS = 8
CACHED_OBJECTS = 4096
_LINK_WORD = re.compile("last|latest|best|current|final|newest", re.IGNORECASE)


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

    def mark(self, objects: list[ListedObject], prefixes: list[str]) -> list[ListedObject]:
        """Sets `maybe_symlink` of the symlinks among *objects*. *prefixes*: the subdirectories beside them."""
        symlinks = self._search(_likely_symlinks(objects, prefixes), is_symlink)
        old = sorted(filter(self._is_candidate, objects), key=lambda listed: listed.size)
        symlinks |= self._search(old, lambda meta: is_symlink(meta) or PREFIX + "xxh3-128" in meta)
        return [
            listed._replace(maybe_symlink=True) if listed in symlinks else listed
            for listed in objects
        ]

    def _search(
        self, candidates: list[ListedObject], goes_on: Callable[[dict[str, str]], bool]
    ) -> set[ListedObject]:
        """Returns the symlinks among the first *candidates*. A batch follows if *goes_on* accepts any metadata."""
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
                if not any(map(goes_on, metas)):
                    break
        return symlinks

    def _is_candidate(self, listed: ListedObject) -> bool:
        is_old = self.marked_since_ns is None or listed.modified_ns < self.marked_since_ns
        return is_old and not listed.maybe_symlink and 0 < listed.size <= SYMLINK_MAX_BYTES

    def _metadata(self, listed: ListedObject) -> dict[str, str]:
        try:
            return self._head(listed).meta
        except StoreError:
            return {}  # the lookup of this name corrects its type


def _likely_symlinks(objects: list[ListedObject], prefixes: list[str]) -> list[ListedObject]:
    """Returns the small objects that are named like a pointer or contain a neighbour's name, the likeliest first."""
    keys = (*prefixes, *(listed.key for listed in objects))
    # The ETag of a small object is the MD5 of its bytes, unless it is encrypted with KMS.
    neighbours = {
        hashlib.md5(_name(key).encode(errors="replace"), usedforsecurity=False).hexdigest()
        for key in keys
    }

    def signs(listed: ListedObject) -> tuple[bool, bool, bool]:
        has_word = _LINK_WORD.search(_name(listed.key)) is not None
        return is_tracker(listed.key), listed.etag in neighbours, has_word

    small = (
        listed
        for listed in objects
        if listed.size <= SYMLINK_MAX_BYTES and not listed.maybe_symlink
        if not (listed.key.endswith("/") or listed.key.startswith(HIDDEN + "/"))
    )
    return sorted((listed for listed in small if any(signs(listed))), key=signs, reverse=True)


def _name(key: str) -> str:
    return key.removesuffix("/").rpartition("/")[2]
