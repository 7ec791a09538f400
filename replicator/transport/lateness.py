"""Notices that a node has stopped answering, long before its calls time out.

Invariants:
- A node is late while a call to it is overdue, and no call has received a byte from it for LATE_S. So a node on a
  slow link is not late, and a node stops being late with its next byte.
- Lateness ends no call. It only makes readers prefer other copies.
- Only nodes with running calls use memory.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator

LATE_S = 0.5  # longer than a TCP retransmission (0.2 s), or a long step of a busy worker


class Lateness:
    """Tracks the running calls to other nodes. Threads can share it."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._lock = threading.Lock()
        self._due_s: dict[str, list[float]] = {}
        self._heard_s: dict[str, float] = {}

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
                self._heard_s[node] = self._now_s()

    def is_late(self, node: str) -> bool:
        with self._lock:
            if node not in self._due_s:
                return False
            due_s = min(self._due_s[node])
            return self._now_s() > max(due_s, self._heard_s.get(node, due_s)) + LATE_S
