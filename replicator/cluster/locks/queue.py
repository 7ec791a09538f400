"""Orders the locks of all nodes in etcd. Implements fs.posix.lock_queue.LockQueue.

    _lock/<ino>/<x or s>/<arena>/<token>      an exclusive or a shared claim: Entry
    _locker/<arena>/<ino>/<x or s>/<token>    the same, so that a node finds its own

The scope of a claim follows its <ino>.

Invariants:
- Claims are served in the order of their revisions. A granted claim that is written again keeps its place (`is_first`).
- An exclusive claim that waits for a node's shared one goes behind the upgrade of that node, unless it is one itself.
- Both keys end with the node's lease. A token is used once, so a request that arrives late removes no other claim.
- One transaction enters a claim, reads the claims that it conflicts with, and reads the record of the file.
- `run` compares this node's keys with its claims. That repairs them after a new worker or lease, an outage, a loss of
  data in etcd, and a request that arrived late.
- While etcd is unreachable, a claim waits only if another node was ahead a moment before, and for a limited time.
"""

import contextlib
import errno
import logging
import math
from collections import OrderedDict
from collections.abc import Collection, Iterable
from typing import NamedTuple

import msgspec
import trio

from fs.errors import FsError
from fs.posix.lock_queue import Claim
from fs.types import InodeNumber
from replicator.cluster.etcd import EtcdError, Kv, Txn, TxnResult, Unavailable, below
from replicator.cluster.membership import Membership
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.records import Found, Place, name_key
from replicator.cluster.schema import decode, encode

log = logging.getLogger("ckptfs.locks")

CHECK_S, COMPARE_S = 0.25, 10.0
LATE_S = 60.0  # after the last claim, a request may still arrive in etcd
CONTENDED_S = 15.0
MAX_CONTENDED = 10_000
CLAIMS_AT_ONCE = 50  # etcd accepts 128 operations in a transaction
REQUESTS_AT_ONCE = 8  # waiters leave the other connections to the namespace
_KINDS = {True: b"x", False: b"s"}


class Entry(msgspec.Struct, frozen=True):
    """The value of a claim's keys. *is_first*: it is ahead of all claims that wait."""

    lease: int
    is_first: bool = False


class _Name(NamedTuple):
    """Identifies the keys of a claim."""

    ino: bytes
    kind: bytes
    arena: bytes
    token: bytes

    @property
    def key(self) -> bytes:
        return b"/".join((b"_lock", *self))

    @property
    def own_key(self) -> bytes:
        return b"/".join((b"_locker", self.arena, self.ino, self.kind, self.token))

    def head(self, kind: bytes = b"") -> bytes:
        """Returns the beginning of the file's claims, or of those of one kind."""
        return b"_lock/%s/%s" % (self.ino, kind and kind + b"/")

    def put(self, txn: Txn, entry: Entry) -> Txn:
        value = encode(entry)
        return txn.put(self.key, value, entry.lease).put(self.own_key, value, entry.lease)

    def delete(self, txn: Txn) -> Txn:
        return txn.delete(self.key).delete(self.own_key)


def _rank(kv: Kv) -> int:
    return 0 if decode(Entry, kv.key, kv.value or b"").is_first else kv.revision


def _arenas(kvs: Iterable[Kv], *, is_exclusive: bool) -> set[bytes]:
    """Returns the arenas that have a claim of one kind."""
    names = (_Name(*kv.key.split(b"/")[-4:]) for kv in kvs)
    return {name.arena for name in names if name.kind == _KINDS[is_exclusive]}


