"""Sends the LIST and HEAD requests for the bucket catalog and stores the results.

Invariants:
- A response only adds unknown entries. Names that were created or removed while the request ran stay as they are.
- The next reader of a directory continues its listing with the next page. After a restart of the worker, the listing
  starts again.
- Without a timeout, an error counts only if the store still lists its top directory. Otherwise the whole store has
  failed, as with expired credentials or an unmounted filesystem, and the request waits.
"""

import contextlib
import errno
import logging
import math
import stat
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

import trio

from fs.errors import FsError
from fs.metadata.bucket_entries import (
    Entry,
    closed_directory,
    listed_directory,
    listed_object,
    parse_page,
    read_object,
    split_page,
)
from fs.metadata.bucket_state import ROWS_AT_ONCE, BucketState
from fs.metadata.catalog import Place
from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys
from fs.metadata.store_identity import UNFINISHED_NOTE
from fs.storage.base import (
    ListedObject,
    ObjectInfo,
    ObjectMissing,
    ObjectStore,
    Page,
    StoreError,
    TransferDamaged,
    as_directory,
)
from fs.storage.object_metadata import key_bytes
from fs.storage.single_flight import WAIT_CAP_S, AccessDenied, RetryingClient, SingleFlight
from fs.threads import for_each, run_in_thread

log = logging.getLogger("ckptfs.discovery")

# after this many lookups in a directory, each further one also reads a page of its listing
MAX_LONE_PROBES = 16
MAX_ABSENT = 1 << 16

Call = Callable[[], Awaitable[None]]


class ClosedDirectory(AccessDenied):
    """A directory store works, but this user may not list one of its directories."""


async def lists_top(store: ObjectStore) -> bool:
    """Returns whether a store works, so that an error concerns only the key of its request."""
    try:
        await run_in_thread(store.list, "", abandon_on_cancel=True)
    except StoreError:
        return False
    return True


