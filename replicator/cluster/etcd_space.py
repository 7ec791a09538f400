"""Keeps etcd from running out of space.

Invariants:
- etcd's history stays short. Every five minutes, the elected node compacts everything older than five minutes. Watches
  lag by seconds at most; a node that was offline for longer reads the whole namespace again. While etcd grows quickly
  and is more than half full, only the last seconds of history are kept.
- A compaction affects all keys of etcd. If other programs have keys there, it waits until etcd is half full.
- One user cannot fill etcd: the local database (fs.metadata.database) limits each user to a share of etcd's free space.

If two nodes consider themselves elected (Membership.is_elected), the second compaction has no effect.
"""

import contextlib
import logging
import math
from collections import deque

import trio

from fs.metadata.database import SHARE, Index
from replicator.cluster.etcd import Compacted, DatabaseStatus, Etcd, EtcdError
from replicator.cluster.membership import Membership

log = logging.getLogger("ckptfs.cluster")

CHECK_INTERVAL_S = 5.0
COMPACT_INTERVAL_S = 300.0
QUOTA_READS_PER_S = 1  # by all other nodes together: etcd renders all its metrics for each
GROWTH_BYTES = 64 << 20
DEFAULT_QUOTA_BYTES = 2 << 30
ALL_CLUSTERS = b"/ckptfs/"
REMEDY = (
    "run `etcdctl defrag --cluster`, then `etcdctl alarm disarm` (with compact_etcd = false, compact first); "
    "if it fills up again, raise --quota-backend-bytes. "
    "With --new-cluster or --join, mount each member of etcd again with a higher --etcd-quota instead"
)


class EtcdSpace:
    """Monitors the size of etcd's database and compacts its history.

    *status*: the last answer, None before the first. *may_compact*: False leaves compaction to etcd's operator.
    """

    def __init__(
        self, etcd: Etcd, index: Index, membership: Membership, *, may_compact: bool = True
    ) -> None:
        self._may_compact = may_compact
        self._etcd = etcd
        self._index = index
        self._membership = membership
        self._revisions: deque[int] = deque(maxlen=round(COMPACT_INTERVAL_S / CHECK_INTERVAL_S))
        self._min_used_bytes = 0  # since the last compaction
        self._quota_due_s = -math.inf
        self.status: DatabaseStatus | None = None
        self.quota_bytes: int | None = None

    async def run(self) -> None:
        """Checks etcd every CHECK_INTERVAL_S, until cancelled."""
        while True:
            try:
                await self.check()
            except EtcdError as error:
                log.debug("cannot read the size of etcd's database: %s", error)
            await trio.sleep(CHECK_INTERVAL_S)

    async def check(self) -> None:
        """Reads etcd's size, and compacts its history if that is due and this node is elected. Raises EtcdError."""
        was_full = self.status is not None and self.status.is_full
        status = self.status = await self._etcd.status()
        if self.quota_bytes is None or 2 * status.used_bytes > self.quota_bytes:  # it can be raised
            await self._read_quota()
        if status.is_full and not was_full:
            log.error("etcd is out of space: %s", REMEDY)
        shared_free_bytes = None
        if self.quota_bytes is not None and not status.is_full:  # a full etcd gets no changes
            # a name takes several times as much space in etcd as the local database charges its owner
            shared_free_bytes = max(0, self.quota_bytes - status.used_bytes) // SHARE
        self._index.set_shared_free(shared_free_bytes)
        self._revisions.append(status.revision)
        self._min_used_bytes = min(self._min_used_bytes, status.used_bytes)
        revision = self._revision_to_compact(status, was_full=was_full)
        if revision is None:
            return
        self._revisions.clear()
        self._min_used_bytes = status.used_bytes
        if not self._may_compact or not self._membership.is_elected:
            return
        is_urgent = status.is_full or 2 * status.used_bytes > (
            self.quota_bytes or DEFAULT_QUOTA_BYTES
        )
        if is_urgent or not await self._etcd.has_keys_outside(ALL_CLUSTERS):
            with contextlib.suppress(Compacted):  # by another node
                await self._etcd.compact(revision)

    async def _read_quota(self) -> None:
        now_s = trio.current_time()
        if self._membership.is_elected or now_s >= self._quota_due_s:
            self._quota_due_s = now_s + len(self._membership.members) / QUOTA_READS_PER_S
            self.quota_bytes = await self._etcd.quota_bytes() or self.quota_bytes

    def _revision_to_compact(self, status: DatabaseStatus, *, was_full: bool) -> int | None:
        """Returns the revision before which to compact now, or None."""
        if status.is_full and not was_full:
            return status.revision
        is_tight = self.quota_bytes is not None and 2 * status.used_bytes > self.quota_bytes
        if is_tight and status.used_bytes > self._min_used_bytes + GROWTH_BYTES:
            return self._revisions[max(0, len(self._revisions) - 2)]
        return self._revisions[0] if len(self._revisions) == self._revisions.maxlen else None
