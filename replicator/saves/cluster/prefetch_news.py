"""Tells the nodes that prefetch that the job itself uses the store on one of them. They share its bandwidth.

Invariants:
- News is a hint. Without etcd, a node gives way only to its own programs.
- If many nodes tell at once, etcd writes one of them. So the others get one event.
- News ends with the lease of its node, so it does not reach the next cold start on the same etcd.
"""

import contextlib
import enum
from collections.abc import Callable

from replicator.cluster.etcd import Etcd, EtcdError, Kv, Txn, follow
from replicator.cluster.membership import Membership
from replicator.saves.cluster.keys import PREFETCH_NEWS


class JobUse(enum.Enum):
    """The job's use of the store, as it concerns the checkpoint that is being prefetched."""

    LOADS = b"loads"
    READS_OTHER = b"reads"  # such as a base model; it may load the checkpoint afterwards
    MOVED_ON = b"moved-on"  # it saves, or loads another step


_USES = {PREFETCH_NEWS + use.value: use for use in JobUse}


class PrefetchNews:
    """Calls *on_use* when any node tells of one. `run` must be running."""

    def __init__(
        self, etcd: Etcd, membership: Membership, on_use: Callable[[JobUse], None]
    ) -> None:
        self._etcd = etcd
        self._membership = membership
        self._on_use = on_use
        self._revisions: dict[bytes, int] = {}

    async def run(self) -> None:
        """Follows the news until cancelled."""

        async def on_change(kvs: list[Kv], snapshot_revision: int) -> None:
            for kv in kvs:
                if kv.value is None:
                    self._revisions.pop(kv.key, None)
                elif kv.key in _USES:
                    self._revisions[kv.key] = kv.revision
                    self._on_use(_USES[kv.key])

        await follow(self._etcd, PREFETCH_NEWS, on_change)

    async def tell(self, use: JobUse) -> None:
        key = PREFETCH_NEWS + use.value
        with contextlib.suppress(EtcdError):
            txn = Txn().require_revision(key, self._revisions.get(key, 0))
            await self._etcd.txn(txn.put(key, b"", self._membership.lease))
