"""Drops the rows of names that a node does not need, so that its index does not grow with the number of saves.

Invariants:
- A node that follows all names keeps a row for each name that exists, and needs none for a deleted one: the missing row
  says so (replicator.cluster.names.restoring). It keeps them for as long as its witness says that it has them all.
- Any other node keeps the row of a deleted name for at least one period, so that a late answer cannot revive the name.
- Changes that etcd lacks, and files that this node stores or uses, are never dropped.
"""

import logging
import stat
from collections.abc import Collection
from typing import Protocol

import trio

from fs.errors import FsError
from fs.posix.orphans import LINGERING_BYTES
from fs.types import NO_INODE, InodeNumber
from replicator.cluster.etcd import EtcdError, below
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.cache.listings import Listings
from replicator.cluster.names.cache.record_cache import CachedRow
from replicator.cluster.names.model.records import Place, Record, decode, ino_of, name_key, place_of
from replicator.cluster.names.requests.transactions import Transactions

log = logging.getLogger("ckptfs.cluster")

TRIM_S = 60.0
MAX_NAMES = 100_000  # besides those of files that are stored here
MAX_DELETED = 1000  # if etcd loses data, a node that does not follow all names repeats these
ROWS_AT_ONCE = 200
NAMES_CHECKED = 100  # in each period: of directories, and of cached files
_KEYS = b"name/", below(b"where/")[1]


class Follower(Protocol):
    """replicator.cluster.names.cluster_metadata describes these."""

    @property
    def followed_revision(self) -> int: ...

    @property
    def needs_all_names(self) -> bool: ...


def _next_start(page: Collection[InodeNumber]) -> InodeNumber:
    return max(page) if len(page) == NAMES_CHECKED else NO_INODE


class Trimmer:
    """Trims the tables of *inodes*."""

    def __init__(
        self,
        inodes: Inodes,
        listings: Listings,
        transactions: Transactions,
        follower: Follower,
    ) -> None:
        self._inodes = inodes
        self._index = inodes.index
        self._cache = inodes.cache
        self._listings = listings
        self._transactions = transactions
        self._follower = follower
        self._earlier_updates = 0  # of the cache, one period ago
        self._checked = NO_INODE, NO_INODE

    async def run(self) -> None:
        """Trims from time to time, until cancelled."""
        while True:
            await trio.sleep(TRIM_S)
            try:
                await self.trim()
                await self._check_names()
            except FsError as error:
                log.warning("cannot forget names that are not needed: %s", error)
            except EtcdError as error:
                log.debug("cannot check for removed names: %s", error)

    async def trim(self) -> None:
        """Drops all rows that are not needed. Raises FsError."""
        after, end = _KEYS
        while rows := self._cache.page(after, end, ROWS_AT_ONCE):
            after = rows[-1].key
            rows = [row for row in rows if not self._cache.has_changed(row.key)]
            with self._index.transaction():
                if self._follower.needs_all_names:
                    self._trim_followed(rows)
                else:
                    self._trim_cached(rows, self._listings.being_read())
            await trio.lowlevel.checkpoint()
        self._earlier_updates = self._cache.updates
        with self._index.transaction():
            self._cache.forget_removed_directories()
        await self._forget_checksums()

    def _is_of_deleted(self, row: CachedRow) -> bool:
        if row.value is None or row.key.startswith(b"name/"):
            return row.value is None
        return not self._cache.has_inode(ino_of(row.key))

    def _trim_followed(self, rows: list[CachedRow]) -> None:
        revision, cache = self._follower.followed_revision, self._cache
        for row in rows if revision else ():
            if row.as_of <= revision and self._is_of_deleted(row):
                cache.drop_deleted(row.key)
                cache.absent_at = max(cache.absent_at, row.as_of)

    def _trim_cached(self, rows: list[CachedRow], being_read: Collection[InodeNumber]) -> None:
        updates = self._cache.updates
        deleted_upto = min(self._earlier_updates, updates - MAX_DELETED)
        for row in rows:
            place = place_of(row.key) if row.key.startswith(b"name/") else None
            if row.is_stored or (place and place[0] in being_read):
                continue
            is_old = row.updated <= updates - MAX_NAMES
            if row.updated <= deleted_upto:
                if self._is_of_deleted(row):
                    self._cache.drop_deleted(row.key)
                    continue
                is_old |= place is not None and self._is_removed(place[0])
            if is_old and (
                place is None
                or row.value is None
                or self._forget_file(place, decode(row.key, row.value))
            ):
                self._cache.drop(row.key)

    def _is_removed(self, directory: InodeNumber) -> bool:
        """Returns whether this node has seen a directory lose its name."""
        return not self._cache.has_inode(directory) and bool(self._cache.remembered(directory))

    def _forget_file(self, place: Place, record: Record) -> bool:
        """Forgets the name and the inode of a file, if nothing here uses it. The next lookup reads both again."""
        if record.is_dir:
            return False  # a process may be in it
        index, node = self._index, self._inodes.node(record.ino)
        attr = index.attr(node)
        if attr is None:
            return True
        is_used = self._inodes.open_files.is_open(node) or index.node_ids.was_replaced(record.ino)
        if is_used or (stat.S_ISREG(attr.mode) and attr.cached):
            return False
        index.delete_dentry(*place)
        if not index.names(node):
            index.delete_inodes([node])
        return True

    async def _check_names(self) -> None:
        """Reads some names again, because nothing else may show their removal. Raises EtcdError, FsError."""
        if self._follower.needs_all_names:
            return
        directories = self._cache.named_directories(self._checked[0], NAMES_CHECKED)
        files = self._cache.cached_files(self._checked[1], NAMES_CHECKED, LINGERING_BYTES)
        self._checked = _next_start(directories), _next_start(files)
        for places in filter(None, (directories, files)):
            self._inodes.learn(await self._transactions.read(map(name_key, places.values())))

    async def _forget_checksums(self) -> None:
        """Forgets the checksums of deleted files that are neither held nor in the object store."""
        index, held = self._index, self._inodes.open_files.pins.held
        query = (
            "SELECT ino,version FROM digest WHERE ino>? AND ino<=? AND ino NOT IN (SELECT ino FROM inode)"
            " AND ino NOT IN (SELECT ino FROM object) AND ino NOT IN (SELECT ino FROM changed)"
        )
        for inos in index.ino_ranges("digest"):
            with index.transaction():
                for node, version in index.db.execute(query, inos).fetchall():
                    if index.version_id(node, version) not in held:
                        index.db.execute("DELETE FROM digest WHERE ino=?", (node,))
            await trio.lowlevel.checkpoint()
