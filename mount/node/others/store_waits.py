"""Lets a call of the job wait for a comparison with its directory store.

A comparison can end with a notification to the kernel, which waits for the locks of this very call. So the wait
needs a limit. In a job, the time that the store takes to answer does not count towards it.
"""

import contextlib
import math
from collections.abc import Callable

import trio

from fs.storage.base import PlainDirectory, StoreError
from fs.threads import run_in_thread

POLL_S = 0.02
PROBE_S = 0.1  # of waiting, between two calls that show whether the store answers
THREADS = 4


class StoreWaits:
    """Waits for comparisons with *store*. *patience_s*: for a silent store."""

    def __init__(self, store: PlainDirectory, patience_s: float) -> None:
        self.is_patient = patience_s == math.inf
        self._store = store
        self._limiter = trio.CapacityLimiter(THREADS)

    async def wait(
        self, done: trio.Event, has_changed: Callable[[], bool], limit_s: float
    ) -> float:
        """Waits until a comparison is *done*, or *has_changed* the file. Returns the part of *limit_s* that is used."""
        used_s = 0.0

        async def count_time() -> None:
            nonlocal used_s
            while used_s < limit_s:
                began_s = trio.current_time()
                try:
                    await trio.sleep(PROBE_S if self.is_patient else limit_s)
                finally:
                    used_s += trio.current_time() - began_s
                if not self.is_patient:
                    break
                with contextlib.suppress(StoreError):
                    await run_in_thread(
                        self._store.status, "", limiter=self._limiter, abandon_on_cancel=True
                    )
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(count_time)
            while not (done.is_set() or has_changed()):
                with trio.move_on_after(POLL_S):
                    await done.wait()
            nursery.cancel_scope.cancel()
        return used_s
