"""Uploads parts from files, and sends a part again if its answer is late.

Invariants:
- A part that is late (fs.storage.repeats) is repeated once.
- Only the answer to the repeat counts. With SSE-KMS it has another ETag, and S3 keeps the write that began last.
- An abandoned request reads no further bytes of its file, which may be closed. It keeps its thread, but no slot.
- A directory store gets no repeats, and its requests are never abandoned: they write into the future object.
"""

import logging
from collections.abc import Callable

import trio

from fs.fair_limiter import FairLimiter, Limiter
from fs.storage.base import ObjectStore, as_directory
from fs.storage.body import FileBody
from fs.storage.repeats import MIN_LATE_S, Repeats
from fs.threads import raise_first, run_in_thread

log = logging.getLogger("ckptfs.upload")


class PartRequests:
    """Sends parts to *store*, each in a thread and with a slot of *limiter*."""

    def __init__(self, store: ObjectStore, limiter: Limiter) -> None:
        self._is_directory = as_directory(store) is not None
        self._slots = limiter
        self._threads = trio.CapacityLimiter(3 * limiter.total_tokens)  # with the abandoned ones
        self._repeats = Repeats()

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
        self._repeats.note_answer(trio.current_time() - began_s, len(body))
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
            waited_s, late_s = trio.current_time() - began_s, self._repeats.late_s(size_bytes)
            if waited_s < late_s:
                await trio.sleep_until(began_s + late_s + 0.01)
            elif self._threads.available_tokens and self._repeats.take(waited_s, size_bytes):
                request.cancel()
                return
            else:
                await trio.sleep(waited_s / 4)
