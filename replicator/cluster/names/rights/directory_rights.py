"""Lets a node that looks up many names of one directory in a row do so without etcd.

A rank that saves, loads or deletes hundreds of shards looks up each of them. Its node takes the *right* to the
directory, and then reads all its names with one request. Until the right ends, no other node can change one of them
(replicator.cluster.names.requests.directory_recalls). So the cache has what etcd would answer, also for a missing name.

Invariants:
- Many nodes can have the right to one directory. It is a right to read: each change still waits for etcd.
- A node uses a right only if etcd has had its key since before the listing, and only for `TERM_S` after a renewal.
- It deletes that key only when the kernel's cache of the attributes has expired too.
- No node has a right while a member would not recall it.
- A right costs no more than the lookups that have earned it, and ends when they do.
"""

import contextlib
import logging
import math
import stat
from collections import OrderedDict
from dataclasses import dataclass, field

import trio

from fs.fuse.hot_directories import KERNEL_S, TICK_S
from fs.types import NO_INODE, Attr, InodeNumber
from replicator.cluster.etcd import Etcd, EtcdError, Txn, below
from replicator.cluster.membership import Membership
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.cache.listings import Listings
from replicator.cluster.names.model.records import (
    Place,
    Record,
    decode,
    holder_key,
    name_key,
    names_head,
    recalled_key,
)
from replicator.cluster.names.requests.directory_recalls import TERM_S
from replicator.cluster.names.requests.transactions import Transactions

log = logging.getLogger("ckptfs.cluster")

EVIDENCE = 24  # different names; more than the shards that the ranks of one machine create together
NAMES_PER_LOOKUP = 32  # a listing of so many names costs about as much as one lookup
MAX_NAMES = 50_000
PAUSE_S = 0.1  # without a lookup, which ends a series and its right
RENEW_S = 0.05
MAX_SERIES, MAX_RIGHTS = 256, 8


@dataclass
class _Lookups:
    """Lookups in one directory. *revision*: of etcd at the first one. *due*: the count that earns the right."""

    revision: int
    used_s: float
    names: set[bytes] = field(default_factory=set)
    due: float = EVIDENCE


@dataclass
class _DirectoryRight:
    """*revision*: of its key. *listed*: etcd's revision before the listing, and the cache's updates after it."""

    used_s: float
    revision: int = 0
    until_s: float = -math.inf
    listed: tuple[int, int] | None = None
    cached_until_s: float = -math.inf  # by the kernel


def _has_same_state(attr: Attr, record: Record) -> bool:
    ours = attr.version, attr.mode, attr.uid, attr.gid, attr.nlink, attr.ctime_ns
    return ours == (record.version, record.mode, record.uid, record.gid, 1, record.ctime_ns)


