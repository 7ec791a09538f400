"""Catalog of a mount whose bucket already holds objects; lists directories when they are first used.

Invariants:
- Before an operation, the catalog reads everything that the operation depends on from the object store. Then the
  local catalog executes it at once, in one transaction. So O_EXCL, ENOTEMPTY and rename behave as if the whole bucket
  were known.
- If the store does not answer, the operation waits, or fails with EIO after a timeout. It never gets "no such file",
  and creates no name: an append would replace the stored file.
- A lookup reads one name, and a listing reads one directory. Many lookups in one directory cause it to be listed.
- A listing shows only names and file types. The metadata of an object are read when a program looks it up. If programs
  look up one entry after another, the next ones are read in advance.
- Attributes are shown only when they are known, because the kernel caches them.
- Names that were renamed or removed here do not reappear. Their objects are known until the store has deleted them, and
  the names are remembered until their directory is listed.
- The catalog reads each object only once. replicator.writeback.others.arrivals reports the changes of other programs.

The kernel locks the directory during most operations. Calls from the control socket are not protected by such a lock.
"""

import contextlib
import logging
import stat
import time
from collections.abc import Callable, Iterable

import trio

from fs.errors import FsError, not_found
from fs.metadata.bucket_entries import listed_object
from fs.metadata.bucket_listing import BucketListing
from fs.metadata.bucket_state import BucketState
from fs.metadata.catalog import Inserted, LocalCatalog, Place
from fs.metadata.object_table import ObjectTable
from fs.metadata.paths import ObjectKeys
from fs.storage.base import ObjectInfo, ObjectStore, StoreError, as_directory
from fs.storage.single_flight import RetryingClient
from fs.storage.store_size import SMALL_NAMES
from fs.threads import run_in_thread
from fs.types import RENAME_EXCHANGE, ROOT_INO, Attr, DirEntry, Op

log = logging.getLogger("ckptfs.discovery")

RETRY_S = 5.0
CONCURRENCY = 16  # boto3 needs 1 to 3 ms of CPU time for each request, so more do not help
NAMELESS = b"/"
READ_AHEAD = 32  # entries whose metadata are read in advance
MAX_READ_AHEAD_DIRECTORIES = 64


