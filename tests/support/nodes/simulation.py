"""Runs a node with simulated time, threads and randomness, so that a seed decides everything.

Invariants:
- Time passes only while every task sleeps. A history of minutes takes milliseconds.
- Functions that the node runs in threads run immediately, in the event loop. Requests to the object store take
  simulated time before and after that.
- Only the order in sets of strings differs between processes; PYTHONHASHSEED fixes it.
"""

import contextlib
import os
import random
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import trio
import trio.testing

import fs.cache.pins
import fs.storage.retry
import fs.threads
import replicator.tree
import replicator.writeback.context
import replicator.writeback.planning.differences
from fs.cache.arena import Arena
from replicator.saves.book import KeptSeries

START_NS = 2_000_000_000 * 10**9
_ENTRY_S = 1e-4  # simulated CPU time between two calls of perf_counter


class Simulation:
    """Replaces the module `time`, threads and random numbers. *travel* waits before and after each request."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.series_order = random.Random(0)  # in sets, where their addresses would decide it
        self.travel: Callable[[object], Awaitable[None]] = self._travel_nowhere
        self._cpu_s = 0.0
        self._stamp_ns = 0

    async def _travel_nowhere(self, limiter: object) -> None:
        pass

    # the module `time`

    def time_ns(self) -> int:
        return START_NS + int(trio.current_time() * 1e9)

    def perf_counter(self) -> float:
        self._cpu_s += _ENTRY_S
        return self._cpu_s

    def monotonic(self) -> float:
        return trio.current_time()

    def stamp_ns(self) -> int:
        """Returns a timestamp for a change in the filesystem. As in Linux, some changes get the same one."""
        self._stamp_ns = max(self._stamp_ns + (self.rng.random() < 0.8), self.time_ns())
        return self._stamp_ns

    # the module `random`

    def Random(self) -> random.Random:  # noqa: N802
        return random.Random(self.rng.random())

    # threads

    async def run_sync(
        self,
        function: Callable[..., Any],
        *args: Any,
        limiter: trio.CapacityLimiter | None = None,
        abandon_on_cancel: bool = False,
    ) -> Any:
        """Replaces trio.to_thread.run_sync."""
        del abandon_on_cancel
        thread = object()
        if limiter is not None:
            await limiter.acquire_on_behalf_of(thread)
        try:
            await self.travel(limiter)
            done = function(*args)
            await self.travel(limiter)
            return done
        finally:
            if limiter is not None:
                limiter.release_on_behalf_of(thread)

    @contextlib.contextmanager
    def _installed(self) -> Iterator[None]:
        def hash_of(series: KeptSeries) -> int:
            return vars(series).setdefault("_hash", self.series_order.getrandbits(30))

        modules = (
            fs.storage.retry,
            fs.threads,
            replicator.writeback.context,
            replicator.writeback.planning.differences,
            replicator.tree,
        )
        with contextlib.ExitStack() as stack:
            for module in modules:
                stack.enter_context(mock.patch.object(module, "time", self))
            stack.enter_context(mock.patch.object(fs.storage.retry, "random", self))
            stack.enter_context(mock.patch.object(trio.to_thread, "run_sync", self.run_sync))
            stack.enter_context(mock.patch.object(KeptSeries, "__hash__", hash_of))
            scheduler = trio._core._run
            stack.enter_context(
                mock.patch.object(scheduler, "_ALLOW_DETERMINISTIC_SCHEDULING", True)
            )
            stack.enter_context(mock.patch.object(scheduler, "_r", self.rng))
            yield

    def run(self, main: Callable[[], Awaitable[Any]]) -> None:
        """Runs *main* until it returns."""
        with self._installed():
            clock = trio.testing.MockClock(autojump_threshold=0)
            trio.run(main, clock=clock)


class SimulatedArena(Arena):
    """An arena whose files have times of a simulation."""

    def __init__(self, root: Path, simulation: Simulation, times_ns: dict[int, int]) -> None:
        super().__init__(root)
        self._simulation = simulation
        self._times_ns = times_ns

    def now_ns(self) -> int:
        return self._simulation.stamp_ns()

    def touch(self, ino: int) -> None:
        """Records that the kernel has written to a file."""
        at_ns = self._times_ns[ino] = self.now_ns()
        os.utime(str(ino), ns=(at_ns, at_ns), dir_fd=self._data_fd)

    def create(self, ino: int) -> os.stat_result:
        super().create(ino)
        self.touch(ino)
        return self.stat(ino)

    def truncate(self, ino: int, size_bytes: int) -> os.stat_result:
        super().truncate(ino, size_bytes)
        self.touch(ino)
        return self.stat(ino)

    def set_times(self, ino: int, atime_ns: int, mtime_ns: int) -> None:
        super().set_times(ino, atime_ns, mtime_ns)
        self._times_ns[ino] = self.now_ns()

    def stat(self, ino: int) -> os.stat_result:
        found = super().stat(ino)
        at_ns = self._times_ns[ino]
        more = {
            "st_atime_ns": found.st_atime_ns,
            "st_mtime_ns": found.st_mtime_ns,
            "st_ctime_ns": at_ns,
            "st_blocks": found.st_blocks,
        }
        return os.stat_result(tuple(found)[:10], more)
