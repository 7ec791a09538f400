"""Imports the objects of an existing bucket into a new cluster.

Invariants:
- The import runs once, before any node serves files. So no directory is ever half filled, and deleted files do not
  come back. The large directory of a job is only marked, for replicator.writeback.cluster.directory_import.
- It can be interrupted and repeated, by any node or by several at once. Names that exist are left alone.
- When one node has finished, the transactions of the others fail: that node may have deleted or renamed files since.
- A key that cannot be a path (fs.metadata.bucket_entries) is logged, and stays in the bucket. So does an object `a`
  if there are objects below `a/`: as in a single mount, the directory gets the name.
- The root directory gets its configured owner and mode first, because objects without an owner inherit them.
- A directory without an object in a bucket gets a record with an empty ETag, so that no owner is recorded for it.
- Failed requests are retried. An object whose metadata the store refuses is imported for the mount's owner only.
"""

import contextlib
import functools
import itertools
import logging
import os
import stat
from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import NamedTuple

import trio

from fs.metadata.bucket_entries import (
    DIRECTORY_MODE,
    NO_ETAG,
    attr_from_listing,
    attr_from_metadata,
    closed_directory,
    listed_object,
    path_of_key,
    read_object,
)
from fs.metadata.object_table import StoredObject
from fs.storage.base import (
    OWNER_KEY,
    ListedObject,
    ObjectInfo,
    ObjectMissing,
    ObjectStore,
    StoreError,
    StoreRefused,
    TransferDamaged,
    as_directory,
)
from fs.storage.checksums import Digests
from fs.storage.intents import Repeat, finish_intents, once
from fs.storage.nested_stores import prefixes_above
from fs.storage.object_metadata import (
    PREFIX,
    parse_metadata,
)
from fs.storage.retry import Backoff, RetryDeadline
from fs.storage.store_size import is_large_directory
from fs.threads import for_each, run_in_thread
from fs.types import ROOT_NUMBER, Attr, InodeNumber
from replicator.cluster.etcd import Etcd, Txn, Unavailable, below
from replicator.cluster.names.model import records
from replicator.cluster.schema import IMPORTED_KEY, UNLISTED_KEY
from replicator.writeback.cluster.store_records import encode_object

log = logging.getLogger("ckptfs.tier")

CALLS_AT_ONCE = 16
ENTRIES_AT_ONCE = 16  # etcd accepts 128 operations in a transaction
LOG_EVERY_S = 2.0
PROGRESS_S = 2.0
RETRY_FOR_S = 60.0


class _Object(NamedTuple):
    """An object, or a directory without one. *parts*: its path. *listed_ns*: its time in the listing."""

    parts: tuple[bytes, ...]
    info: ObjectInfo
    target: bytes | None
    listed_ns: int


class _Found(NamedTuple):
    """An inode to create. *parts*: its path. *stored*: its object, if there is one, without the inode's number."""

    parts: tuple[bytes, ...]
    attr: Attr
    target: bytes | None
    stored: StoredObject | None = None
    digests: Digests | None = None

    def object_records(self) -> list[tuple[bytes, bytes]]:
        """Returns the record of the object, if there is one."""
        found = self.stored
        number = InodeNumber(self.attr.ino)
        return [] if found is None else [encode_object(found, number, self.digests)]


class _ImportEnded(Exception):
    """Another node has finished the import."""


