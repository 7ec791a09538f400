"""Tells the nodes that cache a name of its removal, before the call that has removed it returns.

A node answers the lookup of a directory from its cache for *cache_s* after it has read the name. It *subscribes* in
the request with which it reads the name, or a listing that has it. The call that removes or renames a directory puts
a *notice* into etcd for each subscriber. That node reads the name again, and deletes the notice.

Invariants:
- A node caches a directory only if etcd had its subscription at the time of the read, and no notice for it.
- So a call waits for a notice at most for the subscriber's *cache_s*. While such an overdue notice exists, the
  subscriber caches nothing, and further calls do not wait for it.
- A subscription costs a read no further request. All keys end with a short lease, so no node has to remove them.
- Each key is used once. So a request that etcd executes late cannot end a newer subscription or notice.
- A subscriber deletes a notice only when its kernel has forgotten the name too (fs.fuse.hot_directories).
"""

import contextlib
import itertools
import logging
import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, NamedTuple

import msgspec
import trio

from fs.fuse.hot_directories import HotDirectories
from fs.types import InodeNumber
from replicator.cluster.etcd import (
    RETRY_S,
    Etcd,
    EtcdError,
    Kv,
    OutOfSpace,
    Txn,
    Unavailable,
    below,
    follow,
)
from replicator.cluster.names.cache.etcd_access import MAX_REMEMBERED
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.model.records import (
    Found,
    Place,
    lister_key,
    name_key,
    notice_key,
    subscriber_key,
)
from replicator.cluster.names.requests.log_recalls import MAX_POLL_S
from replicator.cluster.names.requests.transactions import KEYS_PER_READ, Transactions
from replicator.cluster.schema import BadRecord, decode, encode

log = logging.getLogger("ckptfs.cluster")

LEASE_S = 120  # a node takes a new lease after half of that
FIRST_POLL_S = 0.002  # a subscriber needs two requests to answer
NEW_PER_READ = 7  # subscriptions; etcd accepts 128 operations in a transaction


class Subscriber(NamedTuple):
    """The value of a subscription in etcd."""

    arena: int
    cache_s: Annotated[float, msgspec.Meta(ge=0, le=LEASE_S)]


class RemovalNotice(NamedTuple):
    """The value of a notice in etcd: the key of the subscription, and the names that have lost their inodes."""

    subscription: bytes
    places: list[Place]


class _Lease(NamedTuple):
    id: int
    until_s: float


@dataclass(eq=False)
class _Subscription:
    """*used_s*: when a read last relied on it."""

    key: bytes
    lease: _Lease
    used_s: float
    is_stored: bool = False


@dataclass
class Reading:
    """An answer of etcd, and the subscriptions that cover it, by their heads. *began_s*: when it was requested."""

    began_s: float
    found: list[Found] = field(default_factory=list)
    covers: dict[bytes, _Subscription] = field(default_factory=dict)

    def is_covered(self, directory: InodeNumber, parent: InodeNumber) -> bool:
        return subscriber_key(directory) in self.covers or lister_key(parent) in self.covers


class _Cached(NamedTuple):
    parent: InodeNumber
    until_s: float


def heads_of(places: Iterable[Place], directories: Iterable[InodeNumber]) -> list[bytes]:
    """Returns the heads of the subscriptions to names, and to the directories that had them."""
    return sorted(
        {*(lister_key(parent) for parent, _ in places), *map(subscriber_key, directories)}
    )


