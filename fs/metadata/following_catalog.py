"""Catalog of a read-only mount, which follows the changes that a writer makes in the object store.

Invariants:
- Each listing, and each lookup of an unknown name, asks the store. So a program that has read a pointer finds all files
  that were uploaded before it.
- A known name is compared with the store again when it is used after `FRESH_S`.
- A replaced object gets a new inode, so an open file never mixes two versions.
- If the store does not answer, these calls wait: an old listing would lack the newest checkpoint.
"""

import stat
import time
from collections.abc import Callable

import trio

from fs.metadata.bucket_catalog import BucketCatalog
from fs.metadata.bucket_entries import (
    attr_from_metadata,
    listed_directory,
    listed_object,
    parse_page,
)
from fs.metadata.bucket_state import ROWS_AT_ONCE
from fs.metadata.catalog import LocalCatalog
from fs.metadata.database import FIRST_COOKIE
from fs.metadata.object_table import ObjectTable
from fs.metadata.paths import ObjectKeys
from fs.storage.base import HIDDEN, ListedObject, ObjectInfo, ObjectStore
from fs.storage.object_metadata import key_bytes
from fs.threads import in_slices, let_others_run
from fs.types import Attr, DirEntry, Op

FRESH_S = 2.0
NEVER_S = float("-inf")