class BucketListing:
    """Reads names and metadata from *store* into *state*.

    *finish_upload*: precedes the first request of a mount that has begun during an outage of its store.
    Raises FsError EIO (AccessDenied if the store refuses), and ENOSPC if the database is full.
    """

    def __init__(
        self,
        index: Index,
        paths: ObjectKeys,
        store: ObjectStore,
        state: BucketState,
        client: RetryingClient,
        finish_upload: Callable[[], None],
    ) -> None:
        self._index = index
        self._paths = paths
        self._store = store
        self._state = state
        self._client = client
        self._finish_upload = finish_upload
        self._is_unfinished = bool(index.note(UNFINISHED_NOTE))
        self._flights = SingleFlight()
        self._absent: OrderedDict[Place, None] = OrderedDict()
        self._probes: Counter[int] = Counter()
        # for each directory being listed: the token of the next page, and the objects held back by `split_page`
        self._progress: dict[int, tuple[str, list[ListedObject]]] = {}
        self._logged: set[int] = set()  # directories whose unusable keys have been logged

    def is_absent(self, parent: int, name: bytes) -> bool:
        """Returns whether a name is known not to exist in an unlisted directory."""
        if (parent, name) in self._absent:
            self._absent.move_to_end((parent, name))
            return True
        key = self._paths.key(parent, name)
        if key is None or key_bytes(key) > self._store.limits.max_key_bytes:
            return True
        return self._state.is_removed(key)

    def note_absent(self, parent: int, name: bytes) -> None:
        """Records that a name does not exist, so that the answer to a running request does not show it again."""
        if self._state.is_listing_pending(parent):
            self._absent[parent, name] = None
            if len(self._absent) > MAX_ABSENT:
                self._absent.popitem(last=False)

    async def find_name(self, parent: int, name: bytes) -> None:
        """Reads one name of an unlisted directory from the store. The caller then looks it up again."""
        await self._flights.join(("probe", parent, name), partial(self._probe, parent, name))

    async def read_page(self, ino: int) -> None:
        """Reads the next page of an unlisted directory. The caller then looks again."""
        await self._flights.join(("page", ino), partial(self._read_page, ino))

    async def list_directories(self, inos: Iterable[int]) -> None:

        async def all_pages(ino: int) -> None:
            while self._state.is_listing_pending(ino):
                await self.read_page(ino)

        await self._run_all(partial(all_pages, ino) for ino in inos)

    async def read_metadata(self, inos: Iterable[int], *, denied: set[int] | None = None) -> None:
        """Reads the metadata of inodes. *denied* collects the inodes for which the store denies access."""

        async def one(ino: int) -> None:
            try:
                await self._flights.join(("head", ino), partial(self._read_metadata, ino))
            except AccessDenied:
                if denied is None:
                    raise
                denied.add(ino)

        await self._run_all(partial(one, ino) for ino in inos)

    async def _run_all(self, calls: Iterable[Call]) -> None:
        await for_each(calls, lambda call: call(), self._client.concurrency)

    async def _ask[T](self, action: str, key: str, call: Callable[[], T]) -> T:
        while self._is_unfinished:
            await self._flights.join(UNFINISHED_NOTE, self._finish)
        return await self._ask_patiently(action, key, call)

    async def _finish(self) -> None:
        await self._ask_patiently("finishing the last upload to", "", self._finish_upload)
        self._index.set_note(UNFINISHED_NOTE, b"")
        self._is_unfinished = False

    async def _ask_patiently[T](self, action: str, key: str, call: Callable[[], T]) -> T:
        while self._client.timeout_s == math.inf:
            with contextlib.suppress(FsError):  # logged
                return await self._client.ask(action, key, call)
            if await lists_top(self._store):
                break  # ask once more: the outage may have just ended
            await trio.sleep(WAIT_CAP_S)
        return await self._client.ask(action, key, call)

    # a page of a directory

    async def _read_page(self, ino: int) -> None:
        prefix = self._paths.prefix(ino)
        if prefix is None:
            self._state.mark_listed(ino)
            return
        token, _ = self._progress.get(ino, (None, []))
        try:
            page = await self.list_page(prefix, token)
        except AccessDenied as error:
            if as_directory(self._store) is not None and await lists_top(self._store):
                raise ClosedDirectory(errno.EIO, error.strerror or "") from None
            raise
        await self._store_page(ino, prefix, page)

    async def list_page(self, prefix: str, token: str | None) -> Page:
        return await self._ask("listing", prefix, lambda: self._store.list(prefix, token=token))

    async def _store_page(self, ino: int, prefix: str, page: Page) -> None:
        """Stores the names of a page."""
        if not self._state.is_listing_pending(ino):
            return
        if ino not in self._progress and all(found.key != prefix for found in page.objects):
            self._state.resolve_missing_object(ino)
        _, held = self._progress.get(ino, ("", []))
        page, held = split_page(page, held)
        entries, invalid = parse_page(prefix, page)
        if invalid and ino not in self._logged:
            self._logged.add(ino)
            log.warning(
                "%s: ignoring objects whose keys are not valid file names, for example %r",
                self._store.url(prefix),
                invalid[0],
            )
        for start in range(0, len(entries), ROWS_AT_ONCE):
            if start:
                await trio.lowlevel.checkpoint()
            self._insert(ino, entries[start : start + ROWS_AT_ONCE])
        if page.next_token is not None:
            self._progress[ino] = page.next_token, held
            return
        self._state.mark_listed(ino)
        self._progress.pop(ino, None)
        self._probes.pop(ino, None)

    def _insert(self, parent: int, entries: list[Entry]) -> None:
        """Stores entries that are still unknown."""
        if not self._state.is_listing_pending(parent):
            return
        unknown = [entry for entry in entries if (parent, entry[0]) not in self._absent]
        for hidden in self._state.insert(parent, unknown):
            log.warning(
                "%s: hidden by a directory of the same name; rename the object to make it visible",
                self._store.url(hidden.key),
            )

    # one name

    async def _probe(self, parent: int, name: bytes) -> None:
        """Reads one name: the object itself, and in parallel the objects below it."""
        key = self._paths.key(parent, name)
        if key is None:
            return
        found: list[tuple[ObjectInfo | None, bytes | None]] = []
        pages: list[Page] = []

        async def head_object() -> None:
            found.append(await self.head_object(key))

        async def list_below() -> None:
            below = key_bytes(key) + 1 < self._store.limits.max_key_bytes
            pages.append(await self.list_page(key + "/", None) if below else Page([], [], None))

        calls: list[Call] = [head_object, list_below]
        self._probes[parent] += 1
        if self._probes[parent] > MAX_LONE_PROBES:
            calls.append(partial(self.read_page, parent))
        await for_each(calls, lambda call: call(), len(calls))
        [(info, target)], [page] = found, pages
        entries: list[Entry] = []
        if page.objects or page.prefixes:
            entries.append((name, listed_directory(key + "/")))
        if info is not None:
            entries.append((name, listed_object(key, info)))
        self._insert(parent, entries)
        attr = self._index.child(parent, name)
        if attr is None:
            self.note_absent(parent, name)
        elif stat.S_ISDIR(attr.mode):
            await self._store_page(attr.ino, key + "/", page)
        elif info is not None:
            self._state.set_metadata(attr.ino, info, target)

    # metadata

    async def _read_metadata(self, ino: int) -> None:
        attr = self._index.attr(ino)
        if attr is None or not attr.is_provisional:
            return  # read meanwhile
        if (parent := self._state.unread_parent(ino)) is not None:
            await self.read_metadata([parent])
        found = self._state.object_of(ino)
        info, target = (None, None) if found is None else await self.head_object(found.key)
        if info is None and found is not None and as_directory(self._store) is not None:
            key = found.key
            info = await self._ask("asking for", key, lambda: closed_directory(self._store, key))
        if info is not None:
            self._state.set_metadata(ino, info, target)
            return
        # Only its metadata have shown that an empty object stands for a directory.
        marker, places = None, self._index.parents(ino)
        if found is not None and found.may_mark_directory and self._store.limits.has_aliases:
            marker, _ = await self.head_object(found.key + "/")
        self._state.resolve_missing_object(ino)
        for parent, name in places:
            if marker is not None and self._paths.key(parent, name) == marker.key[:-1]:
                self._state.insert(parent, [(name, listed_directory(marker.key))])

    async def head_object(self, key: str) -> tuple[ObjectInfo | None, bytes | None]:
        """Returns an object's metadata (None: no such object) and, if it is a symlink, its target."""
        try:
            return await self._ask("asking for", key, lambda: read_object(self._store, key))
        except ObjectMissing:
            return None, None
        except TransferDamaged as error:
            raise FsError(errno.EIO, str(error)) from error
