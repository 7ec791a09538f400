"""Keeps the claims of this node in etcd, and takes them back after the end of a lease or a restore of etcd.

Invariants:
- A granted claim is written again only if no other node can have had its lock: etcd still has its lasting keys, or
  has lost them in a restore whose grace period is open. Any other claim is *lost*.
- Of two nodes that take conflicting claims back, the second loses. So does one that finds a claim of a node of 0.9.0.
- The keys of this node are compared with its claims. That also repairs them after a new worker, an outage, and a
  request that arrived late.
"""

import contextlib
import itertools
import logging
import math
from collections.abc import Callable, Collection

import trio

from fs.posix.lock_queue import Claim
from replicator.cluster.etcd import EtcdError, Kv, Txn, below
from replicator.cluster.locks.claims import (
    BY_ARENA,
    EXCLUSIVE,
    GRACE_KEY,
    LASTING,
    SHARED,
    ClaimName,
    Entry,
    Grace,
    entry_of,
    without_twin,
)
from replicator.cluster.membership import Membership
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.schema import FORKS

log = logging.getLogger("ckptfs.locks")

MERGES = ".m"  # the scope of turns, which only save downloads. They need no grace period
CHECK_S, COMPARE_S = 0.25, 10.0
LATE_S = 60.0  # after the last claim, a request may still arrive in etcd
SWEEP_S = 3600.0  # a lapsed claim that is in nobody's way stays at least this long
RESTORE_GRACE_LEASES = 2  # nodes must first find the new etcd, and check it
CLAIMS_AT_ONCE = 20  # etcd accepts 128 operations in a transaction


class _Overtaken(Exception):
    """Another node has just ended a claim or the grace period."""