class BucketCatalog:
    """Reads the names and metadata for an operation from the object store. Then the local catalog executes it.

    *timeout_s*: how long one operation retries if the store does not answer.
    *finish_upload*: see `BucketListing`.
    """

    is_shared = False

    def __init__(
        self,
        local: LocalCatalog,
        objects: ObjectTable,
        paths: ObjectKeys,
        store: ObjectStore,
        *,
        timeout_s: float = 60.0,
        finish_upload: Callable[[], None] = lambda: None,
    ) -> None:
        self.cache_timeout_s = local.cache_timeout_s
        self._local = local
        self._index = index = local.index
        self._store = store
        self._state = BucketState(index, objects, paths, store)
        client = RetryingClient(store, concurrency=CONCURRENCY, timeout_s=timeout_s)
        self._listing = BucketListing(index, paths, store, self._state, client, finish_upload)
        self._denied: set[int] = set()
        self._last_cookies: dict[int, int] = {}  # of the last entry looked up in each directory
        self._reading_ahead: set[int] = set()
        self._nursery: trio.Nursery | None = None
        self.is_unlisted = self._state.is_listing_pending
        # these need nothing from the store
        self.scan, self.set_attr, self.set_xattr = local.scan, local.set_attr, local.set_xattr
        self.link = local.link
        self.is_published, self.load_op_result = local.is_published, local.load_op_result

    def begin(self, *, remounted: bool = False) -> bool:
        """Prepares the database at startup; returns whether the contents of this store are unknown.

        *remounted*: False if only the worker was restarted.
        """
        return self._state.begin(self._store.describe(), remounted=remounted)

    async def run(self) -> None:
        """Lists the root directory, and runs the tasks that read metadata in advance."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.list_root)
            self._nursery = nursery
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    async def list_root(self) -> None:
        """Lists the root directory, so that the first user does not have to wait."""
        if (directory := as_directory(self._store)) is not None and directory.is_covered:
            with contextlib.suppress(StoreError):
                read = directory.readable_keys_in
                if (
                    len(await run_in_thread(read, "", SMALL_NAMES + 1, abandon_on_cancel=True))
                    > SMALL_NAMES
                ):
                    return  # the job may never need that
        while self._state.is_listing_pending(ROOT_INO):
            try:
                await self._listing.list_directories([ROOT_INO])
            except FsError:  # logged
                await trio.sleep(RETRY_S)

    def denies(self, parent: int, name: bytes) -> bool:
        """Returns whether a lookup would miss a name without asking the store."""
        return self._index.child(parent, name) is None and self._is_resolved(parent, name)

    def add(self, parent: int, name: bytes, info: ObjectInfo, target: bytes | None) -> bool:
        """Shows an object that another program has added, unless its name exists or was removed here."""
        if self._index.child(parent, name) is not None:
            return False
        self._state.insert(parent, [(name, listed_object(info.key, info))])
        if (attr := self._index.child(parent, name)) is None:
            return False
        self._state.set_metadata(attr.ino, info, target)
        with self._index.transaction():
            self._index.touch_directory(parent, time.time_ns())
        return True

    # the methods of Catalog

    async def lookup(self, parent: int, name: bytes, request: int = 0) -> Attr | None:
        """Returns the attributes of a name, or None if it does not exist.

        Raises FsError ENOENT instead if the kernel must not cache that.
        """
        found = await self._local.lookup(parent, name)
        if found is not None and not found.is_provisional:
            return found
        if not self._is_resolved(parent, name):
            self._read_ahead(parent, name)
            await self._resolve(parent, name)
        found = await self._local.lookup(parent, name)
        if found is None and request and self._needs_listing(parent) and as_directory(self._store):
            # the next worker could not know that the kernel has cached this, if the file appears
            raise not_found()
        return found

    def _read_ahead(self, parent: int, name: bytes) -> None:
        """If a program looks up one entry after another, starts to read the metadata of the next ones."""
        attr = self._index.child(parent, name)
        if self._nursery is None or attr is None or not attr.is_provisional:
            return
        if len(self._last_cookies) >= MAX_READ_AHEAD_DIRECTORIES:
            self._last_cookies.clear()
        cookie, last = self._state.cookie(parent, name), self._last_cookies.get(parent)
        self._last_cookies[parent] = cookie
        if last is None:
            return
        pending = self._state.metadata_pending_in(parent, last, 2 * READ_AHEAD)
        if pending[:1] != [attr.ino]:
            return
        for ino in pending[1 : READ_AHEAD + 1]:
            if ino not in self._reading_ahead:
                self._reading_ahead.add(ino)
                self._nursery.start_soon(self._read_early, ino)

    async def _read_early(self, ino: int) -> None:
        try:
            await self._listing.read_metadata([ino])
        except FsError:
            pass  # logged; the lookup of this entry tries again
        except Exception:
            log.exception("cannot read the metadata of inode %d in advance", ino)
        finally:
            self._reading_ahead.discard(ino)

    async def listed(self, ino: int, after_cookie: int = 0, limit: int | None = None) -> None:
        """Waits until `scan` returns the next *limit* entries after a cookie with all attributes (None: all entries).

        Exception: the attributes remain provisional if the store denies access to the metadata.
        """
        while self._needs_listing(ino):
            await self._listing.read_page(ino)
        count = -1 if limit is None else limit
        while unknown := self._readable(self._state.metadata_pending_in(ino, after_cookie, count)):
            await self._listing.read_metadata(unknown, denied=self._denied)

    def _readable(self, inos: Iterable[int]) -> list[int]:
        return [ino for ino in inos if ino not in self._denied]

    async def entries(self, ino: int, after_cookie: int, limit: int) -> list[DirEntry]:
        """Returns up to *limit* entries after a cookie, most with provisional attributes; [] at the end."""
        while True:
            rows = self._local.scan(ino, after_cookie, limit)
            if not rows and self._needs_listing(ino):
                await self._listing.read_page(ino)
                continue
            # only the metadata show for certain whether an object is a symlink
            symlinks = self._readable(
                row.attr.ino
                for row in rows
                if row.attr.is_provisional and stat.S_ISLNK(row.attr.mode)
            )
            if not symlinks:
                return rows
            await self._listing.read_metadata(symlinks, denied=self._denied)

    async def prepare_name(self, parent: int, name: bytes, op: Op) -> None:
        if self._needs_listing(parent) and not self._was_executed(op):
            await self._resolve(parent, name, check_empty=True)

    async def make(
        self, parent: int, name: bytes, new: Attr, target: bytes | None, inserted: Inserted, op: Op
    ) -> Attr:
        if not name.startswith(NAMELESS) and not self._was_executed(op):
            self._require_alive(parent)
        return await self._local.make(parent, name, new, target, inserted, op)

    async def unlink(self, parent: int, name: bytes, now_ns: int, op: Op) -> Attr | None:
        if not self._was_executed(op):
            await self._resolve(parent, name)
        done = await self._local.unlink(parent, name, now_ns, op)
        self._listing.note_absent(parent, name)
        return done

    async def rmdir(self, parent: int, name: bytes, now_ns: int, op: Op) -> Attr | None:
        if not self._was_executed(op):
            await self._resolve(parent, name, check_empty=True)
        done = await self._local.rmdir(parent, name, now_ns, op)
        self._listing.note_absent(parent, name)
        return done

    async def prepare_rename(self, source: Place, destination: Place, flags: int, op: Op) -> None:
        """Reads both names and each moved subtree, because its objects are renamed one by one."""
        if not self._was_executed(op):
            moved = [source, destination] if flags & RENAME_EXCHANGE else [source]
            while not (
                self._is_resolved(*source)
                and self._is_resolved(*destination, check_empty=True)
                and all(map(self._is_tree_resolved, moved))
            ):
                await self._resolve(*source)
                await self._resolve(*destination, check_empty=True)
                for place in moved:
                    await self._resolve_tree(place)

    async def rename(
        self, source: Place, destination: Place, flags: int, now_ns: int, op: Op
    ) -> Attr | None:
        done = await self._local.rename(source, destination, flags, now_ns, op)
        if not flags & RENAME_EXCHANGE:
            self._listing.note_absent(*source)
        return done

    def _was_executed(self, op: Op) -> bool:
        return op.resent and self._index.recorded_op(op.op_id) is not None

    def _require_alive(self, directory: int) -> None:
        attr = self._index.attr(directory)
        if attr is None or attr.nlink == 0:
            raise not_found("the directory has been removed")

    # reading from the store

    async def _resolve(self, parent: int, name: bytes, *, check_empty: bool = False) -> None:
        """Reads from the store until a name is known and, with *check_empty*, whether that directory is empty."""
        while not self._is_resolved(parent, name, check_empty=check_empty):
            attr = self._index.child(parent, name)
            if attr is None:
                await self._listing.find_name(parent, name)
            elif attr.is_provisional:
                await self._listing.read_metadata([attr.ino])
            else:
                await self._listing.read_page(attr.ino)

    def _needs_listing(self, ino: int) -> bool:
        """Returns whether a directory must be listed before its names are known."""
        return self._state.is_listing_pending(ino)

    def _is_resolved(self, parent: int, name: bytes, *, check_empty: bool = False) -> bool:
        attr = self._index.child(parent, name)
        if attr is None:
            return not self._needs_listing(parent) or self._listing.is_absent(parent, name)
        if attr.is_provisional:
            return False
        return not (
            check_empty
            and stat.S_ISDIR(attr.mode)
            and self._needs_listing(attr.ino)
            and self._index.is_empty(attr.ino)
        )

    def _is_tree_resolved(self, place: Place) -> bool:
        top = self._index.child(*place)
        if top is None or not stat.S_ISDIR(top.mode):
            return True
        return not (self._unlisted_below(top.ino) or self._state.metadata_pending_below(top.ino))

    def _unlisted_below(self, ino: int) -> list[int]:
        return [
            each for each in self._state.listing_pending_below(ino) if self._needs_listing(each)
        ]

    async def _resolve_tree(self, place: Place) -> None:
        """Reads the names and metadata of the whole subtree below a name."""
        top = self._index.child(*place)
        if top is None:
            return
        while unlisted := self._unlisted_below(top.ino):
            await self._listing.list_directories(unlisted)
        await self._listing.read_metadata(self._state.metadata_pending_below(top.ino))