class Importer:
    """Creates the files that the objects of *store* describe.

    *next_inos* returns unused inode numbers. *on_progress* is called every PROGRESS_S: an import may take hours.
    *patience_s*: for a silent store.
    """

    def __init__(
        self,
        etcd: Etcd,
        store: ObjectStore,
        next_inos: Callable[[int], list[int]],
        on_progress: Callable[[], None] = lambda: None,
        patience_s: float = RETRY_FOR_S,
    ) -> None:
        self._patience_s = max(patience_s, RETRY_FOR_S)
        self._on_progress = on_progress
        self._reported_s = 0.0
        self._logged_s = float("-inf")
        self._etcd = etcd
        self._store = store
        self._next_inos = next_inos
        self._directories: dict[tuple[bytes, ...], Attr] = {}  # with their numbers in the cluster
        self._is_first_import = False
        self.imported = 0
        self.warnings: list[str] = []

    async def run(
        self,
        *,
        is_job: bool = False,
        repeat: Repeat = once,
        root: Mapping[str, int] = MappingProxyType({}),
    ) -> None:
        """Imports the bucket, unless that was done before. Raises EtcdError, StoreError.

        *root*: the mode, uid and gid to give the root directory.
        """
        if await has_store_names(self._etcd):
            return
        await self._find_root(root)
        self.warnings = await run_in_thread(finish_intents, self._store, self._on_progress, repeat)
        is_large = is_job and await self._ask(functools.partial(is_large_directory, self._store))
        if is_large and await self._mark_root():
            return
        self._is_first_import = True
        with contextlib.suppress(_ImportEnded):
            await self._import("")
            await self._etcd.txn(Txn().put(IMPORTED_KEY, b"done"))
        if self.imported:
            message = "imported %d files and directories from %s"
            log.info(message, self.imported, self._store.describe())

    async def _find_root(self, wanted: Mapping[str, int]) -> None:
        """Reads the attributes of the root directory, after it has set those that are *wanted*."""
        key = records.name_key(records.ROOT_PLACE)
        while () not in self._directories:
            if (value := (await self._etcd.get(key))[0].value) is None:
                raise Unavailable("etcd has no root directory")
            old: records.Record = records.decode(key, value)
            mode = stat.S_IFDIR | wanted.get("mode", old.mode)
            uid, gid = wanted.get("uid", old.uid), wanted.get("gid", old.gid)
            new = records.replace(old, mode=mode, uid=uid, gid=gid)
            txn = Txn().require_value(key, value).put(key, records.encode(new))
            if new == old or (await self._etcd.txn(txn)).succeeded:
                self._directories[()] = _attr_of_directory(new)

    async def _mark_root(self) -> bool:
        """Leaves all names to their first use. Returns False if an import has begun, and must be finished."""
        key = records.name_key(records.ROOT_PLACE)
        if (root := (await self._etcd.get(key))[0].value) is None:
            raise Unavailable("etcd has no root directory")
        marked = records.replace(records.decode(key, root), target=records.UNLISTED_MARK)
        txn = (
            Txn().require_value(key, root).require_absent(UNLISTED_KEY).require_absent(IMPORTED_KEY)
        )
        txn.require_absent(*below(records.names_head(ROOT_NUMBER)))
        await self._etcd.txn(txn.put(key, records.encode(marked)).put(UNLISTED_KEY, b"done"))
        return await has_store_names(self._etcd)

    async def restore(self, key: str) -> None:
        """Recreates a deleted file or directory whose objects the store still has.

        Names that exist stay. Raises EtcdError, StoreError.
        """
        await self._find_root({})
        try:
            info = await self._ask(functools.partial(self._store.head, key))
            if not info.size and as_directory(self._store) is None:  # it may mark a directory
                await self._import(key + "/")
            await self._import_page([listed_object(key, info)])
        except ObjectMissing:
            await self._import(key + "/")

    async def _import(self, prefix: str) -> None:
        """Imports all objects below a prefix."""
        token: str | None = ""
        held: list[ListedObject] = []
        while token is not None:
            page = await self._ask(
                functools.partial(self._store.list, prefix, deep=True, token=token or None)
            )
            objects, token = held + page.objects, page.next_token
            directories = {above for listed in objects for above in prefixes_above(listed.key)}
            reached = max((listed.key for listed in objects), default="")
            held, decided = [], []
            for listed in objects:
                is_file = not listed.key.endswith("/")
                if is_file and listed.key + "/" in directories:
                    if listed.size:
                        url = self._store.url(listed.key)
                        log.warning("not imported, because a directory has its name: %s", url)
                elif is_file and token is not None and listed.key + "/" > reached:
                    held.append(listed)  # the next page may have objects below it
                else:
                    decided.append(listed)
            await self._import_page(decided)

    async def _import_page(self, objects: list[ListedObject]) -> None:
        found: list[_Object] = []

        async def describe(listed: ListedObject) -> None:
            described = await self._ask(functools.partial(self._describe, listed))
            if described is not None:
                found.append(described)
            self._report_progress()

        await for_each(objects, describe, CALLS_AT_ONCE)
        await self._create(found)

    async def _ask[T](self, request: Callable[[], T]) -> T:
        """Returns the result of a request. Raises StoreError if it is refused, or fails for too long."""
        backoff, deadline = Backoff(), RetryDeadline(self._patience_s)
        while True:
            try:
                return await run_in_thread(request)
            except StoreError as error:
                deadline.note(error)
                is_over = trio.current_time() > deadline.at_s
                if is_over or isinstance(error, ObjectMissing | StoreRefused):
                    raise
                if not backoff.attempts:
                    log.warning("%s; retrying", error)
            self._report_progress()
            await trio.sleep(min(backoff.next_s(), PROGRESS_S))

    def _report_progress(self) -> None:
        if trio.current_time() > self._reported_s + PROGRESS_S:
            self._reported_s = trio.current_time()
            self._on_progress()
        if trio.current_time() > self._logged_s + LOG_EVERY_S:
            self._logged_s = trio.current_time()
            log.info("imported %d files and directories so far", self.imported)

    def _describe(self, listed: ListedObject) -> _Object | None:
        """Reads the metadata of an object; None: it is left out. Runs in a thread."""
        parts = path_of_key(listed.key)
        if parts is None:
            log.warning(
                "not imported, because it cannot be a path: %s", self._store.url(listed.key)
            )
            return None
        try:
            info, target = read_object(self._store, listed.key)
        except ObjectMissing:
            # Only its metadata have shown that an empty object stands for a directory.
            is_empty_file = not listed.size and not listed.key.endswith("/")
            if is_empty_file and self._store.limits.has_aliases:
                return self._describe(listed._replace(key=listed.key + "/"))
            return None
        except TransferDamaged:  # a symlink whose target cannot be read
            info, target = self._store.head(listed.key), None
        except StoreRefused as error:
            self._require_access()
            log.warning("imported without its attributes: %s", error)
            meta = {PREFIX + "mode": "0700" if listed.key.endswith("/") else "0600"}
            meta[PREFIX + "uid"] = str(os.getuid())
            info, target = ObjectInfo(*listed[:4], meta), None
        return _Object(parts, info, target, listed.modified_ns)

    def _inode_of(self, new: _Object, ino: int) -> _Found:
        """Returns the inode that an object describes. Its directory must exist."""
        parts, info, target, listed_ns = new
        parent, is_bucket = self._directories[parts[:-1]], as_directory(self._store) is None
        if not is_bucket:  # see fs.metadata.bucket_entries.stored_parent
            parent = self._directories[()]._replace(mode=DIRECTORY_MODE)
        before = attr_from_listing(listed_object(info.key, info), parent, listed_ns)
        attr = attr_from_metadata(before, info, target)._replace(ino=ino)
        if info.etag == NO_ETAG and info.key.endswith("/") and not is_bucket:
            return _Found(parts, attr, target)
        stored = StoredObject(
            info.key, 0, attr.version, info.size, info.etag, listed_ns,
            attr.mode, attr.uid, attr.gid, attr.mtime_ns,
        )  # fmt: skip
        return _Found(parts, attr, target, stored, parse_metadata(info.meta, info.size).digests)

    def _require_access(self) -> None:
        """Raises StoreRefused if the store refuses all objects, and not only one."""
        with contextlib.suppress(ObjectMissing):
            self._store.head(OWNER_KEY)

    # creating

    async def _create(self, found: list[_Object]) -> None:
        """Creates inodes level by level, so that each parent exists before its entries."""
        wanted = {each.parts: each for each in (*self._parents(found), *found)}
        for each in list(wanted.values()) if as_directory(self._store) is not None else ():
            describe = functools.partial(closed_directory, self._store, each.info.key)
            if each.info.etag == NO_ETAG and (info := await self._ask(describe)):
                wanted[each.parts] = each._replace(info=info)
        by_depth = sorted(wanted.values(), key=_depth)
        for _, level in itertools.groupby(by_depth, _depth):
            while batch := list(itertools.islice(level, ENTRIES_AT_ONCE)):
                self._report_progress()
                missing = [each for each in batch if self._can_create(each)]
                new = list(
                    map(self._inode_of, missing, self._next_inos(len(missing)), strict=False)
                )
                if new:
                    await self._commit(new)

    def _parents(self, found: list[_Object]) -> Iterator[_Object]:
        """Yields the directories above *found* that are not known yet."""
        for each in found:
            for depth in range(1, len(each.parts)):
                parts = each.parts[:depth]
                if parts not in self._directories:
                    key = prefixes_above(each.info.key)[depth - 1]
                    info = ObjectInfo(key, 0, NO_ETAG, each.listed_ns, {})
                    yield _Object(parts, info, None, each.listed_ns)

    def _can_create(self, found: _Object) -> bool:
        has_parent = found.parts[:-1] in self._directories
        if not has_parent:
            where = b"/".join(found.parts).decode(errors="replace")
            log.warning("not imported, because its parent is a file: %s", where)
        return has_parent and found.parts not in self._directories

    async def _commit(self, found: list[_Found]) -> None:
        txn = Txn()
        if self._is_first_import:
            txn.require_absent(IMPORTED_KEY).require_absent(UNLISTED_KEY)
        for each in found:
            self._add(txn, each)
        if (await self._etcd.txn(txn)).succeeded:
            for each in found:
                self.imported += 1
                if stat.S_ISDIR(each.attr.mode):
                    self._directories[each.parts] = each.attr
        elif self._is_first_import and await has_store_names(self._etcd):
            raise _ImportEnded
        elif len(found) > 1:  # some of the names exist: create the others one by one
            for each in found:
                await self._commit([each])
        elif stat.S_ISDIR(found[0].attr.mode):
            await self._find_directory(found[0].parts)

    async def _find_directory(self, parts: tuple[bytes, ...]) -> None:
        """Finds a directory that already exists."""
        key = records.name_key(self._place(parts))
        kv, _ = await self._etcd.get(key)
        if kv.value is not None:
            record = records.decode(key, kv.value)
            if record.is_dir:
                self._directories[parts] = _attr_of_directory(record)

    def _place(self, parts: tuple[bytes, ...]) -> records.Place:
        return InodeNumber(self._directories[parts[:-1]].ino), parts[-1]

    def _add(self, txn: Txn, each: _Found) -> None:
        put_name(txn, self._place(each.parts), each.attr, each.target)
        for key, value in each.object_records():
            txn.put(key, value)


