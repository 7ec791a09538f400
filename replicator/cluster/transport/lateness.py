"""Notices that a node has stopped answering, long before its calls time out.

Invariants:
- A node is late while a call to it is overdue, and no call has received a byte from it for LATE_S. So a node on a
  slow link is not late, and a node stops being late with its next byte.
- After a slow answer of any node, all get more time for a while. Otherwise the readers of a busy cluster would take
  each other for silent, and all turn to the source.
- Lateness ends no call. It only makes readers prefer other copies.
- Only nodes with running calls use memory.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator

LATE_S = 0.5  # longer than a TCP retransmission (0.2 s), or a long step of a busy worker
MAX_LATE_S, SLOW_FACTOR, REMEMBER_S = 2.0, 3, 10.0


class Lateness:
    """Tracks the running calls to other nodes. Threads can share it."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._lock = threading.Lock()
        self._due_s: dict[str, list[float]] = {}
        self._heard_s: dict[str, float] = {}
        self._slowest = 0.0, 0.0  # the longest recent silence before an answer, and its end

    @contextlib.contextmanager
    def expect_answer(self, node: str, work_s: float) -> Iterator[None]:
        """Surrounds a call. A healthy node may need *work_s* before it begins to answer."""
        due_s = self._now_s() + work_s
        with self._lock:
            self._due_s.setdefault(node, []).append(due_s)
        try:
            yield
        finally:
            with self._lock:
                self._due_s[node].remove(due_s)
                if not self._due_s[node]:
                    del self._due_s[node]
                    self._heard_s.pop(node, None)

    def note_bytes(self, node: str) -> None:
        """Records that bytes have arrived from a node."""
        with self._lock:
            if node in self._due_s:
                silence_s = self._silence_s(node)
                if silence_s > self._slowest_s():
                    self._slowest = silence_s, self._now_s()
                self._heard_s[node] = self._now_s()

    def _silence_s(self, node: str) -> float:
        due_s = min(self._due_s[node])
        return self._now_s() - max(due_s, self._heard_s.get(node, due_s))

    def _slowest_s(self) -> float:
        silence_s, at_s = self._slowest
        return silence_s if self._now_s() < at_s + REMEMBER_S else 0.0

    def is_late(self, node: str) -> bool:
        with self._lock:
            if node not in self._due_s:
                return False
            return self._silence_s(node) > max(
                LATE_S, min(MAX_LATE_S, SLOW_FACTOR * self._slowest_s())
            )
