"""Imports the names of a large directory store into a cluster when they are used. Runs on the publishing node.

Invariants:
- A directory keeps its mark until etcd has all its names. So any publishing node can continue an import.
- No directory below one without a mark has a mark, and no marked one moves. So its path is the same in the store.
- One transaction writes a name and the record of its object. This node also learns both at once: it would delete an
  object without a name, and take a name without an object for lost.
- A key with a record or a pending change is not imported. So no deleted or renamed file returns.
"""

import stat
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

import trio

from fs.metadata.bucket_entries import (
    NO_ETAG,
    attr_from_listing,
    attr_from_metadata,
    listed_directory,
    path_of_key,
)
from fs.metadata.paths import paths_above
from fs.storage.base import HIDDEN, OWNER_KEY, ObjectInfo, ObjectStore, PlainDirectory, StoreRefused
from fs.storage.directory.attributes import PLAIN_DIRECTORY
from fs.storage.directory.tree import last_name, parent_of
from fs.storage.object_metadata import PREFIX, key_bytes, key_part, parse_metadata
from fs.threads import for_each, run_in_thread
from fs.types import ROOT_INO, Attr, InodeNumber
from replicator.cluster.etcd import Unavailable
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model import records
from replicator.writeback.change_notices import ChangeNotices
from replicator.writeback.cluster.bucket_import import CALLS_AT_ONCE, ENTRIES_AT_ONCE, put_name
from replicator.writeback.cluster.leader import Leader
from replicator.writeback.cluster.store_records import encode_object
from replicator.writeback.others.arrivals import Arrival, read_arrival
from replicator.writeback.publisher import Publisher
from replicator.writeback.transfer.proof import head_or_none

FEW_NAMES = 256  # the lookup of one name imports all of a directory with at most these
STEP_NAMES = 4 * ENTRIES_AT_ONCE
MAX_BEGUN = 64


@dataclass
class _Progress:
    """The import of one directory during a *term*. *left*: the keys to import; None before its listing."""

    term: int
    left: deque[str] | None = None
    is_large: bool = False
    lock: trio.Lock = field(default_factory=trio.Lock)


def _read(store: ObjectStore, key: str, root: Attr) -> Arrival | None:
    """Like `read_arrival`, but a listing describes an entry that cannot be opened. It must not hide the others."""
    try:
        return read_arrival(store, key, root)
    except StoreRefused:
        head_or_none(store, OWNER_KEY)  # raises if the store refuses all objects
        page = store.list(parent_of(key), after=key[:-1])
        listed = next((one for one in page.objects if one.key == key), None)
        if key in page.prefixes:
            listed = listed_directory(key)._replace(etag=PLAIN_DIRECTORY)
        if listed is None:
            raise
    info = ObjectInfo(*listed[:4], {PREFIX + "mode": "0700" if key.endswith("/") else "0600"})
    attr = attr_from_listing(listed, root, 0)
    return Arrival(info, attr_from_metadata(attr, info, None), None)


