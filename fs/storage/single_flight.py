"""Requests with a deadline; concurrent callers share one request.

Invariants:
- Temporary failures are retried with growing waits until a deadline. After it the caller gets EIO, never "no such
  file", and the log names the object.
- Cancelling one caller does not cancel the others that share its request: they send their own.
"""

import errno
import logging
from collections.abc import Awaitable, Callable, Hashable

import trio

from fs.errors import FsError
from fs.storage.base import (
    ObjectChanged,
    ObjectMissing,
    RangeReader,
    StoreError,
    StoreRefused,
    TransferDamaged,
)
from fs.storage.retry import Backoff, RetryDeadline
from fs.threads import run_in_thread

log = logging.getLogger("ckptfs.discovery")

WAIT_CAP_S = 5.0
REFUSED_ATTEMPTS = 2
REFUSED_WAIT_S = 0.5
BAD_ATTEMPTS = 3


class AccessDenied(FsError):
    """EIO: the store refuses the request, and a retry would not help."""


class RetryingClient:
    """Calls an object store in threads, at most *concurrency* at once, and retries for up to *timeout_s* seconds."""

    def __init__(self, store: RangeReader, *, concurrency: int, timeout_s: float) -> None:
        self._store = store
        self.timeout_s = timeout_s
        self._limiter = trio.CapacityLimiter(concurrency)
        self.concurrency = concurrency

    async def ask[T](self, action: str, key: str, call: Callable[[], T]) -> T:
        """Returns the result of *call*. *action* and *key* are for messages.

        Raises ObjectMissing, ObjectChanged, TransferDamaged (after BAD_ATTEMPTS), AccessDenied, and FsError EIO after
        the deadline.
        """
        backoff = Backoff()
        reason = "no answer"
        refused = bad = 0
        began_s, deadline = trio.current_time(), RetryDeadline(self.timeout_s)
        with trio.move_on_after(self.timeout_s):
            while True:
                try:
                    return await run_in_thread(call, limiter=self._limiter, abandon_on_cancel=True)
                except ObjectMissing, ObjectChanged:
                    raise
                except TransferDamaged as error:
                    bad += 1
                    reason = str(error)
                    if bad == BAD_ATTEMPTS:
                        raise
                    wait_s = REFUSED_WAIT_S
                except StoreRefused as error:
                    refused += 1
                    if refused == REFUSED_ATTEMPTS:
                        message = self._describe(action, key, str(error))
                        log.error("%s; not retrying", message)
                        raise AccessDenied(errno.EIO, message) from None
                    wait_s = REFUSED_WAIT_S
                except StoreError as error:
                    reason = str(error)
                    deadline.note(error)
                    if trio.current_time() > deadline.at_s:
                        break
                    wait_s = min(backoff.next_s(), WAIT_CAP_S)
                    if backoff.attempts == 1:
                        log.warning("%s; retrying", self._describe(action, key, reason))
                await trio.sleep(wait_s)
        message = self._describe(action, key, reason)
        log.error("%s; giving up after %.0f s (EIO)", message, trio.current_time() - began_s)
        raise FsError(errno.EIO, message)

    def _describe(self, action: str, key: str, error: str) -> str:
        """Adds the URL of the object to an error, unless the error names it already."""
        url = self._store.url(key)
        return error if url in error else f"{action} {url}: {error}"


class _Flight:
    def __init__(self) -> None:
        self.done = trio.Event()
        self.error: FsError | None = None


class SingleFlight:
    """Runs the work for one key only once at a time; concurrent callers wait for it."""

    def __init__(self) -> None:
        self._running: dict[Hashable, _Flight] = {}

    async def join(self, key: Hashable, work: Callable[[], Awaitable[None]]) -> None:
        """Does *work*, or waits until the caller that already does it has finished. Raises the errors of *work*.

        That caller may have been cancelled, so check afterwards whether the work still has to be done.
        """
        flight = self._running.get(key)
        if flight is not None:
            await flight.done.wait()
            if flight.error is not None:
                raise type(flight.error)(
                    flight.error.errno or errno.EIO, flight.error.strerror or ""
                )
            return
        flight = self._running[key] = _Flight()
        try:
            await work()
        except FsError as error:
            flight.error = error
            raise
        finally:
            del self._running[key]
            flight.done.set()