class EtcdLockQueue:
    """The claims of this node. Without an answer of etcd, a contended lock fails after *timeout_s*."""

    def __init__(self, metadata: ClusterMetadata, membership: Membership, timeout_s: float) -> None:
        self._etcd = metadata.etcd
        self._transactions = metadata.transactions
        self._inodes = metadata.inodes
        self._catalog = metadata.catalog
        self._membership = membership
        self._timeout_s = timeout_s
        self._arena = b"%x" % metadata.me.arena
        self._entered: set[bytes] = set()  # tokens of the claims that etcd should have
        self._is_outdated = True
        self._has_warned = False
        self._used = trio.Event()
        self._limiter = trio.CapacityLimiter(REQUESTS_AT_ONCE)
        # files for which another node was ahead: when etcd said so, and when a claim asked last
        self._contended: OrderedDict[InodeNumber, tuple[float, float]] = OrderedDict()

    def _name(self, claim: Claim) -> _Name:
        kind = _KINDS[claim.is_exclusive]
        return _Name(
            b"%x%s" % (claim.ino, claim.scope.encode()), kind, self._arena, claim.token.encode()
        )

    # waiting

    async def count_ahead(self, claim: Claim, *, may_overtake: bool) -> int:
        self._used.set()
        async with self._limiter:
            if not self._catalog.is_offline:
                try:
                    with self._catalog.access.noticing_outage():
                        return await self._ask(claim, may_overtake=may_overtake)
                except EtcdError as error:
                    log.error("cannot lock inode %d: %s", claim.ino, error)
                    raise FsError(errno.ENOLCK, str(error)) from None
        return self._count_offline(claim.number)

    async def _ask(self, claim: Claim, *, may_overtake: bool) -> int:
        name, ino = self._name(claim), claim.number
        places = self._inodes.cache.places(ino)[:1]
        while True:
            txn = Txn()
            if name.token not in self._entered:
                self._entered.add(name.token)
                name.put(txn.require_absent(name.key), Entry(await self._lease()))
            result = await self._send(self._with_reads(txn, claim, places))
            if result is None or not result.found[0]:  # the lease has ended
                self._entered.discard(name.token)
                continue
            rank = _rank(result.found[0][0])
            rivals = self._rivals(claim, result)
            ahead = [kv for kv in rivals if _rank(kv) <= rank]
            self._note_contention(ino, any(not self._is_own(kv.key) for kv in ahead))
            if not ahead:
                break
            readers = _arenas(ahead, is_exclusive=False) if claim.scope else set()
            upgrading = readers & _arenas(ahead, is_exclusive=True)
            if claim.is_upgrade and upgrading:
                raise FsError(errno.EDEADLK)
            if not claim.is_upgrade and readers & _arenas(rivals, is_exclusive=True) - upgrading:
                await self._send(name.put(Txn(), Entry(await self._lease())))
            if claim.is_exclusive or not may_overtake or not await self._overtake(claim, ahead):
                return len(ahead)
            may_overtake = False
        await self._learn_record(ino, places, result)
        return 0

    def _with_reads(self, txn: Txn, claim: Claim, places: list[Place]) -> Txn:
        """Adds reads of a claim, of those that it conflicts with, and of the record of its file."""
        name = self._name(claim)
        for on_failure in (False, True):
            txn.get(name.key, on_failure=on_failure)
            head = name.head(b"" if claim.is_exclusive else _KINDS[True])
            txn.get(*below(head), on_failure=on_failure)
            for place in places:
                txn.get(name_key(place), on_failure=on_failure)
        return txn

    def _rivals(self, claim: Claim, result: TxnResult) -> list[Kv]:
        is_ignored, own = self._is_own if claim.scope else self._is_left_over, self._name(claim).key
        return [kv for kv in result.found[1] if kv.key != own and not is_ignored(kv.key)]

    async def _learn_record(self, ino: InodeNumber, places: list[Place], result: TxnResult) -> None:
        for place, kvs in zip(places, result.found[2:], strict=True):
            kv = kvs[0] if kvs else Kv(name_key(place), None, 0)
            self._inodes.learn([Found.of(kv, result.revision)])
        is_there = any(place in self._inodes.cache.places(ino) for place in places)
        if not is_there and not self._inodes.is_unpublished(self._inodes.node(ino)):
            await self._catalog.read_inode(ino)  # it was renamed or deleted

    async def _overtake(self, claim: Claim, exclusive: list[Kv]) -> bool:
        """Moves a shared claim to the front if a shared lock is held. Returns whether it did."""
        name, first = self._name(claim), min(exclusive, key=_rank)
        shared = await self._transactions.read_range(*below(name.head(_KINDS[False])))
        if claim.scope:  # a node keeps its shared claim when its upgrade is granted
            writers = _arenas(exclusive, is_exclusive=True) | {self._arena}
            shared = [kv for kv in shared if not _arenas([kv], is_exclusive=False) & writers]
        held = next((kv for kv in shared if _rank(kv) < _rank(first)), None)
        if held is None:
            return False
        txn = (
            Txn()
            .require_revision(held.key, held.revision)
            .require_revision(first.key, first.revision)
        )
        result = await self._send(name.put(txn, Entry(await self._lease(), is_first=True)))
        return result is not None and result.succeeded

    async def _lease(self) -> int:
        if not self._membership.lease:
            await self._transactions.hard_mount.until_answered(self._membership.refresh)
        return self._membership.lease

    async def _send(self, txn: Txn) -> TxnResult | None:
        """Executes a transaction. None: its lease has ended, and there is a new one. Raises EtcdError."""
        lease = self._membership.lease
        try:
            return await self._transactions.send(txn)
        except Unavailable:
            raise
        except EtcdError:
            await self._transactions.hard_mount.until_answered(self._membership.refresh)
            if self._membership.lease == lease:
                raise
        return None

    def _is_own(self, key: bytes) -> bool:
        return key.split(b"/")[-2] == self._arena

    def _is_left_over(self, key: bytes) -> bool:
        """Returns whether a key is one of this node that belongs to no claim."""
        return self._is_own(key) and key.rpartition(b"/")[2] not in self._entered

    # outages

    def _note_contention(self, ino: InodeNumber, is_contended: bool) -> None:
        self._has_warned = False
        self._contended.pop(ino, None)
        if is_contended:
            self._contended[ino] = trio.current_time(), trio.current_time()
            if len(self._contended) > MAX_CONTENDED:
                self._contended.popitem(last=False)

    def _count_offline(self, ino: InodeNumber) -> int:
        self._is_outdated = True
        now_s = trio.current_time()
        seen_s, asked_s = self._contended.get(ino, (-math.inf, -math.inf))
        if now_s > asked_s + CONTENDED_S:
            if not self._has_warned:
                log.warning("etcd is unreachable; until it is back, locks exclude only this node")
            self._has_warned = True
            return 0
        self._contended[ino] = seen_s, now_s
        if now_s > seen_s + self._timeout_s:
            log.error("cannot lock inode %d: another node had it, and etcd is unreachable", ino)
            raise FsError(errno.ENOLCK)
        return 1

    # granted claims

    async def is_disputed(self, claim: Claim) -> bool:
        places = self._inodes.cache.places(claim.number)[:1]
        async with self._limiter:
            if not self._catalog.is_offline:
                with (
                    contextlib.suppress(EtcdError, FsError),
                    self._catalog.access.noticing_outage(),
                ):
                    result = await self._transactions.send(self._with_reads(Txn(), claim, places))
                    await self._learn_record(claim.number, places, result)
                    rivals = self._rivals(claim, result)
                    self._note_contention(claim.number, bool(rivals))
                    return bool(rivals) or not result.found[0]
        return False

    async def downgrade(self, claim: Claim) -> None:
        name = self._name(claim)
        txn = name._replace(kind=_KINDS[True]).delete(Txn())
        await self._try(name.put(txn, Entry(self._membership.lease, is_first=True)))

    async def remove(self, claim: Claim) -> None:
        name = self._name(claim)
        self._entered.discard(name.token)
        await self._try(name.delete(Txn()))

    async def _try(self, txn: Txn) -> None:
        """Executes a transaction, or leaves the change to `run`."""
        self._used.set()
        if not self._catalog.is_offline and self._membership.lease:
            try:
                await self._etcd.txn(txn)
                return
            except Unavailable as error:
                self._catalog.go_offline(error)
            except EtcdError as error:
                log.warning("cannot change a lock, will retry: %s", error)
        self._is_outdated = True

    async def run(self, claims: Collection[Claim]) -> None:
        lease, compared_s = 0, -math.inf
        used_s = trio.current_time()
        while True:
            now_s = trio.current_time()
            if claims or self._used.is_set():
                self._used, used_s = trio.Event(), now_s
            if self._catalog.is_offline or lease != self._membership.lease:
                self._is_outdated = True
            is_due = self._is_outdated or now_s >= compared_s + COMPARE_S
            # the changes of an outage are settled first, so the next owner sees them
            if is_due and not self._catalog.is_offline and self._membership.lease:
                lease, compared_s, self._is_outdated = self._membership.lease, now_s, False
                try:
                    await self._compare(claims, lease)
                except EtcdError as error:
                    log.debug("cannot check the locks of this node, will retry: %s", error)
                    self._is_outdated = True
            if now_s > used_s + LATE_S and not self._is_outdated:
                await self._used.wait()
            await trio.sleep(CHECK_S)

    async def _compare(self, claims: Collection[Claim], lease: int) -> None:
        """Deletes the keys without a claim, and writes those of granted claims that lack this lease."""
        granted = [claim for claim in claims if claim.is_granted]
        self._entered.update(claim.token.encode() for claim in granted)
        kvs, _ = await self._etcd.get_range(*below(b"_locker/%s/" % self._arena))
        leases: dict[_Name, int] = {}
        for kv in kvs:
            if len(parts := kv.key.split(b"/")) == 5:
                _, arena, ino, kind, token = parts
                leases[_Name(ino, kind, arena, token)] = decode(
                    Entry, kv.key, kv.value or b""
                ).lease
        missing = [claim for claim in granted if leases.get(self._name(claim)) != lease]
        for start in range(0, len(missing), CLAIMS_AT_ONCE):
            txn = Txn()
            for claim in missing[start : start + CLAIMS_AT_ONCE]:
                if claim in claims:
                    self._name(claim).put(txn, Entry(lease, is_first=True))
            await self._etcd.txn(txn)
        if any(claim not in claims for claim in missing):  # it may have ended before the write
            self._is_outdated = True
        unused = list(leases.keys() - map(self._name, claims))
        for start in range(0, len(unused), CLAIMS_AT_ONCE):
            txn = Txn()
            for name in unused[start : start + CLAIMS_AT_ONCE]:
                name.delete(txn)
            await self._etcd.txn(txn)
