"""Orders the locks of all nodes in etcd (replicator.cluster.locks.claims). Implements fs.posix.lock_queue.LockQueue.

Invariants:
- Claims are served in the order of their revisions. A granted claim that is written again keeps its place (`is_first`).
- An exclusive claim that waits for a node's shared one goes behind the upgrade of that node, unless it is one itself.
- One transaction enters a claim, reads the claims that it conflicts with, and reads the record of the file.
- The end of a lease is no proof of death: etcd can revoke all leases by mistake. So a lapsed claim stays in the way
  for a grace period, as on NFS, in which its node can take it back (replicator.cluster.locks.upkeep). Only then does a
  rival delete it. After a restore of etcd, all claims wait for a grace period.
- Only an answer of etcd grants a lock. A call that cannot know waits, also with LOCK_NB.
"""

import errno
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial

import trio

from fs.errors import FsError
from fs.posix.lock_queue import Claim
from fs.types import InodeNumber
from replicator.cluster.etcd import EtcdError, Kv, Txn, TxnResult, Unavailable, below
from replicator.cluster.locks.claims import (
    EXCLUSIVE,
    LASTING,
    LEASED,
    SHARED,
    ClaimName,
    Grace,
    entry_of,
    without_twin,
)
from replicator.cluster.locks.upkeep import CHECK_S, MERGES, OwnClaims
from replicator.cluster.membership import Membership
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.records import Found, Place, name_key

log = logging.getLogger("ckptfs.locks")

REQUESTS_AT_ONCE = 8  # waiters leave the other connections to the namespace


def _rank(kv: Kv) -> int:
    return 0 if entry_of(kv).is_first else kv.revision


def _arenas(kvs: Iterable[Kv], kind: bytes) -> set[bytes]:
    """Returns the arenas that have a claim of one kind."""
    return {name.arena for name in map(ClaimName.of, kvs) if name.kind == kind}