class DirectoryImport:
    """Imports from *store*. All methods raise StoreError, EtcdError and FsError, and can then be repeated."""

    def __init__(
        self,
        store: PlainDirectory,
        metadata: ClusterMetadata,
        leader: Leader,
        publisher: Publisher,
        notices: ChangeNotices,
    ) -> None:
        self._store = store
        self._metadata = metadata
        self._cache = metadata.cache
        self._index = metadata.index
        self._leader = leader
        self._publisher = publisher
        self._transfer = publisher.transfer
        self._notices = notices
        self._begun: dict[InodeNumber, _Progress] = {}

    async def import_name(self, directory: InodeNumber, name: bytes, until_s: float) -> bool:
        """Imports one name, if the store has it. Returns False if the time has ended before."""
        progress = self._progress_of(directory)
        async with progress.lock:
            if (prefix := self._unlisted_prefix(directory)) is None:
                return True
            if progress.left is None and not progress.is_large:
                await self._list(progress, prefix, FEW_NAMES + 1)
            if progress.is_large:
                path = prefix + key_part(name)
                await self._import(directory, [path, path + "/"])
                return True
        return await self.import_entries(directory, until_s)

    async def import_entries(self, directory: InodeNumber, until_s: float) -> bool:
        """Imports all names in a directory. Returns False, after some progress, if the time has ended."""
        progress = self._progress_of(directory)
        while True:
            async with progress.lock:  # for one step, so that lookups need not wait for all
                if (prefix := self._unlisted_prefix(directory)) is None:
                    self._begun.pop(directory, None)
                    return True
                if progress.left is None:
                    await self._list(progress, prefix, None)
                if left := progress.left:
                    keys = [left[number] for number in range(min(STEP_NAMES, len(left)))]
                    await self._import(directory, keys)
                    for _ in keys:
                        left.popleft()
                if not left:
                    self._require_term(progress.term)
                    await self._weaken_mark(directory)
            if trio.current_time() > until_s:
                return False

    async def import_tree(self, top: InodeNumber, until_s: float) -> bool:
        """Imports all names below a directory. Returns False, after some progress, if the time has ended."""
        waiting = [top]
        while waiting:
            if not await self.import_entries(waiting[-1], until_s):
                return False
            if self._prefix(waiting[-1]) is None:
                waiting.pop()
            elif below := self._cache.marked_in(waiting[-1]):
                waiting += below
            else:
                await self._weaken_mark(waiting.pop())
        return True

    def _progress_of(self, directory: InodeNumber) -> _Progress:
        progress = self._begun.pop(directory, None)
        if progress is None or progress.term != self._leader.term:
            progress = _Progress(self._leader.term)
        for oldest in list(self._begun)[:-MAX_BEGUN]:
            if not self._begun[oldest].lock.locked():
                del self._begun[oldest]
        self._begun[directory] = progress
        return progress

    def _require_term(self, term: int) -> None:
        if not self._leader.is_here or self._leader.term != term:
            raise Unavailable("this node is no longer the elected node")

    def _prefix(self, directory: InodeNumber) -> str | None:
        return self._transfer.paths.prefix(self._index.node_ids.node(directory))

    def _unlisted_prefix(self, directory: InodeNumber) -> str | None:
        """Returns the key of a directory, unless it is listed or removed."""
        return self._prefix(directory) if self._cache.is_unlisted(directory) else None

    async def _list(self, progress: _Progress, prefix: str, limit: int | None) -> None:
        read = self._store.readable_keys_in
        keys = await run_in_thread(read, prefix, limit, abandon_on_cancel=True)
        progress.is_large = len(keys) > FEW_NAMES
        if len(keys) != limit:
            progress.left = deque(keys)

    async def _weaken_mark(self, directory: InodeNumber) -> None:
        """Records that etcd has all names in a directory, and whether it also has all below."""
        if (remembered := self._cache.remembered(directory)) is None:
            return
        place, old = remembered
        mark = records.LISTED_MARK if self._cache.marked_in(directory) else None
        if old.has_unlisted and old.target != mark:
            key, new = records.name_key(place), records.replace(old, target=mark)
            txn = self._leader.transaction().require_value(key, records.encode(old))
            result = await self._metadata.etcd.txn(txn.put(key, records.encode(new)))
            await self._metadata.catch_up()
            if not result.succeeded:
                raise Unavailable("the directory has changed during its import")

    # names

    async def _import(self, directory: InodeNumber, keys: Sequence[str]) -> None:
        store, root, term = self._transfer.store, self._index.attr(ROOT_INO), self._leader.term
        assert root is not None
        arrivals: dict[str, Arrival] = {}

        async def read(key: str) -> None:
            if new := await run_in_thread(_read, store, key, root, abandon_on_cancel=True):
                arrivals[key] = new

        # Asked twice: the upload of a deletion can end during the read, and the job can create the name.
        await for_each(await self._unknown(directory, keys), read, CALLS_AT_ONCE)
        unknown = await self._unknown(directory, sorted(arrivals))
        self._require_term(term)
        for start in range(0, len(unknown), ENTRIES_AT_ONCE):
            part = unknown[start : start + ENTRIES_AT_ONCE]
            await self._create(directory, {last_name(key): arrivals[key] for key in part})

    async def _unknown(self, directory: InodeNumber, keys: Sequence[str]) -> list[str]:
        """Returns the keys that can be names, and that the cluster has never had or has wholly deleted."""
        differences, objects = self._publisher.differences, self._transfer.objects
        await differences.update()
        busy = {path for key in objects.unsure() for path in paths_above(key)} | {HIDDEN}

        def is_unknown(key: str) -> bool:
            path = key.removesuffix("/")
            if not path_of_key(key) or key_bytes(key) > self._transfer.store.limits.max_key_bytes:
                return False
            if path in busy or differences.count(path):
                return False
            has_record = objects.get(path) or objects.has_below(path + "/")
            return not (has_record or self._index.lookup(directory, last_name(key)))

        return list(filter(is_unknown, keys))

    async def _create(self, directory: InodeNumber, arrivals: dict[bytes, Arrival]) -> None:
        self._index.reserve(len(arrivals))
        with self._index.transaction():
            inos = [self._index.next_ino() for _ in arrivals]
        txn = self._leader.transaction().require_present(records.where_key(directory))
        for ino, (name, new) in zip(inos, arrivals.items(), strict=True):
            target = records.UNLISTED_MARK if stat.S_ISDIR(new.attr.mode) else new.target
            put_name(txn, (directory, name), new.attr._replace(ino=ino), target)
            if new.info.etag != NO_ETAG:
                row = new.record(ino, new.attr.version)
                digests = parse_metadata(new.info.meta, new.info.size).digests
                txn.put(*encode_object(row, InodeNumber(ino), digests))
                self._notices.imports[ino] = row, digests
        # After an error the expected objects stay, because etcd may execute the transaction later.
        result = await self._metadata.etcd.txn(txn)
        await self._metadata.catch_up()
        with self._index.transaction():
            for ino in inos:
                if result.succeeded:  # its name may be deleted already, or hidden by a new file
                    self._notices.record_import(ino)
                self._notices.imports.pop(ino, None)
        if not result.succeeded:
            raise Unavailable("the directory has changed during its import")
