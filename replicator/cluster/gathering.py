"""Lets the changes of a burst wait for its end, so that the listener of a watch handles many at a time.

The writer then has etcd to itself, and temporary files are neither copied nor uploaded.

Invariants:
- The first `PROMPT_DELIVERIES` after a quiet time are not delayed, and neither is a backlog. A large file may count
  as several.
- A change waits for at most `MAX_DELAY_S`, and an urgent one for `GATHER_S`.
- No change is delayed for `GATHER_S` after a caller has waited for one. A series of fsyncs is then no burst.
"""

import contextlib
import math
from collections.abc import Callable, Iterator

import trio

from replicator.cluster.etcd import DELIVERED_AT_ONCE, Kv

GATHER_S = 0.1  # a burst has ended after this long without a change
MAX_DELAY_S = 1.0
PROMPT_DELIVERIES = 16
LARGE_BYTES = 8 << 20  # the transfer of such a file should begin during the burst
LARGE_TOKENS = 7  # beside that transfer, a delay of GATHER_S matters little


class Gathering:
    """Detects bursts with a token bucket, which allows one delivery in `GATHER_S`.

    A delivery with an urgent change takes *urgent_tokens*.
    """

    def __init__(self, is_urgent: Callable[[Kv], bool], urgent_tokens: int = 1) -> None:
        self._urgent_tokens = urgent_tokens
        self._is_urgent = is_urgent
        self._full_s = -math.inf  # when the bucket is full again
        self._hurrying = 0
        self._hurried_s = -math.inf
        self._pause = trio.CancelScope()

    async def gather(self, arrived: list[Kv], poll: Callable[[], list[Kv]]) -> None:
        """Returns when changes are to be delivered: see replicator.cluster.etcd.Gather."""
        now_s = trio.current_time()
        is_awaited = self._hurrying or now_s < self._hurried_s + GATHER_S
        if is_awaited or len(arrived) >= DELIVERED_AT_ONCE:
            return
        is_due = any(map(self._is_urgent, arrived))
        self._full_s = max(self._full_s, now_s) + GATHER_S * (self._urgent_tokens if is_due else 1)
        if self._full_s - now_s < (PROMPT_DELIVERIES + 0.5) * GATHER_S:
            return
        with trio.move_on_after(MAX_DELAY_S) as self._pause:
            while True:
                await trio.sleep(GATHER_S)
                arrived = poll()
                is_burst = 0 < len(arrived) < DELIVERED_AT_ONCE
                if is_due or not is_burst or any(map(self._is_urgent, arrived)):
                    break
        poll()
        self._full_s = trio.current_time() + PROMPT_DELIVERIES * GATHER_S

    @contextlib.contextmanager
    def hurrying(self) -> Iterator[None]:
        """Delays nothing during the block: the caller waits for a change."""
        self._hurrying += 1
        self._pause.cancel()
        try:
            yield
        finally:
            self._hurrying -= 1
            self._hurried_s = trio.current_time()