class EtcdLockQueue:
    """The claims of this node."""

    def __init__(self, metadata: ClusterMetadata, membership: Membership) -> None:
        self._etcd = metadata.etcd
        self._transactions = metadata.transactions
        self._inodes = metadata.inodes
        self._catalog = metadata.catalog
        self._membership = membership
        self._own = OwnClaims(metadata, membership)
        self._limiter = trio.CapacityLimiter(REQUESTS_AT_ONCE)

    async def run(self, claims: Collection[Claim], on_lost: Callable[[Claim], None]) -> None:
        await self._own.run(claims, on_lost)

    async def check(self, claims: Collection[Claim], on_lost: Callable[[Claim], None]) -> None:
        await self._own.check(claims, on_lost)

    async def _until_known[T](self, claim: Claim, ask: Callable[[], Awaitable[T | None]]) -> T:
        """Repeats a question to etcd until it has a recent answer other than None. Raises FsError."""
        while True:
            self._own.note_use()
            async with self._limiter:
                asked_s, lease = trio.current_time(), self._membership.lease
                try:
                    answer = await self._catalog.access.ask(ask)
                except EtcdError as error:
                    log.error("cannot lock inode %d: %s", claim.ino, error)
                    raise FsError(errno.ENOLCK, str(error)) from None
            # after a longer pause, or the end of the lease, a rival may delete the claim
            is_recent = trio.current_time() < asked_s + self._membership.lease_s
            if answer is not None and is_recent and lease == self._membership.lease:
                return answer
            await trio.sleep(CHECK_S)

    # waiting

    async def count_ahead(self, claim: Claim, *, may_overtake: bool) -> int:
        ahead = await self._until_known(claim, partial(self._ask, claim, may_overtake=may_overtake))
        if not ahead:
            self._own.note_granted(claim)
        return ahead

    async def _ask(self, claim: Claim, *, may_overtake: bool) -> int | None:
        """Returns None during a grace period."""
        name, entered = self._own.name(claim), self._own.entered
        places = self._inodes.cache.places(claim.number)[:1]
        while True:
            if not self._membership.lease:
                await self._membership.refresh()
            txn, entry, is_new = Txn(), self._own.entry(), name.token not in entered
            if is_new:
                entered[name.token] = entry.history, 0
                name.put(txn.require_absent(name.key()), entry)
            result = await self._send(self._with_reads(txn, name, places))
            if result is None or not result.found[0]:  # the lease has ended
                entered.pop(name.token, None)
                continue
            (own,), leased, lasting, histories, ends = result.found[:5]
            if is_new:
                entered[name.token] = entry.history, own.revision
            if claim.scope != MERGES:
                if Grace.of(histories, ends).is_open:
                    self._own.note_use(is_outdated=is_new)
                    return None
                if lapsed := [kv for kv in without_twin(lasting, leased) if not self._is_own(kv)]:
                    expired = list(filter(self._has_expired, lapsed))
                    # Without the store, the holder's side of a partition may heal, and keep the lock.
                    if not (expired and await self._membership.is_confirmed()):
                        return None
                    await self._own.delete(expired)
                    continue
            rivals = self._rivals(claim, leased)
            ahead = [kv for kv in rivals if _rank(kv) <= _rank(own)]
            if not ahead:
                break
            readers = _arenas(ahead, SHARED) if claim.scope else set()
            upgrading = readers & _arenas(ahead, EXCLUSIVE)
            if claim.is_upgrade and upgrading:
                raise FsError(errno.EDEADLK)
            if not claim.is_upgrade and readers & _arenas(rivals, EXCLUSIVE) - upgrading:
                await self._send(name.put(Txn(), self._own.entry()))
            if claim.is_exclusive or not may_overtake or not await self._overtake(claim, ahead):
                return len(ahead)
            may_overtake = False
        await self._learn_record(claim.number, places, result)
        return 0

    def _has_expired(self, lapsed: Kv) -> bool:
        """Returns whether the node of a lapsed claim had time to take it back."""
        arena = int(ClaimName.of(lapsed).arena, 16)
        return self._membership.has_ended_long_ago(arena, entry_of(lapsed).lease)

    def _with_reads(self, txn: Txn, name: ClaimName, places: list[Place]) -> Txn:
        """Adds reads of a claim, of those that it conflicts with, of the grace period, and of the file's record."""
        for on_failure in (False, True):
            txn.get(name.key(), on_failure=on_failure)
            for prefix in (LEASED, LASTING):
                txn.get(*below(name.rivals_head(prefix)), on_failure=on_failure)
            Grace.ask(txn, on_failure=on_failure)
            for place in places:
                txn.get(name_key(place), on_failure=on_failure)
        return txn

    def _rivals(self, claim: Claim, kvs: list[Kv]) -> list[Kv]:
        is_ignored = self._is_own if claim.scope else self._is_left_over
        return [kv for kv in kvs if kv.key != self._own.name(claim).key() and not is_ignored(kv)]

    async def _learn_record(self, ino: InodeNumber, places: list[Place], result: TxnResult) -> None:
        for place, kvs in zip(places, result.found[5:], strict=True):
            kv = kvs[0] if kvs else Kv(name_key(place), None, 0)
            self._inodes.learn([Found.of(kv, result.revision)])
        is_there = any(place in self._inodes.cache.places(ino) for place in places)
        if not is_there and not self._inodes.is_unpublished(self._inodes.node(ino)):
            await self._catalog.read_inode(ino)  # it was renamed or deleted

    async def _overtake(self, claim: Claim, exclusive: list[Kv]) -> bool:
        """Moves a shared claim to the front if a shared lock is held. Returns whether it did."""
        name, first = self._own.name(claim), min(exclusive, key=_rank)
        shared = await self._transactions.read_range(*below(LEASED + name.ino + b"/%s/" % SHARED))
        if claim.scope:  # a node keeps its shared claim when its upgrade is granted
            writers = _arenas(exclusive, EXCLUSIVE) | {name.arena}
            shared = [kv for kv in shared if ClaimName.of(kv).arena not in writers]
        held = next((kv for kv in shared if _rank(kv) < _rank(first)), None)
        if held is None:
            return False
        txn = (
            Txn()
            .require_revision(held.key, held.revision)
            .require_revision(first.key, first.revision)
        )
        result = await self._send(name.put(txn, self._own.entry(is_first=True)))
        return result is not None and result.succeeded

    async def _send(self, txn: Txn) -> TxnResult | None:
        """Executes a transaction. None: its lease has ended, and there is a new one. Raises EtcdError."""
        lease = self._membership.lease
        try:
            return await self._transactions.send(txn)
        except Unavailable:
            raise
        except EtcdError:
            await self._membership.refresh()
            if self._membership.lease == lease:
                raise
        return None

    def _is_own(self, kv: Kv) -> bool:
        return ClaimName.of(kv).arena == self._own.arena

    def _is_left_over(self, kv: Kv) -> bool:
        """Returns whether a key is one of this node that belongs to no claim."""
        return self._is_own(kv) and ClaimName.of(kv).token not in self._own.entered

    # granted claims

    async def is_disputed(self, claim: Claim) -> bool:
        name = self._own.name(claim)

        async def ask() -> bool | None:
            places = self._inodes.cache.places(claim.number)[:1]
            result = await self._transactions.send(self._with_reads(Txn(), name, places))
            await self._learn_record(claim.number, places, result)
            if name.token not in self._own.entered:
                return True  # it is lost
            if not result.found[0]:  # it has lapsed: wait until it is back or lost
                self._own.note_use(is_outdated=True)
                return None
            return bool(self._rivals(claim, result.found[1]))

        return await self._until_known(claim, ask)

    async def downgrade(self, claim: Claim) -> None:
        name = self._own.name(claim)
        self._own.note_granted(claim)
        exclusive = name._replace(kind=EXCLUSIVE)
        txn = exclusive.delete(Txn().require_present(exclusive.key()))
        await self._try(name.put(txn, self._own.entry(is_first=True)))

    async def remove(self, claim: Claim) -> None:
        self._own.forget(claim)
        await self._try(self._own.name(claim).delete(Txn()))

    async def _try(self, txn: Txn) -> None:
        """Executes a transaction, or leaves the change to `run`."""
        is_done = False
        try:
            if not self._catalog.is_offline and self._membership.lease:
                is_done = (await self._etcd.txn(txn)).succeeded
        except Unavailable as error:
            self._catalog.go_offline(error)
        except EtcdError as error:
            log.warning("cannot change a lock, will retry: %s", error)
        finally:
            self._own.note_use(is_outdated=not is_done)