class OwnClaims:
    """The entries of this node's claims in etcd.

    *entered*: by token, the history and the revision of the first write; 0: unknown.
    """

    def __init__(self, metadata: ClusterMetadata, membership: Membership) -> None:
        self.arena = b"%x" % metadata.me.arena
        self.entered: dict[bytes, tuple[str, int]] = {}
        self._etcd = metadata.etcd
        self._catalog = metadata.catalog
        self._cache = metadata.cache
        self._comparing = trio.Lock()
        self._membership = membership
        self._is_outdated = True
        self._used = trio.Event()
        self._restored: tuple[str, float] | None = None  # an open grace period, and since when
        self._abandoned: set[Kv] = set()  # at the last sweep

    def name(self, claim: Claim) -> ClaimName:
        ino = b"%x%s" % (claim.ino, claim.scope.encode())
        kind = EXCLUSIVE if claim.is_exclusive else SHARED
        return ClaimName(ino, kind, self.arena, claim.token.encode())

    def entry(self, *, is_first: bool = False) -> Entry:
        return Entry(self._membership.lease, is_first, self._cache.history() or "")

    def note_use(self, *, is_outdated: bool = False) -> None:
        """*is_outdated*: etcd may lack a change, or a grace period may be open."""
        self._used.set()
        self._is_outdated |= is_outdated

    def note_granted(self, claim: Claim) -> None:
        self.entered.setdefault(claim.token.encode(), ("", 0))

    def forget(self, claim: Claim) -> None:
        self.entered.pop(claim.token.encode(), None)

    async def run(self, claims: Collection[Claim], on_lost: Callable[[Claim], None]) -> None:
        """Keeps etcd equal to *claims* until cancelled."""
        for claim in claims:
            if claim.is_granted:  # by an earlier worker
                self.note_granted(claim)
        compared, compared_s = Entry(0), -math.inf
        used_s = swept_s = trio.current_time()
        while True:
            now_s, entry = trio.current_time(), self.entry()
            if claims or self._used.is_set():
                self._used, used_s = trio.Event(), now_s
            self._is_outdated |= entry != compared or self._catalog.is_offline
            is_used = now_s < used_s + LATE_S
            try:
                is_due = self._is_outdated or (is_used and now_s >= compared_s + COMPARE_S)
                if is_due and entry.lease:
                    compared, compared_s, self._is_outdated = entry, now_s, False
                    await self.check(claims, on_lost)
                await self._end_grace()
                if now_s > swept_s + SWEEP_S and self._membership.is_elected:
                    await self._sweep()
                    swept_s = now_s
            except (EtcdError, OSError) as error:
                log.debug("cannot check the locks of this node, will retry: %s", error)
                self._is_outdated = True
            if not (is_used or self._is_outdated or self._restored):
                with trio.move_on_after(COMPARE_S):
                    await self._used.wait()
            await trio.sleep(CHECK_S)

    async def check(self, claims: Collection[Claim], on_lost: Callable[[Claim], None]) -> None:
        """Returns when each granted claim is up to date in etcd, or lost. Raises EtcdError, FsError."""
        async with self._comparing:
            while True:
                with contextlib.suppress(_Overtaken):
                    return await self._compare(claims, on_lost, self._membership.lease)

    async def _compare(
        self, claims: Collection[Claim], on_lost: Callable[[Claim], None], lease: int
    ) -> None:
        """Takes back the granted claims that are not up to date in etcd, and deletes the keys without a claim."""
        granted = [claim for claim in claims if claim.is_granted]
        grace = Grace.of(*(await self._etcd.txn(Grace.ask(Txn()))).found)
        history = grace.history.name
        if not (grace.is_open and grace.history.done):
            self._restored = None
        elif self._restored is None or self._restored[0] != history:
            self._restored = history, trio.current_time()
        kvs, _ = await self._etcd.get_range(*below(b"%s%s/" % (BY_ARENA, self.arena)))
        # by token: a claim that has become shared may still be exclusive in etcd
        own = {ClaimName.of(kv).token: kv for kv in kvs if kv.key.count(b"/") == 4}
        names = set(map(self.name, claims))
        unused = [kv for kv in own.values() if ClaimName.of(kv) not in names]
        entry, stale = Entry(lease, True, history), []
        for claim in granted:
            kv = own.get(claim.token.encode())
            if kv is None and claim.scope != MERGES and not await self._is_forgotten(claim, grace):
                self._lose(claim, claims, on_lost)
            elif kv is None or not self._is_current(claim, kv, entry):
                stale.append(claim)
        for batch in itertools.batched(stale, CLAIMS_AT_ONCE, strict=False):
            wanted = [claim for claim in batch if claim in claims]
            for claim in await self._take_back(wanted, own, grace, entry):
                self._lose(claim, claims, on_lost)
            self._is_outdated = True  # a claim may have ended before the write
        if not self._catalog.is_offline:  # the next holder must see what this node restores
            await self.delete(unused)

    def _is_current(self, claim: Claim, kv: Kv, entry: Entry) -> bool:
        found = entry_of(kv)
        is_same = (found.lease, found.history) == (entry.lease, entry.history)
        return is_same and ClaimName.of(kv) == self.name(claim)

    async def _is_forgotten(self, claim: Claim, grace: Grace) -> bool:
        """Returns whether etcd lacks a claim because of a restore, and has granted no lock since."""
        history, revision = self.entered.get(claim.token.encode(), ("", 0))
        if not grace.is_open or not revision or not grace.history.name:
            return grace.is_open
        if history not in (grace.history.name, grace.history.before):
            return False  # this node has missed a whole history
        # A healing continues with a whole copy up to the fork. If that lacks an older claim, a rival has deleted it.
        fork, _ = await self._etcd.get(FORKS + history.encode())
        return revision > int(fork.value or 0)

    async def _take_back(
        self, claims: list[Claim], own: dict[bytes, Kv], grace: Grace, entry: Entry
    ) -> list[Claim]:
        """Writes granted claims again. Returns those that conflict with a lock of another node. Raises EtcdError."""
        txn, names = Txn().require_revision(GRACE_KEY, grace.revision), list(map(self.name, claims))
        for name in names:
            before = own.get(name.token, Kv(name.key(BY_ARENA), None, 0))
            name.put(txn.require_revision(before.key, before.revision).get(name.key()), entry)
            txn.get(*below(name.rivals_head())).get(*below(name.rivals_head(LASTING)))
        result = await self._etcd.txn(txn)
        if not result.succeeded:
            raise _Overtaken
        lost, answers = [], itertools.batched(result.found, 3, strict=True)
        for claim, name, (was_leased, leased, lasting) in zip(claims, names, answers, strict=True):
            if name.token in self.entered and self.entered[name.token][0] != entry.history:
                self.entered[name.token] = entry.history, result.revision
            rivals = [kv for kv in leased if ClaimName.of(kv).arena != self.arena]
            is_taken = any(
                rival.is_first and rival.history == entry.history for rival in map(entry_of, rivals)
            )
            # a node of 0.9.0 does not wait for a lapsed claim
            is_taken |= not was_leased and bool(without_twin(rivals, lasting))
            if is_taken and claim.scope != MERGES:
                lost.append(claim)
        return lost

    def _lose(
        self, claim: Claim, claims: Collection[Claim], on_lost: Callable[[Claim], None]
    ) -> None:
        if claim in claims:
            on_lost(claim)
            self.forget(claim)

    async def delete(self, kvs: Collection[Kv]) -> None:
        """Deletes the claims of some keys, unless one was written again. Raises EtcdError."""
        for batch in itertools.batched(kvs, CLAIMS_AT_ONCE, strict=False):
            txn = Txn()
            for kv in batch:
                ClaimName.of(kv).delete(txn.require_revision(kv.key, kv.revision))
            await self._etcd.txn(txn)

    async def _end_grace(self) -> None:
        """Lets nodes grant locks again, once all had time to take theirs back from a restored etcd."""
        if self._restored is not None:
            history, since_s = self._restored
            grace_s = RESTORE_GRACE_LEASES * self._membership.lease_s
            if min(trio.current_time() - since_s, self._membership.steady_s) >= grace_s:
                await self._etcd.txn(Txn().put(GRACE_KEY, history.encode()))
                self._restored = None

    async def _sweep(self) -> None:
        """Deletes the claims of the nodes that were dead at the last sweep too."""
        kvs, _ = await self._etcd.get_range(*below(LASTING))
        live = {b"%x" % arena for arena in self._membership.arenas}
        abandoned = {kv for kv in kvs if ClaimName.of(kv).arena not in live}
        await self.delete(abandoned & self._abandoned)
        self._abandoned = abandoned - self._abandoned
