"""Holds the changes of a node back after the end of its lease, until it knows which of its processes may go on.

Invariant: a change requires in etcd the lease under which the processes were judged. So a transaction that has waited
through an outage or a pause cannot pass a fence (fs.posix.fences).
"""

import contextlib
from typing import Protocol

import trio

from fs.errors import FsError
from fs.posix.fences import Fences
from replicator.cluster.etcd import EtcdError, OutOfSpace
from replicator.cluster.membership import Membership


class Judge(Protocol):
    async def judge(self, seen_ns: int | None) -> None:
        """Adds the fences. *seen_ns*: the last sign of life under an earlier lease. Raises EtcdError, FsError."""


class Readmission:
    """The lease under which this node may change names."""

    def __init__(self, membership: Membership, fences: Fences, judge: Judge) -> None:
        self.fences = fences
        self._membership = membership
        self._judge = judge
        self._lease = 0
        self._is_expired = False
        self._ended = 0  # the last lease after which a full etcd has granted none
        self._judging = trio.Lock()

    @property
    def is_current(self) -> bool:
        is_judged = self._lease == self._membership.lease and not self._is_expired
        return is_judged and self._membership.has_valid_lease

    def expire(self) -> None:
        """Has the processes judged again, also under the same lease."""
        self._is_expired = True

    async def admit(self) -> int:
        """Returns the lease that a change must require; 0 if this node has none. Raises EtcdError, FsError."""
        membership = self._membership
        with contextlib.suppress(OutOfSpace):  # a full etcd grants no lease, but takes deletions
            while membership.lease and not membership.has_left:
                if self.is_current:
                    return self._lease
                await membership.refresh()
                async with self._judging:
                    if self._lease != (lease := membership.lease) or self._is_expired:
                        await self._judge.judge(membership.renewed_ns.get(self._lease))
                        self._lease, self._is_expired = lease, False
        if self._lease not in (0, self._ended) and not (membership.has_left or self.is_current):
            async with self._judging:  # a fenced process must not delete either
                with contextlib.suppress(OutOfSpace):
                    await self._judge.judge(membership.renewed_ns.get(self._lease))
                self._ended = self._lease
        return 0

    async def run(self) -> None:
        """Judges at once after a pause, until cancelled. Writes to open files would not ask for that."""
        while True:
            await self._membership.until_changed()
            if self._lease != self._membership.lease:
                with contextlib.suppress(EtcdError, FsError):  # the next change tries again
                    await self.admit()