class FollowingCatalog(BucketCatalog):
    """Shows the objects of *store*. *on_removed* frees an inode that has lost its name."""

    def __init__(
        self,
        local: LocalCatalog,
        objects: ObjectTable,
        paths: ObjectKeys,
        store: ObjectStore,
        on_removed: Callable[[Attr | None], None],
        *,
        timeout_s: float = 60.0,
    ) -> None:
        super().__init__(local, objects, paths, store, timeout_s=timeout_s)
        self.cache_timeout_s = 0.0
        self._objects = objects
        self._paths = paths
        self._on_removed = on_removed
        self._checked_s: dict[int, float] = {}  # inode -> start of the last request that showed it

    async def list_root(self) -> None:
        """Does nothing: no listing is used twice."""

    def _needs_listing(self, ino: int) -> bool:
        return False

    async def _read_early(self, ino: int) -> None:
        self._checked_s[ino] = trio.current_time()
        await super()._read_early(ino)

    async def lookup(self, parent: int, name: bytes, request: int = 0) -> Attr | None:
        known = self._index.child(parent, name)
        if known is None:
            await self.check_name(parent, name)
        elif known.is_provisional and not stat.S_ISDIR(known.mode):
            self._checked_s[known.ino] = trio.current_time()
            await super().lookup(parent, name, request)  # reads its metadata
            if self._index.child(parent, name) is None:  # a directory may have replaced it
                self._checked_s.pop(known.ino, None)
                await self.check_name(parent, name)
        elif not self._was_checked_after(known, trio.current_time() - FRESH_S):
            await self.check_name(parent, name)
        return await super().lookup(parent, name, request)

    async def listed(self, ino: int, after_cookie: int = 0, limit: int | None = None) -> None:
        await self._begin_listing(ino, after_cookie)
        await super().listed(ino, after_cookie, limit)

    async def entries(self, ino: int, after_cookie: int, limit: int) -> list[DirEntry]:
        await self._begin_listing(ino, after_cookie)
        return await super().entries(ino, after_cookie, limit)

    async def _begin_listing(self, ino: int, after_cookie: int) -> None:
        if after_cookie < FIRST_COOKIE:
            await self._check_directory(ino)

    def _was_checked_after(self, attr: Attr, time_s: float) -> bool:
        return self._checked_s.get(attr.ino, NEVER_S) > time_s

    # one name

    async def check_name(self, parent: int, name: bytes) -> None:
        """Makes a name match the store. Raises FsError."""
        key, began_s = self._paths.key(parent, name), trio.current_time()
        if key is None or key == HIDDEN or key_bytes(key) > self._store.limits.max_key_bytes:
            return
        listed, info, target = await self._find(key, self._index.child(parent, name))
        known = self._index.child(parent, name)
        if known is not None and self._was_checked_after(known, began_s):
            return
        if known is not None and not self._is_same(known, listed):
            await self._remove(parent, name)
        if listed is None or self._paths.key(parent, name) is None:
            return
        self._state.insert(parent, [(name, listed)])
        attr = self._index.child(parent, name)
        if attr is None or not self._is_same(attr, listed):
            return
        self._checked_s[attr.ino] = began_s
        if info is None:
            self._state.resolve_missing_object(attr.ino)
        elif attr.is_provisional:
            self._state.set_metadata(attr.ino, info, target)
        else:
            now = attr_from_metadata(attr, info, target)
            mode = stat.S_IFMT(attr.mode) | stat.S_IMODE(now.mode)
            with self._index.transaction():
                self._index.set_attr(attr._replace(mode=mode, uid=now.uid, gid=now.gid))

    async def _find(
        self, key: str, known: Attr | None
    ) -> tuple[ListedObject | None, ObjectInfo | None, bytes | None]:
        """Returns the entry under a path, the metadata of its object, and the target of a symlink."""
        keys = [key + "/", key] if known is None or stat.S_ISDIR(known.mode) else [key, key + "/"]
        for candidate in keys:
            if key_bytes(candidate) > self._store.limits.max_key_bytes:
                continue
            if candidate != key and known is None and not await self._has_objects(candidate):
                continue
            info, target = await self._listing.head_object(candidate)
            # An empty file proves to be the marker of a directory when objects appear below it.
            is_empty_file = info is not None and not info.size and candidate == keys[0] == key
            if is_empty_file and await self._has_objects(key + "/"):
                continue
            if info is not None:
                return listed_object(candidate, info), info, target
            if candidate != key and (known is None or await self._has_objects(candidate)):
                return listed_directory(candidate), None, None
        return None, None, None

    async def _has_objects(self, prefix: str) -> bool:
        page = await self._listing.list_page(prefix, None)
        return bool(page.objects or page.prefixes)

    def _is_same(self, attr: Attr, listed: ListedObject | None) -> bool:
        if listed is None or stat.S_ISDIR(attr.mode) != listed.key.endswith("/"):
            return False
        record = self._objects.get(listed.key)
        if stat.S_ISDIR(attr.mode):
            return True
        return record is not None and record.etag == listed.etag and not record.is_relinked(listed)

    # a directory

    async def _check_directory(self, ino: int) -> None:
        """Makes the entries of a directory those of the store."""
        prefix, began_s = self._paths.prefix(ino), trio.current_time()
        if prefix is None:
            return
        entries: dict[bytes, ListedObject] = {}
        token: str | None = ""
        while token is not None:
            page = await self._listing.list_page(prefix, token or None)
            for name, listed in parse_page(prefix, page)[0]:
                if name not in entries or listed.key.endswith("/"):
                    entries[name] = listed
            token = page.next_token
        cookie = 0
        while rows := self._local.scan(ino, cookie, ROWS_AT_ONCE):
            cookie = rows[-1].cookie
            async for row in in_slices(rows):
                attr = self._index.child(ino, row.name)
                if attr is None:
                    continue
                if self._was_checked_after(attr, began_s) or self._is_same(
                    attr, entries.get(row.name)
                ):
                    entries.pop(row.name, None)
                else:
                    await self._remove(ino, row.name)
        new = list(entries.items())
        for start in range(0, len(new), ROWS_AT_ONCE):
            await let_others_run()
            if self._paths.prefix(ino) is not None:
                self._state.insert(ino, new[start : start + ROWS_AT_ONCE])
        self._state.mark_listed(ino)

    async def _remove(self, parent: int, name: bytes) -> None:
        """Removes a name and everything below it. The local catalog does not suspend, so no call sees a part."""
        places = [(parent, name, self._index.child(parent, name))]
        for _, _, attr in places:
            if attr is not None and stat.S_ISDIR(attr.mode):
                places.extend(
                    (attr.ino, row.name, row.attr) for row in self._local.scan(attr.ino, 0, -1)
                )
        for directory, entry, attr in reversed(places):
            key = self._paths.key(directory, entry)
            if attr is None or key is None:
                continue
            is_directory = stat.S_ISDIR(attr.mode)
            with self._index.transaction():
                self._objects.drop(key + "/" if is_directory else key)
                self._objects.drop_digests(attr.ino)
            self._state.mark_listed(attr.ino)
            remove = self._local.rmdir if is_directory else self._local.unlink
            self._on_removed(await remove(directory, entry, time.time_ns(), Op(0, 0)))
            self._checked_s.pop(attr.ino, None)
        self._paths.invalidate()
