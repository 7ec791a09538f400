"""Keeps the store's mark (fs.storage.use_mark) at the position of etcd's log, for one term of the elected node.

Invariant: each intent in etcd is followed by a mark. So the store shows that an image of a member's disk is outdated.
"""

import math

import trio

from fs.errors import CkptfsError
from fs.safety_times import LOOK_S, RENEW_S
from fs.storage.base import ObjectStore
from fs.storage.use_mark import UseMark, write_mark
from fs.threads import Signal, run_in_thread
from replicator.cluster.etcd import RETRY_S, Etcd

BURST_S = 1.0  # many small files share one wait for a mark
REPEAT_S = 10 * RENEW_S  # a clean-up of the store may delete it


class StoreMarker:
    """Marks *store* for a cluster, and the number of the *generation* of its *etcd*. `run` must be running."""

    def __init__(self, etcd: Etcd, store: ObjectStore, cluster_id: str, generation: int) -> None:
        self._etcd = etcd
        self._store = store
        self._term = cluster_id, generation
        self._is_due = trio.Event()
        self._tried = Signal()
        self._began_s = -math.inf  # the last attempt that has ended

    async def run(self) -> None:
        """Writes the mark at once, and again after each `cover`, until cancelled."""
        position = 0
        while True:
            has_changes = self._is_due.is_set() or not position
            self._is_due, began_s = trio.Event(), trio.current_time()
            try:
                if has_changes:
                    position = int(
                        (await self._etcd.manage("/maintenance/status", {}))["raftIndex"]
                    )
                mark = UseMark(*self._term, position)
                await run_in_thread(write_mark, self._store, mark, abandon_on_cancel=True)
            except CkptfsError:
                self._is_due.set()  # the uploads report the trouble
                await trio.sleep(RETRY_S)
            self._began_s = began_s
            self._tried.send()
            with trio.move_on_after(REPEAT_S):
                await self._is_due.wait()

    async def cover(self) -> None:
        """Follows an intent with a mark. Waits for it only briefly, because a full store must still get deletions."""
        self._is_due.set()
        oldest_s = trio.current_time() - BURST_S
        with trio.move_on_after(LOOK_S):
            while self._began_s < oldest_s:
                await self._tried.next.wait()