async def has_store_names(etcd: Etcd) -> bool:
    """Returns whether a cluster shows the files that its store had before it. Raises EtcdError."""
    for key in (IMPORTED_KEY, UNLISTED_KEY):
        if (await etcd.get(key))[0].value is not None:
            return True
    return False


def put_name(txn: Txn, place: records.Place, attr: Attr, target: bytes | None) -> None:
    """Adds a new inode, whose contents only the store has, under a name that must be free."""
    record = records.Record(
        InodeNumber(attr.ino), attr.mode, attr.uid, attr.gid, ctime_ns=attr.mtime_ns, mtime_ns=attr.mtime_ns,
        version=attr.version, size=attr.size, target=target,
    )  # fmt: skip
    name = records.name_key(place)
    txn.require_absent(name).put(name, records.encode(record))
    txn.put(records.where_key(record.ino), records.encode([place]))
    if record.is_dir:
        txn.put(records.time_key(record.ino), records.encode(attr.mtime_ns))
        txn.put(records.sub_key(place[0], record.ino), records.encode(1))


def _attr_of_directory(record: records.Record) -> Attr:
    return Attr(int(record.ino), record.mode, 2, record.uid, record.gid, 0, 0, 0, 0, 0, 0, 0)


def _depth(found: _Object) -> int:
    return len(found.parts)
