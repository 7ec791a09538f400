"""Tells the publisher into which directories programs look, so that it lists them (writeback.others.bucket_watch).

In a large bucket, the mount may not have listed a directory for hours. A job that misses its run there would start
anew. So the first program that lists such a directory, or misses a name in it, waits for one request.

Invariants:
- A node waits at most WAIT_S in every STALE_S for a bucket that does not answer.
- No save waits. A call does not if it creates a name, or lies in a checkpoint or in a directory that this node keeps
  using. The publisher answers at once for new directories, and for those in which jobs save.
"""

import itertools
import math
import time

import trio

from fs.storage.object_metadata import key_bytes
from fs.types import Attr
from mount.node.commands.job import outcome_of
from mount.node.coordinator import Coordinator
from mount.node.core import Core
from mount.node.others.store_looks import MAX_REMEMBERED, SEND_S, SENT_BYTES, STALE_S, WAIT_S
from mount.protocol.answers import ImportAnswer
from mount.protocol.permissions import MOUNT_OWNER
from mount.protocol.requests import CompareRequest
from replicator.saves.book import SeriesBook
from replicator.writeback.others.arrivals import Arrivals
from replicator.writeback.others.bucket_watch import FRESH_S, RECENT_S
from replicator.writeback.others.store_watch import INTERVAL_S, WATCHED

POLL_S = 0.02


class BucketLooks:
    """Implements fs.fuse.operations.LookObserver. `run` must be running."""

    cache_timeout_s = listing_timeout_s = STALE_S
    updates = None

    def __init__(
        self, core: Core, coordinator: Coordinator, arrivals: Arrivals, book: SeriesBook
    ) -> None:
        self._core = core
        self._coordinator = coordinator
        self._arrivals = arrivals
        self._book = book
        self._asked_s: dict[str, float] = {}  # by prefix
        self._unsent: dict[str, None] = {}
        self._is_small = False  # the publisher follows the whole bucket
        self._period_s, self._waited_s = -math.inf, 0.0

    async def run(self) -> None:
        """Sends the directories for which no call waits, until cancelled."""
        while True:
            await trio.sleep(FRESH_S if self._is_small else SEND_S)
            prefixes, self._unsent = list(reversed(self._unsent)), {}
            sizes = itertools.accumulate((key_bytes(f'"{one}",') for one in prefixes), initial=0)
            if newest := prefixes[: sum(size < SENT_BYTES for size in sizes)]:
                await self._ask(CompareRequest(newest[::-1]))

    async def after_lookup(self, parent: int, name: bytes, attr: Attr | None, request: int) -> bool:
        if (prefix := self._note(parent, is_needed=attr is None)) is None:
            return False
        if attr is not None or self._core.kernel.calls.creates(request, name):
            return False
        async with trio.open_nursery() as nursery:
            if not self._core.settings.cluster:
                nursery.start_soon(self._end_when_found, parent, name, nursery.cancel_scope)
            await self._compare(prefix)
            nursery.cancel_scope.cancel()
        return True

    async def _end_when_found(self, parent: int, name: bytes, scope: trio.CancelScope) -> None:
        """A single mount makes the kernel forget each new name, and that waits for the end of this lookup."""
        while not self._core.index.child(parent, name):  # noqa: ASYNC110
            await trio.sleep(POLL_S)
        scope.cancel()

    async def before_open(self, ino: int, flags: int) -> None:
        """Does nothing: the lookup of the file has noted its directory."""

    async def before_listing(self, directory: int) -> None:
        if (prefix := self._note(directory, is_needed=True)) is not None:
            await self._compare(prefix)

    def _note(self, directory: int, *, is_needed: bool) -> str | None:
        """Notes a look into a directory. Returns its prefix if the call has to wait for a listing."""
        if (prefix := self._core.paths.prefix(directory)) is None:
            return None
        self._unsent.pop(prefix, None)
        self._unsent[prefix] = None
        if len(self._unsent) > WATCHED:
            del self._unsent[next(iter(self._unsent))]
        if not is_needed or self._is_small:
            return None
        now_s = trio.current_time()
        if now_s > self._period_s + STALE_S:
            self._period_s, self._waited_s = now_s, 0.0
        if self._waited_s >= WAIT_S or now_s - self._asked_s.get(prefix, -math.inf) < INTERVAL_S:
            return None
        attr = self._core.index.attr(directory)
        has_changed = attr is None or abs(time.time_ns() - attr.mtime_ns) < STALE_S * 1e9
        is_watched = now_s - self._asked_s.get(prefix, -math.inf) < RECENT_S
        if (has_changed and is_watched) or (prefix and self._book.group_of(prefix)):
            return None
        return None if self._arrivals.is_unlisted(prefix) else prefix  # its lookups ask the bucket

    async def _compare(self, prefix: str) -> None:
        began_s, request = trio.current_time(), CompareRequest([], listed=prefix)
        with trio.move_on_after(WAIT_S - self._waited_s) as waiting:
            answer = await self._ask(request)
            # It has found new names. With half of them, a job would load an older checkpoint.
            waiting.deadline = began_s + FRESH_S
            if answer is None or not answer.timed_out:
                self._waited_s += trio.current_time() - began_s
            while answer is not None and answer.timed_out:
                answer = await self._ask(request)
        if waiting.cancelled_caught:
            self._waited_s = WAIT_S
        if len(self._asked_s) >= MAX_REMEMBERED:
            self._asked_s.clear()
        self._asked_s[prefix] = trio.current_time()

    async def _ask(self, request: CompareRequest) -> ImportAnswer | None:
        answer = await outcome_of(self._coordinator.ask(request, user=MOUNT_OWNER))
        if not isinstance(answer, ImportAnswer):
            return None
        self._is_small = answer.is_small
        return answer
