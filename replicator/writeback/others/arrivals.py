"""Brings the files that other programs put into the store into the mount.

Invariants:
- Nothing here changes the store.
- A name is added only if the mount has neither the name nor a record of its object. So no deleted file returns.
- An empty file of another program gives its name to a directory when objects appear below it.
- A file is updated or removed only while the mount has no pending change of it. The watch of the store decides which
  files follow it at all: replicator.writeback.others.store_watch for a directory,
  replicator.writeback.others.bucket_watch for a bucket.
- The key is claimed meanwhile, so that no round takes a half-recorded change for a difference.
"""

import contextlib
import stat
import time
from functools import partial
from typing import NamedTuple, Protocol

import trio

from fs.checkpoints.kinds import POINTER, kind_of
from fs.checkpoints.pointers import may_point, mentions
from fs.errors import CkptfsError
from fs.metadata.bucket_entries import (
    attr_from_listing,
    attr_from_metadata,
    closed_directory,
    listed_directory,
    listed_object,
    path_of_key,
    read_object,
    stored_parent,
)
from fs.metadata.object_table import StoredObject
from fs.storage.base import HIDDEN, ObjectInfo, ObjectMissing, ObjectStore, as_directory
from fs.storage.directory.tree import last_name, parent_of
from fs.storage.directory.updated_files import LOCK, SUFFIXES, belongs_to_fork, updates_of
from fs.storage.nested_stores import prefixes_above
from fs.storage.object_metadata import MAX_VERSION
from fs.threads import for_each, in_slices, run_in_thread
from fs.types import ROOT_INO, STAT_BITS, Attr
from replicator.writeback.publisher import Publisher
from replicator.writeback.transfer.proof import is_from_ckptfs

MAX_REMEMBERED = 100_000
REQUESTS = 16
NOBODY = -1  # a user without files


class Arrival(NamedTuple):
    """An object, and the attributes and the symlink target of its file."""

    info: ObjectInfo
    attr: Attr
    target: bytes | None

    def record(self, ino: int, version: int) -> StoredObject:
        """Returns its row in the table of objects."""
        row = StoredObject.of_version(self.info.key, self.attr._replace(ino=ino, version=version))
        return row._replace(etag=self.info.etag, at_ns=self.info.modified_ns)


def read_arrival(store: ObjectStore, key: str, parent: Attr) -> Arrival | None:
    """Reads an object in the directory *parent*. None: it is missing. Blocks. Raises StoreError."""
    try:
        info, target = read_object(store, key)
    except ObjectMissing:
        if not (key.endswith("/") and store.list(key, deep=True).objects):
            return None
        unknown = ObjectInfo(*listed_directory(key)[:3], time.time_ns(), {})
        info, target = closed_directory(store, key) or unknown, None
    listed = attr_from_listing(listed_object(key, info), parent, 0)
    return Arrival(info, attr_from_metadata(listed, info, target), target)


class MountNames(Protocol):
    """The names of one mount or of a cluster. A change returns False if a program was faster. Raises CkptfsError."""

    def denies(self, parent: int, name: bytes) -> bool:
        """Returns whether a lookup would miss a name without asking the store."""

    def is_unlisted(self, directory: int, /) -> bool:
        """Returns whether the mount has not yet read all names of a directory from the store."""

    async def add(self, parent: int, name: bytes, new: Arrival) -> bool:
        """Creates a name, and the record of its object."""

    async def update(self, parent: int, name: bytes, old: Attr, new: Arrival) -> bool:
        """Gives a regular file a new version, which only the store has. Descriptors stay with the old one."""

    async def remove(self, parent: int, name: bytes, old: Attr, *, is_replaced: bool) -> bool:
        """Removes a file or an empty directory. *is_replaced*: `add` follows."""


