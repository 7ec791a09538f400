"""Tells the nodes that prefetch that the job itself uses the store on one of them. They share its bandwidth.

Invariants:
- News is a hint. Without etcd, a node gives way only to its own programs.
- If many nodes tell at once, etcd writes one of them. So the others get one event.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from replicator.checkpoints.keys import PREFETCH_NEWS
from replicator.etcd import Etcd, EtcdError, Kv, Txn, follow

_READS, _SAVES = b"reads", b"saves"


class PrefetchNews:
    """Calls *on_read* and *on_save* when any node tells so. `run` must be running."""

    def __init__(
        self, etcd: Etcd, on_read: Callable[[], None], on_save: Callable[[], None]
    ) -> None:
        self._etcd = etcd
        self._listeners = {PREFETCH_NEWS + _READS: on_read, PREFETCH_NEWS + _SAVES: on_save}
        self._revisions: dict[bytes, int] = {}

    async def run(self) -> None:
        """Follows the news until cancelled."""

        async def on_change(kvs: list[Kv], snapshot_revision: int) -> None:
            for kv in kvs:
                if kv.key in self._listeners:
                    self._revisions[kv.key] = kv.revision
                    self._listeners[kv.key]()

        await follow(self._etcd, PREFETCH_NEWS, on_change)

    async def tell(self, *, is_save: bool) -> None:
        key = PREFETCH_NEWS + (_SAVES if is_save else _READS)
        with contextlib.suppress(EtcdError):
            await self._etcd.txn(
                Txn().require_revision(key, self._revisions.get(key, 0)).put(key, b"")
            )
