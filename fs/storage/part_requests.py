"""Uploads parts from files, and sends a part again if its answer is late.

Amazon S3 answers one part in a thousand only after 5 s, and a save of many nodes always has such a part.

Invariants:
- A part is late if it takes much longer than nearly all recent ones. It is repeated once.
- Only answered parts earn repeats. So a store that is slow as a whole gets a few, and at most a tenth more requests.
- Only the answer to the repeat counts. With SSE-KMS it has another ETag, and S3 keeps the write that began last.
- An abandoned request reads no further bytes of its file, which may be closed. It keeps its thread, but no slot.
- A directory store gets no repeats, and its requests are never abandoned: they write into the future object.
"""

import logging
import math
from collections import deque
from collections.abc import Callable

import trio

from fs.fair_limiter import FairLimiter, Limiter
from fs.storage.base import ObjectStore, as_directory
from fs.storage.body import FileBody
from fs.threads import raise_first, run_in_thread

log = logging.getLogger("ckptfs.upload")

MIN_LATE_S = 1.0
LATE_FACTOR = 1.5  # times the duration that nine of ten recent parts have kept
RECENT_PARTS = 64
PARTS_PER_REPEAT, MAX_SAVED_REPEATS = 10, 4


class PartRequests:
    """Sends parts to *store*, each in a thread and with a slot of *limiter*."""

    def __init__(self, store: ObjectStore, limiter: Limiter) -> None:
        self._is_directory = as_directory(store) is not None
        self._slots = limiter
        self._threads = trio.CapacityLimiter(3 * limiter.total_tokens)  # with the abandoned ones
        self._recent = deque[tuple[float, int]](maxlen=RECENT_PARTS)  # seconds and bytes
        self._credit_parts = 0

    async def send(self, put: Callable[[FileBody], str], new_body: Callable[[], FileBody]) -> str:
        """Calls *put* with a new body, and once more if that is late. Returns the ETag, or raises as *put* does."""
        async with self._slots:
            body, began_s = new_body(), trio.current_time()
            body.pause = self._give_way
            if self._is_directory:
                return await run_in_thread(put, body, limiter=self._threads)
            etag = await self._unless_late(put, body)
            if etag is None:
                log.debug("a part has no answer after %.1f s", trio.current_time() - began_s)
                etag = await self._request(put, new_body())
        self._recent.append((trio.current_time() - began_s, len(body)))
        self._credit_parts = min(self._credit_parts + 1, MAX_SAVED_REPEATS * PARTS_PER_REPEAT)
        return etag

    def _give_way(self) -> None:
        """Blocks while the link is needed for another run."""
        if isinstance(self._slots, FairLimiter) and self._slots.is_shared:
            trio.from_thread.run(self._slots.give_way)

    async def _request(self, put: Callable[[FileBody], str], body: FileBody) -> str:
        try:
            return await run_in_thread(put, body, limiter=self._threads, abandon_on_cancel=True)
        except trio.Cancelled:
            body.is_abandoned = True
            raise

    async def _unless_late(self, put: Callable[[FileBody], str], body: FileBody) -> str | None:
        etag, errors = None, list[Exception]()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._cancel_if_late, nursery.cancel_scope, len(body))
            try:
                etag = await self._request(put, body)
            except Exception as error:  # the nursery would wrap it
                errors.append(error)
            nursery.cancel_scope.cancel()
        raise_first(errors)
        return etag

    async def _cancel_if_late(self, request: trio.CancelScope, size_bytes: int) -> None:
        began_s = trio.current_time()
        await trio.sleep(MIN_LATE_S)
        while True:
            waited_s, late_s = trio.current_time() - began_s, self._late_s(size_bytes)
            if waited_s < late_s < math.inf:
                await trio.sleep_until(began_s + late_s + 0.01)
            elif self._credit_parts < PARTS_PER_REPEAT or not self._threads.available_tokens:
                await trio.sleep(waited_s / 4)
            else:
                self._credit_parts -= PARTS_PER_REPEAT
                request.cancel()
                return

    def _late_s(self, size_bytes: int) -> float:
        """Returns the time after which a part is late. A smaller part need not be faster than a larger one."""
        # the time of a file's short last part is mostly latency
        recent = ((took_s, size) for took_s, size in self._recent if 8 * size >= size_bytes)
        times_s = sorted(took_s * max(1, size_bytes / size) for took_s, size in recent)
        return LATE_FACTOR * times_s[(len(times_s) - 1) * 9 // 10] if times_s else math.inf
