"""The timing of Amazon S3 and the limits of one prefix, from its performance guidelines and from awslabs/aws-c-s3."""

import math
import random
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any

import trio

from fs.storage.base import StoreError
from fs.storage.s3.copied_parts import MAX_REQUESTS
from fs.threads import for_each
from tests.support.nodes.memory_store import MemoryStore
from tests.support.virtual.clock import VirtualClock
from tests.support.virtual.processes import block_on
from tests.support.virtual.weather import COPY_BYTES_PER_S

FIRST_BYTE_S = 0.05, 0.1
CONNECTION_BYTES_PER_S = 85e6
PART_S, SLOW_PART_S, SLOW_PARTS = 0.2, 5.0, 0.001  # until the answer; the share of slow ones
WRITES_PER_S, READS_PER_S = 3500, 5500
_WRITES = {
    "put",
    "start",
    "start_copy",
    "put_part",
    "copy_part",
    "complete",
    "copy",
    "delete",
    "abort",
}
_READS = "read_into", "stream"


class AmazonTiming:
    """Delays the requests to *store*. Each byte of a part or a copy stands for *scale* bytes.

    *link_bytes_per_s*: of each node. *requests*: the executed ones by node and name, and those that got "SlowDown".
    """

    def __init__(
        self,
        store: MemoryStore,
        clock: VirtualClock,
        seed: object,
        link_bytes_per_s: float,
        scale: int,
    ) -> None:
        self.requests = Counter[tuple[str, str]]()
        self._store, self._clock = store, clock
        self._rng = random.Random(f"timing {seed}")
        self._link_bytes_per_s, self._scale = link_bytes_per_s, scale
        self._idle_s = defaultdict[str, float](float)  # when a link has sent all that it was given
        self._admitted_s = {WRITES_PER_S: 0.0, READS_PER_S: 0.0}  # the same for the prefix
        self._copiers = defaultdict(lambda: trio.Semaphore(MAX_REQUESTS))

    def count(self, name: str) -> int:
        return sum(count for (_, each), count in self.requests.items() if each == name)

    def execute(
        self, node: str, name: str, method: Callable[..., Any], *args: Any, **options: Any
    ) -> Any:
        """Calls a method of the store in a thread, and returns when its answer has arrived."""
        if name in ("copy", "start_copy"):
            block_on(self._request, node, "head")
        if name == "copy" and (source := self._store._objects.get(args[0])):
            block_on(self._copy, node, len(source.data))
        size_bytes = len(args[-1]) if name in ("put_part", "copy_part") else 0
        if name in _READS:
            size_bytes = len(args[2]) if name == "read_into" else args[2].size_bytes
        block_on(self._request, node, name, size_bytes)
        result = method(*args, **options)
        if name == "put_part":
            is_slow = self._rng.random() < SLOW_PARTS
            block_on(self._sleep, SLOW_PART_S if is_slow else PART_S)
        return result

    async def _sleep(self, length_s: float) -> None:
        await self._clock.sleep(length_s)
        self._clock.touch()

    async def carry(self, node: str, size_bytes: int, most_bytes_per_s: float = math.inf) -> None:
        """Waits until the link of a node has carried some bytes, after those that it was given before."""
        now_s = trio.current_time()
        self._idle_s[node] = max(now_s, self._idle_s[node]) + size_bytes / self._link_bytes_per_s
        await self._sleep(max(self._idle_s[node] - now_s, size_bytes / most_bytes_per_s))

    async def _request(self, node: str, name: str, size_bytes: int = 0) -> None:
        """Waits until the store executes a request. The prefix takes the requests of one second at once."""
        now_s, first_byte_s = trio.current_time(), self._rng.uniform(*FIRST_BYTE_S)
        rate = WRITES_PER_S if name in _WRITES else READS_PER_S
        if self._admitted_s[rate] > now_s + 1:
            self.requests[node, "SlowDown"] += 1
            await self._sleep(first_byte_s)
            raise StoreError(f"{name}: SlowDown Please reduce your request rate. (HTTP 503)")
        self._admitted_s[rate] = max(now_s, self._admitted_s[rate]) + 1 / rate
        self.requests[node, name] += 1
        size_bytes *= self._scale
        if name == "put_part":
            await self.carry(node, size_bytes, CONNECTION_BYTES_PER_S)
        elif name in _READS:
            await self._sleep(first_byte_s)
            await self.carry(node, size_bytes, CONNECTION_BYTES_PER_S)
        else:
            await self._sleep(first_byte_s + size_bytes / COPY_BYTES_PER_S)

    async def _copy(self, node: str, size_bytes: int) -> None:
        """Takes the time of the requests into which S3Store divides a copy."""
        part_bytes = self._store.limits.max_copy_bytes

        async def copy_part(offset: int) -> None:
            async with self._copiers[node]:
                await self._request(node, "copy_part", min(part_bytes, size_bytes - offset))

        if size_bytes <= part_bytes:
            await self._sleep(size_bytes * self._scale / COPY_BYTES_PER_S)
            return
        await self._request(node, "start")
        await for_each(range(0, size_bytes, part_bytes), copy_part, MAX_REQUESTS)
