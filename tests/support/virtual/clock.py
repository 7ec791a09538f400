"""A clock that jumps to the next timer, so that hours of a cluster take seconds.

Invariants:
- Time passes only while every task sleeps.
- `sleep` and `sleep_until` are exact. Any other timer can fire late, as on a real machine: by no more than
  LATENESS times the time since the last `touch`, and MAX_SLACK_S. So the polling loops of an idle cluster cost little.
- While `is_coarse`, all timers but very short sleeps fire as late as they may. So do the retries of a long outage.
"""

import heapq
import math

import trio

from tests.support.nodes.simulation import START_NS

LATENESS = 3
MAX_SLACK_S = 4.0  # nodes rely on a lease of 10 s for 7.5 s


class VirtualClock(trio.abc.Clock):
    """The clock of trio, and the module `time` of the nodes."""

    CLOCK_BOOTTIME = 0

    def __init__(self, max_slack_s: float = MAX_SLACK_S) -> None:
        self._max_slack_s = max_slack_s
        self._now_s = self._touched_s = 1000.0
        self._exact_s: list[float] = []
        self._stamp_ns = 0
        self.is_coarse = False

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self._now_s

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Jumps instead of sleeping. Trio calls this only if no task can run."""
        exact_s = self._exact_s
        while exact_s and exact_s[0] <= self._now_s:
            heapq.heappop(exact_s)
        if self._now_s < deadline < math.inf:
            slack_s = min(LATENESS * (self._now_s - self._touched_s), self._max_slack_s)
            late_s = max(deadline, self._now_s + slack_s)
            self._now_s = min(late_s, exact_s[0]) if exact_s else late_s
        return 0

    def touch(self) -> None:
        """Notes an event to which nodes may react."""
        if not self.is_coarse:
            self._touched_s = self._now_s

    async def sleep_until(self, at_s: float) -> None:
        if not self.is_coarse or at_s < self._now_s + 0.1:
            heapq.heappush(self._exact_s, at_s)
        await trio.sleep_until(at_s)

    async def sleep(self, length_s: float) -> None:
        await self.sleep_until(self._now_s + length_s)

    def stamp_ns(self) -> int:
        """Returns the time for a change of a file, which is later than that of the change before."""
        self._stamp_ns = max(self._stamp_ns + 1, self.time_ns())
        return self._stamp_ns

    # the module `time`

    def time_ns(self) -> int:
        return START_NS + int(self._now_s * 1e9)

    def time(self) -> float:
        return self.time_ns() / 1e9

    def clock_gettime(self, clock_id: int) -> float:
        return self._now_s

    monotonic = perf_counter = current_time
