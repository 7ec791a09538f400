"""Slows the upload of parts down while the object store asks for that.

Invariants:
- A SlowDown lowers the rate by a sixth, down to 1/32. Without further ones, the rate doubles every 10 s.
- A burst counts once: the requests that a node has sent together are turned away together.
- Slowed parts begin at even intervals, so the last parts of a save do not wait while the store is idle.
- Nodes exchange their `halvings`, and the larger number wins. So one node's SlowDown slows all of them, but rare ones
  on many nodes do not add up.
"""

import contextlib
import math
import re
from collections.abc import AsyncIterator

import trio

from fs.storage.base import MAX_HALVINGS

STEP_HALVINGS = 0.25
BURST_S = 0.3
DOUBLING_S = 10.0
MAX_PAUSE_S = 10.0
# The text of fs.storage.s3.error_codes.explain. Errors of other nodes arrive as text only.
_SLOW_DOWN = re.compile(
    r": (?:SlowDown|(?:KMS\.|Request)?Throttl|TooManyRequests|(?:Request|Bandwidth)LimitExceeded)"
    r"|\(HTTP 429\)"
)


def is_slow_down(reason: str) -> bool:
    """Returns whether the text of an error says that the store gets too many requests."""
    return _SLOW_DOWN.search(reason) is not None


class Pace:
    """The rate at which one node uploads parts, *at_once* at a time."""

    def __init__(self, at_once: float) -> None:
        self._at_once = at_once
        self._starting = trio.StrictFIFOLock()
        self._recovered_s = self._lowered_s = self._started_s = -math.inf
        self._part_s = 0.0  # how long the last part took

    @property
    def halvings(self) -> float:
        """How often the full rate is halved now."""
        left_s = self._recovered_s - trio.current_time()
        return min(MAX_HALVINGS, max(0.0, left_s / DOUBLING_S))

    def slow_to(self, halvings: float) -> None:
        """Lowers the rate, unless it is lower already."""
        if halvings > self.halvings:
            self._recovered_s = trio.current_time() + min(halvings, MAX_HALVINGS) * DOUBLING_S

    def note_error(self, reason: str) -> None:
        """Lowers the rate if an error asks for that."""
        if is_slow_down(reason) and trio.current_time() >= self._lowered_s + BURST_S:
            self._lowered_s = trio.current_time()
            self.slow_to(self.halvings + STEP_HALVINGS)

    @contextlib.asynccontextmanager
    async def part(self) -> AsyncIterator[None]:
        """Surrounds the upload of a part. At half the rate, half as many begin as the node could send."""
        if self.halvings:
            async with self._starting:
                # the time of a part may include the retries of an outage
                part_s = min(self._part_s, MAX_PAUSE_S)
                period_s = min(part_s + MAX_PAUSE_S, part_s * 2**self.halvings)
                await trio.sleep_until(self._started_s + period_s / self._at_once)
                self._started_s = trio.current_time()
        began_s = trio.current_time()
        yield
        self._part_s = trio.current_time() - began_s