class DirectoryRights:
    """The rights of this node. Without `run`, it takes none."""

    def __init__(
        self,
        etcd: Etcd,
        transactions: Transactions,
        inodes: Inodes,
        listings: Listings,
        membership: Membership,
    ) -> None:
        self._membership = membership
        self._etcd = etcd
        self._transactions = transactions
        self._recalls = transactions.directories
        self._inodes = inodes
        self._cache = inodes.cache
        self._listings = listings
        self._series: OrderedDict[InodeNumber, _Lookups] = OrderedDict()
        self._rights: dict[InodeNumber, _DirectoryRight] = {}
        self._vouched = NO_INODE, 0  # the directory and the node id of the last such file
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        async with trio.open_nursery() as self._nursery:
            await trio.sleep_forever()

    def forget(self) -> None:
        """Ends all rights, because etcd may have lost their keys."""
        self._rights.clear()
        self._series.clear()

    def vouches_for(self, place: Place, found: Attr | None) -> bool:
        """Returns whether a lookup in etcd would find what the index has: *found*, which is no directory."""
        if (right := self._rights.get(place[0])) is None:
            return False
        right.used_s, key = trio.current_time(), name_key(place)
        if right.listed is None or right.used_s >= right.until_s:
            return False
        if self._transactions.hard_mount.is_offline or self._recalls.is_changing(key):
            return False
        if place in self._inodes.vacated or self._cache.has_changed(key):
            return False
        if (row := self._cache.row(key)) is None:
            return found is None and self._cache.is_listed(place[0])
        if row.as_of < right.listed[0] and row.updated > right.listed[1]:
            return False  # a late answer from before the listing
        if row.value is None or found is None:
            return row.value is None and found is None
        record: Record = decode(key, row.value)
        # a log may have lines that etcd lacks, and a change of a hard link needs its other names
        is_plain = not (record.right_holder or record.links > 1 or stat.S_ISDIR(found.mode))
        is_current = self._inodes.node(record.ino) == found.ino and _has_same_state(found, record)
        if is_plain and is_current:
            self._vouched = place[0], found.ino
        return is_plain and is_current

    def attributes_s(self, node: int) -> float:
        """Returns how long the kernel may cache the attributes of the file for which this node has just vouched."""
        (directory, vouched), self._vouched = self._vouched, (NO_INODE, 0)
        right, until_s = self._rights.get(directory), trio.current_time() + KERNEL_S + TICK_S
        if vouched != node or right is None or until_s > right.until_s:
            return 0.0
        right.cached_until_s = until_s
        return KERNEL_S

    def note_lookup(self, place: Place) -> None:
        """Notes that etcd has answered a program's lookup."""
        directory, now_s = place[0], trio.current_time()
        series = self._series.pop(directory, None)
        if series is None or now_s > series.used_s + PAUSE_S:
            series = _Lookups(self._etcd.seen_revision, now_s)
        self._series[directory], series.used_s = series, now_s
        if len(self._series) > MAX_SERIES:
            self._series.popitem(last=False)
        if series.due == math.inf or directory in self._recalls.own:
            return
        series.names.add(place[1])
        if len(series.names) >= series.due and self._nursery is not None and self._may_take():
            self._recalls.own.add(directory)
            self._rights[directory] = right = _DirectoryRight(now_s)
            self._nursery.start_soon(self._hold, directory, series, right)

    def _may_take(self) -> bool:
        transactions = self._transactions  # after its claim, no earlier worker can change a name
        is_ready = transactions.claimed.is_set() and not transactions.hard_mount.is_full
        return is_ready and len(self._recalls.own) < MAX_RIGHTS and self._may_hold()

    def _may_hold(self) -> bool:
        members = self._membership.members
        is_respected = all(member.recalls_directories for member in members.values())
        return is_respected and self._inodes.me.name in members and not self._recalls.is_unsure

    async def _hold(self, directory: InodeNumber, series: _Lookups, right: _DirectoryRight) -> None:
        """Takes a right, keeps it while it is used, and gives it up."""
        key = holder_key(directory, self._inodes.me.arena)
        series.due = 2 * len(series.names)
        try:
            if await self._is_worth_taking(directory, series):
                await self._keep(directory, right)
        except (EtcdError, OSError) as error:
            log.debug("the right to directory %d ends: %s", directory, error)
        self._rights.pop(directory, None)
        if right.revision:
            await trio.sleep_until(right.cached_until_s)
            with contextlib.suppress(EtcdError):  # the next change of the directory deletes it
                await self._etcd.txn(Txn().require_revision(key, right.revision).delete(key))
        self._recalls.own.remove(directory)

    async def _is_worth_taking(self, directory: InodeNumber, series: _Lookups) -> bool:
        """Returns False for a directory that is too large, or in which other nodes are saving too."""
        names = below(names_head(directory))
        count = (await self._etcd.txn(Txn().get(*names, count_only=True))).counts[0]
        if count > MAX_NAMES or self._cache.is_unlisted(directory):
            series.due = math.inf
            return False
        if count > NAMES_PER_LOOKUP * len(series.names):
            series.due = count / NAMES_PER_LOOKUP
            return False
        result = await self._etcd.txn(Txn().get(*names, after_revision=series.revision))
        series.revision = result.revision
        writers = {decode(kv.key, kv.value or b"").writer for kv in result.found[0]}
        return writers <= {self._inodes.me.arena}

    async def _keep(self, directory: InodeNumber, right: _DirectoryRight) -> None:
        if not await self._renew(directory, right):
            return
        revision = right.revision
        await self._listings.learn(
            await self._transactions.read([names_head(directory)], lists=True)
        )
        right.listed = revision, self._cache.updates
        while True:
            await trio.sleep_until(right.until_s - TERM_S + RENEW_S)
            is_used = trio.current_time() < right.used_s + PAUSE_S and self._may_hold()
            if not (is_used and directory in self._rights and await self._renew(directory, right)):
                return

    async def _renew(self, directory: InodeNumber, right: _DirectoryRight) -> bool:
        """Puts the key of a right. Returns False if the right was recalled, or another node has ended it."""
        key, began_s = holder_key(directory, self._inodes.me.arena), trio.current_time()
        txn = Txn().require_absent(recalled_key(directory)).put(key, b"")
        if right.revision:
            txn.require_revision(key, right.revision)
        if (result := await self._etcd.txn(txn)).succeeded:
            right.revision, right.until_s = result.revision, began_s + TERM_S
        return result.succeeded