class Subscriptions:
    """The subscriptions of this node, and the notices that it sends and gets. Without `run`, it caches no names."""

    def __init__(
        self,
        etcd: Etcd,
        transactions: Transactions,
        inodes: Inodes,
        hot: HotDirectories,
        cache_s: float,
    ) -> None:
        self._hot = hot
        self._etcd = etcd
        self._transactions = transactions
        self._inodes = inodes
        self._arena = inodes.me.arena
        self._cache_s = cache_s
        self._lease = _Lease(0, -math.inf)
        self._needs_lease = trio.Event()
        self._numbers = itertools.count()
        self._own: dict[bytes, _Subscription] = {}  # by head
        self._cached: dict[InodeNumber, _Cached] = {}  # directories
        self._overdue: dict[int, bytes] = {}  # by arena: a notice that it has not deleted in time

    async def run(self) -> None:
        """Keeps a lease, and answers notices, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow, self._etcd, notice_key(self._arena), self._on_notices)
            while True:
                began_s, self._needs_lease = trio.current_time(), trio.Event()
                with contextlib.suppress(EtcdError):
                    self._lease = _Lease(await self._etcd.grant(LEASE_S), began_s + 0.9 * LEASE_S)
                    self._own = {head: one for head, one in self._own.items() if self._lasts(one)}
                    self._cached = {
                        ino: one for ino, one in self._cached.items() if one.until_s > began_s
                    }
                    with trio.move_on_at(began_s + LEASE_S / 2):
                        await self._needs_lease.wait()
                await trio.sleep(RETRY_S)

    def forget(self) -> None:
        """Forgets all subscriptions and the lease, because etcd may have lost them."""
        self._own.clear()
        self._cached.clear()
        self._lease = _Lease(0, -math.inf)
        self._needs_lease.set()

    def _new_key(self, head: bytes) -> bytes:
        return head + b"%x.%x" % (self._lease.id, next(self._numbers))

    # the node that caches

    def is_cached(self, directory: InodeNumber, parent: InodeNumber) -> bool:
        """Returns whether this node would know if another one had taken a directory from its place in *parent*."""
        cached = self._cached.get(directory)
        return (
            cached is not None and cached.parent == parent and trio.current_time() < cached.until_s
        )

    def cached_s(self, directory: InodeNumber) -> float:
        """Returns for how long this node would still know if another one took the name of a directory."""
        cached = self._cached.get(directory)
        return 0.0 if cached is None else max(0.0, cached.until_s - trio.current_time())

    def _lasts(self, subscription: _Subscription | None) -> bool:
        until_s = -math.inf if subscription is None else subscription.lease.until_s
        return trio.current_time() + self._cache_s < until_s

    async def read(
        self,
        keys: Iterable[bytes],
        directories: Mapping[InodeNumber, InodeNumber],
        listed: InodeNumber | None = None,
        *,
        lists: bool = False,
    ) -> Reading:
        """Reads keys like `Transactions.read`, and subscribes in the same request. Raises EtcdError.

        *directories*: those whose names are among the keys, with their parents. *listed*: subscribe to all names in
        this directory. Apply the answer, and then call `cache`.
        """
        keys, reading = list(keys), Reading(trio.current_time())
        heads = [] if listed is None else [lister_key(listed)]
        for directory, parent in directories.items():
            is_listed = parent == listed or self._lasts(self._own.get(lister_key(parent)))
            heads.append(lister_key(parent) if is_listed else subscriber_key(directory))
        txn, new = Txn(), dict[bytes, _Subscription]()
        for head in dict.fromkeys(heads if self._cache_s else ()):
            subscription = self._own.get(head)
            if not self._lasts(subscription) and len(new) < NEW_PER_READ:
                subscription = _Subscription(self._new_key(head), self._lease, reading.began_s)
                if self._lasts(subscription) and len(self._own) < MAX_REMEMBERED:
                    new[head] = self._own[head] = subscription
            if subscription is None or not self._lasts(subscription):
                continue
            if not subscription.is_stored:  # also if another read is sending it right now
                if head not in new and len(new) >= NEW_PER_READ:
                    continue
                new[head] = subscription
                value = encode(Subscriber(self._arena, self._cache_s))
                txn.put(subscription.key, value, subscription.lease.id)
            subscription.used_s = reading.began_s
            reading.covers[head] = subscription
        if not reading.covers:
            reading.found = await self._transactions.read(keys, lists=lists)
            return reading
        txn.get(*below(notice_key(self._arena)), count_only=True)
        try:
            reading.found, notices = await self._transactions.read_with(txn, keys, lists=lists)
        except EtcdError as error:
            if not new or (isinstance(error, Unavailable) and not isinstance(error, OutOfSpace)):
                raise
            self.forget()  # etcd does not know the lease, or is full, and still answers reads
            return Reading(reading.began_s, await self._transactions.read(keys, lists=lists))
        for subscription in new.values():
            subscription.is_stored = True
        if notices:
            reading.covers.clear()
        return reading

    def cache(self, reading: Reading, directories: Mapping[InodeNumber, InodeNumber]) -> None:
        """Caches the names of directories, with their parents, as far as the subscriptions of a reading allow."""
        if len(self._cached) >= MAX_REMEMBERED:
            self._cached.clear()
        for directory, parent in directories.items():
            if reading.is_covered(directory, parent):
                self._cached[directory] = _Cached(parent, reading.began_s + self._cache_s)

    async def _on_notices(self, kvs: list[Kv], _: int) -> None:
        """Raises EtcdError; `follow` then reports the notices again."""
        kvs = [kv for kv in kvs if kv.value is not None]
        for start in range(0, len(kvs), KEYS_PER_READ // 2):
            deleted, places = set[bytes](), set[Place]()
            for key, value, _ in kvs[start : start + KEYS_PER_READ // 2]:
                deleted.add(key)
                with contextlib.suppress(BadRecord):
                    notice = decode(RemovalNotice, key, value or b"")
                    if self._end_if_unused(notice.subscription):
                        deleted.add(notice.subscription)
                    # in any case: a newer subscription may have taken its place
                    places.update(notice.places)
            await self._read_again(places)
            await self._hot.expire()
            txn = Txn()
            for key in sorted(deleted):
                txn.delete(key)
            await self._etcd.txn(txn)

    def _end_if_unused(self, key: bytes) -> bool:
        """Ends a subscription on which no cached name relies, so that an rmtree sends only one notice for it."""
        head = key.rpartition(b"/")[0] + b"/"
        subscription = self._own.get(head)
        if subscription is None or subscription.key != key:
            return False
        if trio.current_time() < subscription.used_s + self._cache_s:
            return False
        del self._own[head]
        return True

    async def _read_again(self, places: Collection[Place]) -> None:
        try:
            self._inodes.learn(await self._transactions.read(map(name_key, sorted(places))))
        except OSError as error:  # the index is full
            raise Unavailable(f"cannot apply a change of another node: {error}") from None

    # the node that removes

    async def announce(
        self, places: list[Place], heads: list[bytes], subscriptions: list[Kv] | None
    ) -> None:
        """Returns when no other node has old answers for names that etcd has changed.

        *heads*: see `heads_of`. *subscriptions*: their keys at the time of the change, if those are known.
        """
        until_s = trio.current_time() + self._cache_s
        try:
            if subscriptions is None:
                ranges = [await self._transactions.read_range(*below(head)) for head in heads]
                subscriptions = list(itertools.chain(*ranges))
            subscribers = {
                kv.key: decode(Subscriber, kv.key, kv.value or b"") for kv in subscriptions
            }
            others = {key: one for key, one in subscribers.items() if one.arena != self._arena}
            if others:
                cache_s = max(subscriber.cache_s for subscriber in others.values())
                until_s = trio.current_time() + cache_s
                await self._notify(others, places, cache_s)
        except EtcdError as error:
            log.debug("cannot tell other nodes of a removal; waiting for their caches: %s", error)
            await trio.sleep_until(until_s)

    async def _notify(
        self, subscribers: dict[bytes, Subscriber], places: list[Place], cache_s: float
    ) -> None:
        """Sends a notice for each subscription, and waits for up to *cache_s*. Raises EtcdError."""
        arenas = {subscriber.arena for subscriber in subscribers.values()}
        overdue = {self._overdue[arena]: arena for arena in arenas & self._overdue.keys()}
        existing = await self._existing(list(overdue))
        for key, arena in overdue.items():
            if key in existing:
                arenas.remove(arena)
            else:
                self._overdue.pop(arena, None)
        if arenas and trio.current_time() > self._lease.until_s - cache_s:
            raise Unavailable("this node has no lease for notices")
        notices, txns = dict[bytes, int](), list[Txn]()
        for subscription, (arena, _) in subscribers.items():
            if arena in arenas:
                if len(notices) % KEYS_PER_READ == 0:
                    txns.append(Txn())
                notices[key := self._new_key(notice_key(arena))] = arena
                txns[-1].put(key, encode(RemovalNotice(subscription, places)), self._lease.id)
        for txn in txns:
            await self._etcd.txn(txn)
        began_s, waiting = trio.current_time(), list(notices)
        with trio.move_on_after(cache_s):
            while waiting:
                await trio.sleep(
                    min(MAX_POLL_S, FIRST_POLL_S + (trio.current_time() - began_s) / 4)
                )
                waiting = await self._existing(waiting)
        self._overdue.update((notices[key], key) for key in waiting)

    async def _existing(self, keys: list[bytes]) -> list[bytes]:
        return [one.key for one in await self._transactions.read(keys) if one.value is not None]