class Arrivals:
    """Changes *names* on the node that publishes. All methods raise CkptfsError."""

    def __init__(self, publisher: Publisher, names: MountNames) -> None:
        self._publisher = publisher
        self._transfer = publisher.transfer
        self._objects = publisher.transfer.objects
        self._names = names
        self._updates = updates_of(publisher.transfer.store)
        self.added: dict[str, int] = {}  # sizes of the latest files, until `restore` counts them

    def _directory_of(self, key: str) -> Attr | None:
        prefix = parent_of(key)
        attr = self._transfer.paths.find(prefix) if prefix else self._transfer.index.attr(ROOT_INO)
        return attr if attr and stat.S_ISDIR(attr.mode) else None

    def is_kept(self, row: StoredObject) -> bool:
        """Returns whether an object is part of a safe checkpoint that counts more than the changes of others."""
        directory = as_directory(self._transfer.store)
        if directory is not None and directory.is_covered:
            return False
        return self._publisher.schedule.book.is_kept(
            self._transfer.index.version_id(row.ino, row.version)
        )

    def is_unlisted(self, prefix: str) -> bool:
        """Returns whether the mount has a directory, but has not yet read all its names from the store."""
        attr = self._transfer.paths.find(prefix) if prefix else self._root()
        return attr is not None and self._names.is_unlisted(attr.ino)

    def is_unknown(self, key: str) -> bool:
        """Returns whether the mount has the directory of a key, but knows neither its name nor its object."""
        path = key.removesuffix("/")
        if (
            self._objects.get(path)
            or self._objects.has_below(path + "/")
            or self._objects.is_unsure(key)
            or (self._updates is not None and self._updates.is_fork(key))
            or last_name(key) == HIDDEN.encode()
        ):
            return False
        directory = self._directory_of(key)
        if directory is None or self._transfer.paths.find(path) is not None:
            return False
        return self._names.denies(directory.ino, last_name(key))

    def is_missed(self, key: str) -> bool:
        """Like `is_unknown`, also if the directories above a key are unknown too."""
        if path_of_key(key) is None or HIDDEN in key.split("/"):
            return False
        steps = (*prefixes_above(key), key)
        first = next((step for step in steps if self._transfer.paths.find(step) is None), "")
        return bool(first) and (self.is_unknown(first) or self._marker_above(key) is not None)

    def _marker_above(self, key: str) -> StoredObject | None:
        """Returns the empty file that has the name of a directory above a key."""
        if as_directory(self._transfer.store) is not None:
            return None
        rows = filter(None, (self._objects.get(prefix[:-1]) for prefix in prefixes_above(key)))
        return next((row for row in rows if row.may_mark_directory), None)

    async def unknown_at(self, path: str) -> list[str]:
        """Returns the keys at and below a path that the store has, and that have neither a name nor a record."""
        keys = await run_in_thread(self._keys_at, path, self._root(), abandon_on_cancel=True)
        find = self._transfer.paths.find
        return [key async for key in in_slices(keys) if not (self._objects.get(key) or find(key))]

    async def forget(self, keys: list[str]) -> None:
        """Drops the records of deleted files whose objects have stayed, so that these can be added again."""
        differences, rows = (
            self._publisher.differences,
            list(filter(None, map(self._objects.get, keys))),
        )
        if any(map(differences.is_changing, keys)):
            raise CkptfsError("it is being changed in the store; try again")
        with self._transfer.index.transaction():
            for row in rows:
                self._objects.drop(row.key)
                differences.recheck(row.ino)
        await for_each(rows, lambda row: self._transfer.announce(row, None), REQUESTS)

    async def add_all(self, keys: list[str]) -> list[int]:
        """Adds objects and their directories. Returns the sizes of the files."""
        sizes, find = [], self._transfer.paths.find
        for key in keys:
            for step in (*prefixes_above(key), key):
                if not await self._add_name(step):
                    raise CkptfsError(
                        f"{step} was deleted in the mount, or is being changed; try again"
                    )
            if not key.endswith("/") and (attr := find(key)) is not None:
                sizes.append(attr.size)
        return sizes

    async def add(self, key: str, size: int) -> bool:
        """Adds an object and its directories, unless lookups would find them. Returns False if that has to wait."""
        marker = self._marker_above(key)
        if marker and not await self.follow(marker.key, marker, is_needed=True):
            return False
        for step in (*prefixes_above(key), key):
            # A directory that is being added has its record before its name, like a deleted one.
            while step in self._publisher.claimed and self._transfer.paths.find(step) is None:
                await self._publisher.claimed[step].wait()
            if self.is_missed(key) and not await self._add_name(step):
                # Only its metadata have shown that an empty object stands for a directory.
                is_empty_file = not size and step == key and not key.endswith("/")
                may_be_alias = is_empty_file and self._transfer.store.limits.has_aliases
                return may_be_alias and await self.follow(key + "/", None)
        if not key.endswith("/"):
            self.added[key] = size
        if len(self.added) > MAX_REMEMBERED:
            del self.added[next(iter(self.added))]
        return True

    def has_room(self, key: str) -> bool:
        """Returns whether the owner of a new name would keep half of a user's room for names, which jobs need."""
        above = filter(None, map(self._transfer.paths.find, reversed(prefixes_above(key))))
        files_left = self._transfer.index.files_left
        return 2 * files_left(next(above, self._root()).uid) > files_left(NOBODY)

    async def _add_name(self, key: str) -> bool:
        """Returns whether a key has its name now."""
        find = self._transfer.paths.find
        while find(key) is None and not await self.follow(key, None):
            if (claim := self._publisher.claimed.get(key)) is None:
                return find(key) is not None
            await claim.wait()  # the watch or a command is adding it
        return True

    def _keys_at(self, path: str, root: Attr) -> list[str]:
        store, prefix = self._transfer.store, f"{path}/".lstrip("/")
        page = store.list(prefix, deep=True)
        keys = [listed.key for listed in page.objects]
        while page.next_token is not None:
            page = store.list(prefix, deep=True, token=page.next_token)
            keys += [listed.key for listed in page.objects]
        if path and not keys and read_arrival(store, path, root) is not None:
            keys = [path]
        return [key for key in keys if path_of_key(key) and HIDDEN not in key.split("/")]

    def _root(self) -> Attr:
        root = self._transfer.index.attr(ROOT_INO)
        assert root is not None
        return root

    async def follow(self, key: str, row: StoredObject | None, *, is_needed: bool = False) -> bool:
        """Makes a name match its object. *row*: its record, if it has one. Returns False if that has to wait.

        *is_needed*: also if a reader or the keeper relies on the recorded version.
        """
        publisher = self._publisher
        await publisher.differences.update()
        if key in publisher.claimed or publisher.differences.is_changing(key):
            return False
        claim = publisher.claimed[key] = trio.Event()
        try:
            store = self._transfer.store
            parent = stored_parent(store, self._objects, self._root(), key)
            new = await run_in_thread(read_arrival, store, key, parent, abandon_on_cancel=True)
            if new and row and row.may_mark_directory and await self._marks_directory(new):
                new = None
            if new and stat.S_ISREG(new.attr.mode) and as_directory(store) is None:
                # see StoredObject.is_foreign
                new = new._replace(info=new.info._replace(modified_ns=new.attr.mtime_ns))
            if new and kind_of(key, may_point=True) is POINTER and may_point(key, new.attr.size):
                with contextlib.suppress(CkptfsError):
                    await self._add_named(key, new)
            await publisher.differences.update()
            directory = self._directory_of(key)
            if directory is None or not self._is_at_rest(key, row):
                return False
            if row is not None:
                if not is_needed and (
                    self.is_kept(row) or self._transfer.open_files.is_open(row.ino)
                ):
                    return False
                return await self._change(directory.ino, row, new)
            if new is None or self._transfer.paths.find(key) is not None:
                return False
            return await self._names.add(directory.ino, last_name(key), new)
        finally:
            if publisher.claimed.get(key) is claim:  # else a new term has begun
                del publisher.claimed[key]
            claim.set()
            publisher.review(key)

    async def _marks_directory(self, new: Arrival) -> bool:
        """Returns whether an object is an empty one of another program, and has objects below it."""
        store, info = self._transfer.store, new.info
        if new.attr.size or is_from_ckptfs(info) or as_directory(store) is not None:
            return False
        below = partial(store.list, info.key + "/", deep=True)
        return bool((await run_in_thread(below, abandon_on_cancel=True)).objects)

    async def _add_named(self, key: str, tracker: Arrival) -> None:
        """Adds the checkpoint that another job's `latest` names, so that it never comes after its tracker."""
        store, prefix = self._transfer.store, parent_of(key)
        directory = as_directory(store)
        if directory is None or not directory.is_covered or self.is_unlisted(prefix):
            return

        def read() -> tuple[str, list[str]]:
            data = tracker.target or store.read(key, tracker.attr.size)[0]
            return bytes(data).decode(errors="replace"), list(directory.keys_in(prefix))

        text, keys = await run_in_thread(read, abandon_on_cancel=True)
        async for other in in_slices(keys):
            group = self._publisher.schedule.book.group_of(other)
            if group and group.entry == other.removesuffix("/") and mentions(key, text, group):
                await self.add_all(await self.unknown_at(group.entry))

    def _would_mix_database(self, key: str, row: StoredObject | None) -> bool:
        """Returns whether a key is a part of a database of which the job has a version of its own."""
        if self._updates is None or (file := self._updates.find(key)) is None:
            return False
        if self._updates.fork_of(file.key):  # the store may not have all of the fork yet
            return row is None or belongs_to_fork(file.key, key, row.etag)
        parts = {file.key + suffix for suffix in SUFFIXES if suffix != LOCK}
        return key in parts and any(map(self._publisher.differences.is_changing, parts))

    def _is_at_rest(self, key: str, row: StoredObject | None) -> bool:
        publisher = self._publisher
        if publisher.schedule.book.restoring or not self._transfer.may_commit():
            return False
        if self._would_mix_database(key, row):
            return False
        for prefix in prefixes_above(parent_of(key)):
            above = publisher.differences.at(prefix)
            if above is not None and above.old is not None and above.has_new_contents:
                return False  # `mv run old; mkdir run`: the store still has the first of the two
        return self._objects.get(key) == row and not publisher.differences.is_changing(key)

    async def _change(self, parent: int, row: StoredObject, new: Arrival | None) -> bool:
        transfer, name = self._transfer, last_name(row.key)
        old = transfer.index.child(parent, name)
        if old is None or not row.has_contents_of(old) or transfer.open_files.has_writers(old.ino):
            return False
        if new is not None:
            is_same = (new.info.etag, new.attr.mode, new.attr.size) == (
                row.etag,
                old.mode & STAT_BITS,
                old.size,
            )
            is_relinked = row.is_relinked(listed_object(row.key, new.info))
            if (is_same and not is_relinked) or stat.S_ISDIR(old.mode):
                return True
        # With a bucket, a large version shows that the cluster has saved a file (writeback.others.object_check).
        is_saved = old.version >= MAX_VERSION and as_directory(transfer.store) is None
        if new and stat.S_ISREG(old.mode) and stat.S_ISREG(new.attr.mode) and not is_saved:
            return await self._names.update(parent, name, old, new)
        if not await self._names.remove(parent, name, old, is_replaced=new is not None):
            return False
        with transfer.index.transaction():
            self._objects.drop(row.key)
            self._publisher.differences.recheck(row.ino)
        await transfer.announce(row, None)
        return new is None or await self._names.add(parent, name, new)
