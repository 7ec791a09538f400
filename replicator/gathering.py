"""Lets the changes of a burst wait, so that the listener of a watch handles many at a time.

Invariants:
- The first `PROMPT_DELIVERIES` after a quiet time are not delayed, and neither is a backlog.
- A change waits for at most `GATHER_S`.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator

import trio

from replicator.etcd import DELIVERED_AT_ONCE

GATHER_S = 0.1
PROMPT_DELIVERIES = 16


class Gathering:
    """Limits a watch to one delivery in `GATHER_S`, as a token bucket."""

    def __init__(self) -> None:
        self._full_s = -math.inf  # when the bucket is full again
        self._hurrying = 0
        self._pause = trio.CancelScope()

    async def pause(self, delivered_keys: int) -> None:
        """Ends a delivery. The watch collects further changes until this returns."""
        if self._hurrying or delivered_keys >= DELIVERED_AT_ONCE:
            return
        now_s = trio.current_time()
        self._full_s = min(
            max(self._full_s, now_s), now_s + PROMPT_DELIVERIES * GATHER_S - GATHER_S
        )
        self._full_s += GATHER_S
        next_s = self._full_s - (PROMPT_DELIVERIES - 1) * GATHER_S
        if next_s > now_s:
            with trio.CancelScope() as self._pause:
                await trio.sleep_until(next_s)

    @contextlib.contextmanager
    def hurrying(self) -> Iterator[None]:
        """Delays nothing during the block: the caller waits for a change."""
        self._hurrying += 1
        self._pause.cancel()
        try:
            yield
        finally:
            self._hurrying -= 1
