"""Slows the upload of parts down while the object store asks for that.

Invariants:
- Each SlowDown lowers the rate by a sixth, down to 1/32. Without further ones, the rate doubles every 10 s.
- Nodes exchange their `halvings`, and the larger number wins. So one node's SlowDown slows all of them, but rare ones
  on many nodes do not add up.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import AsyncIterator

import trio

from fs.storage.base import MAX_HALVINGS

STEP_HALVINGS = 0.25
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
    """The rate at which one node uploads parts."""

    def __init__(self) -> None:
        self._recovered_s = -math.inf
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
        if is_slow_down(reason):
            self.slow_to(self.halvings + STEP_HALVINGS)

    @contextlib.asynccontextmanager
    async def part(self) -> AsyncIterator[None]:
        """Surrounds the upload of a part. At half the rate, it first pauses for as long as a part takes."""
        if halvings := self.halvings:
            await trio.sleep(min(MAX_PAUSE_S, self._part_s * (2**halvings - 1)))
        began_s = trio.current_time()
        yield
        self._part_s = trio.current_time() - began_s
