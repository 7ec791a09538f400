"""Lets replicas go before uploads: they share cores and network, and a replica is done sooner.

Invariants:
- Uploads pause for at most PAUSE_S at a time, and then run for at least as long. So they never starve.
- During a pause, a part may begin after each BYTES_PER_PART of replicas. So a store that is much slower than the
  network, and takes little from it, stays busy. That needs spare cores: a part costs as much CPU time as its replica.
- Uploads do not pause for a transfer that has stalled.
- A pause lasts until the first copy of a file is sent. Otherwise each gap between two requests would start all parts.
- A pause delays only the start of a part. Small files, and parts that have begun, continue.
"""

import contextlib
import math
from collections.abc import Callable, Iterator

import trio

PAUSE_S = 5.0
STALL_S = 0.5  # without the start or the end of any transfer
GAP_S, BUSY_GAP_S = 0.05, 0.2  # between two requests of one node; the latter without spare cores
POLL_S = 0.02
BYTES_PER_PART = 64 << 20  # four parts of the default size


class PeerPriority:
    """Knows whether this node is sending large replicas to other nodes. *part_bytes*: the usual size of a part."""

    def __init__(
        self, has_spare_cores: Callable[[], bool] = lambda: True, part_bytes: int = BYTES_PER_PART
    ) -> None:
        self._part_bytes = part_bytes
        self._has_spare_cores = has_spare_cores
        self._running = 0
        self._credit_bytes, self._gap_s = 0, GAP_S
        self._progress_s = self._paused_s = -math.inf
        self._looking = trio.StrictFIFOLock()  # so that one task polls for all
        self._unfinished: dict[int, float] = {}  # inode -> when its transfer counts as stalled

    @contextlib.contextmanager
    def serving_peer(self) -> Iterator[None]:
        """Surrounds a short piece of work for another node."""
        self._running += 1
        self._progress_s = trio.current_time()
        try:
            yield
        finally:
            self._running -= 1
            self._progress_s = trio.current_time()

    def note_request(self, ino: int, size_bytes: int, *, expects_more: bool) -> None:
        """Notes the end of a large request for a file. *expects_more*: its first copy needs further ones."""
        if self._has_spare_cores():
            self._credit_bytes = min(2 * BYTES_PER_PART, self._credit_bytes + size_bytes)
            self._gap_s = GAP_S
        else:
            self._credit_bytes, self._gap_s = 0, BUSY_GAP_S
        now_s = trio.current_time()
        self._unfinished = {
            each: end_s for each, end_s in self._unfinished.items() if each != ino and end_s > now_s
        }
        if expects_more:
            self._unfinished[ino] = now_s + STALL_S

    async def wait_for_turn(self, size_bytes: int = 0) -> None:
        """Returns when the upload of a part may begin. A large one counts as several."""
        if trio.current_time() < self._busy_until_s():
            async with self._looking:
                await self._wait_while_busy(max(1, size_bytes // self._part_bytes))

    async def _wait_while_busy(self, parts: int) -> None:
        while (now_s := trio.current_time()) < self._busy_until_s():
            if now_s >= self._paused_s + 2 * PAUSE_S:
                self._paused_s = now_s
            if now_s >= self._paused_s + PAUSE_S:
                return
            if self._credit_bytes >= BYTES_PER_PART:
                self._credit_bytes -= parts * BYTES_PER_PART
                return
            await trio.sleep(POLL_S)

    def _busy_until_s(self) -> float:
        end_s = self._progress_s + (STALL_S if self._running else self._gap_s)
        return max([end_s, *self._unfinished.values()])
