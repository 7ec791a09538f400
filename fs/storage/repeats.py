"""Decides when a request to a bucket is sent again because its answer is late. Pure.

Amazon S3 answers one request in a thousand only after 5 s, and a large save or load always has such a request.

Invariants:
- A request is late if it takes much longer than nearly all recent ones.
- Only answers earn repeats. So a store that is slow as a whole gets a few, and at most a tenth more requests.
"""

from collections import deque

MIN_LATE_S = 1.0
LATE_FACTOR = 1.5  # times the duration that nine of ten recent requests have kept
RECENT_ANSWERS = 64
ANSWERS_PER_REPEAT, MAX_SAVED_REPEATS = 10, 4


class Repeats:
    """Follows one kind of request. *saved*: the repeats that it allows before any answer."""

    def __init__(self, saved: int = 0) -> None:
        self._recent = deque[tuple[float, int]](maxlen=RECENT_ANSWERS)  # seconds and bytes
        self._credit = saved * ANSWERS_PER_REPEAT

    def note_answer(self, took_s: float, size_bytes: int) -> None:
        self._recent.append((took_s, max(1, size_bytes)))
        self._credit = min(self._credit + 1, MAX_SAVED_REPEATS * ANSWERS_PER_REPEAT)

    def late_s(self, size_bytes: int) -> float:
        """Returns the time after which a request is late. A smaller one need not be faster than a larger one."""
        # the time of a much smaller request is mostly latency
        recent = ((took_s, size) for took_s, size in self._recent if 8 * size >= size_bytes)
        times_s = sorted(took_s * max(1, size_bytes / size) for took_s, size in recent) or [0.0]
        return max(MIN_LATE_S, LATE_FACTOR * times_s[(len(times_s) - 1) * 9 // 10])

    def take(self, waited_s: float, size_bytes: int) -> bool:
        """Returns whether a request that has no answer yet is to be sent again now, and counts that repeat."""
        if self._credit < ANSWERS_PER_REPEAT or waited_s < self.late_s(size_bytes):
            return False
        self._credit -= ANSWERS_PER_REPEAT
        return True
