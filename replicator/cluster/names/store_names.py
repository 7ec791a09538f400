"""Asks the object store whether a directory has names that this node missed, while etcd is unreachable.

The store has no inode numbers, so such a name cannot be served. It fails with EIO, and never looks missing.

Invariants:
- A name that the store lacks can be created.
- The store also keeps deleted files: retained and safe checkpoints. So an object counts only if it may be newer than
  this node's listing, and if its file was written after this node saw the name disappear.
- A store that does not answer proves nothing. It is left out for `SILENT_S`, so that saving goes on.
"""

import functools
import logging
import math
from collections.abc import Callable

import trio

from fs.metadata.bucket_entries import parse_page
from fs.metadata.paths import ObjectKeys
from fs.storage.base import HIDDEN, ListedObject, ObjectMissing, ObjectStore, Page, StoreError
from fs.storage.object_metadata import parse_metadata
from fs.threads import for_each, run_in_thread
from fs.types import InodeNumber
from replicator.cluster.names.inodes import Inodes
from replicator.cluster.names.records import Place, name_key

log = logging.getLogger("ckptfs.cluster")

ANSWER_S = 5.0  # for all requests about one directory
SILENT_S = 60.0
CALLS_AT_ONCE = 16
# An object can seem older than its name: clocks differ, and a directory as a store shows when a file was written.
MARGIN_NS = 15 * 60 * 10**9


class StoreNames:
    """Compares the names in *inodes* with the objects in *store*."""

    def __init__(self, inodes: Inodes, store: ObjectStore) -> None:
        self._inodes = inodes
        self._cache = inodes.cache
        self._store = store
        self._silent_until_s = -math.inf

    async def find_unknown(self, directory: InodeNumber) -> set[bytes]:
        """Returns the names in a directory that this node takes for missing, but that may exist."""
        # a new ObjectKeys, because it caches paths, and other nodes move directories
        prefix = ObjectKeys(self._inodes.index).prefix(self._inodes.node(directory))
        if prefix is None or trio.current_time() < self._silent_until_s:
            return set()
        suspects: dict[ListedObject, bytes] = {}
        has_answered, problem = False, "no answer"

        def note_page(page: Page) -> None:
            nonlocal has_answered
            has_answered = True
            for name, entry in parse_page(prefix, page)[0]:
                if entry.key != f"{HIDDEN}/" and self._seems_missing((directory, name)):
                    suspects[entry] = name

        async def examine(entry: ListedObject) -> None:
            if await self._is_deleted((directory, suspects[entry]), entry):
                del suspects[entry]

        with trio.move_on_after(ANSWER_S):
            try:
                await self._list(prefix, note_page, deep=False)
                await for_each(suspects, examine, CALLS_AT_ONCE)
            except StoreError as error:
                problem = str(error)
        if not has_answered:
            log.warning("cannot ask the store for names; listings may be outdated: %s", problem)
            self._silent_until_s = trio.current_time() + SILENT_S
        return set(suspects.values())

    def _seems_missing(self, place: Place) -> bool:
        known = self._cache.get(name_key(place))
        is_absent = known is not None and known.value is None
        return is_absent and self._inodes.index.lookup(*place) is None

    async def _is_deleted(self, place: Place, entry: ListedObject) -> bool:
        """Returns whether the objects of a name are left from a deleted file or directory. Raises StoreError."""
        newest = entry

        def note_page(page: Page) -> None:
            nonlocal newest
            newest = max([newest, *page.objects], key=lambda listed: listed.modified_ns)

        if entry.key.endswith("/"):
            await self._list(entry.key, note_page, deep=True)
        if newest.modified_ns <= max(0, (self._cache.listed_ns(place[0]) or 0) - MARGIN_NS):
            return True
        removed_ns = self._cache.removed_ns(place)
        if removed_ns is None:
            return False
        try:  # a deleted checkpoint may have been uploaded after its removal
            info = await run_in_thread(self._store.head, newest.key, abandon_on_cancel=True)
        except ObjectMissing:
            return True
        return (parse_metadata(info.meta, info.size).mtime_ns or info.modified_ns) <= removed_ns

    async def _list(self, prefix: str, on_page: Callable[[Page], None], *, deep: bool) -> None:
        token: str | None = ""
        while token is not None:
            request = functools.partial(self._store.list, prefix, deep=deep, token=token or None)
            page = await run_in_thread(request, abandon_on_cancel=True)
            on_page(page)
            token = page.next_token
