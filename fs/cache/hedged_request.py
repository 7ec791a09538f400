"""Sends one request to further copies of a file while the first is late, and uses the first answer.

Invariants:
- Only the first answer is passed to `CopyRequest.keep`. An answer that arrives after the request has ended changes
  nothing.
- A late call is not ended: it may still be the first to succeed. The request fails only when all its calls have failed.
- Each copy is asked at most once, except that a late request to a bucket is repeated once (fs.storage.repeats).
- A call that has lost keeps its thread until its own time limit, but no slot. So it delays no later request.
"""

import threading
import weakref
from collections.abc import Awaitable, Callable, Collection
from typing import NamedTuple, Protocol

import trio

from fs.metadata.object_table import StoredObject
from fs.storage.base import StoreError
from fs.storage.piece_tables import REPLICA_PREFIX
from fs.storage.repeats import MIN_LATE_S, Repeats
from fs.threads import run_in_thread

CHECK_S = 0.1  # between checks whether a call is late
THREADS_PER_SLOT = 3  # one for the request, and two for calls that have lost


class RequestSlots:
    """Limits concurrent requests to *count*, and the threads of their calls. *repeats*: if the store is a bucket."""

    def __init__(self, count: int, repeats: Repeats | None = None) -> None:
        self._repeats = repeats
        self.requests = trio.CapacityLimiter(count)
        self._store_threads = trio.CapacityLimiter(count * THREADS_PER_SLOT)
        self.threads = trio.CapacityLimiter(count * THREADS_PER_SLOT)

    def threads_of(self, found: StoredObject) -> trio.CapacityLimiter:
        """Returns the threads for a call to a copy. Those that hang in the store leave the nodes theirs."""
        return self.threads if found.key.startswith(REPLICA_PREFIX) else self._store_threads

    def repeats_of(self, found: StoredObject) -> Repeats | None:
        """Returns what decides whether a copy is asked again. None: a second request would be as late."""
        return None if found.key.startswith(REPLICA_PREFIX) else self._repeats

    def of(self, found: StoredObject) -> trio.CapacityLimiter:
        """Returns the slots for a request to a copy."""
        return self.requests


class SlotsBySource(RequestSlots):
    """Gives each node as many slots as the store, so that no request waits for those to a slow node."""

    def __init__(self, count: int, repeats: Repeats | None = None) -> None:
        super().__init__(count, repeats)
        self._of_nodes = weakref.WeakValueDictionary[str, trio.CapacityLimiter]()

    def of(self, found: StoredObject) -> trio.CapacityLimiter:
        if not found.key.startswith(REPLICA_PREFIX):
            return self.requests
        node, count = found.key.rsplit("/", 2)[0], self.requests.total_tokens
        return self._of_nodes.setdefault(node, trio.CapacityLimiter(count))


class CopyRequest[T](NamedTuple):
    """The steps of a request. They run in a thread.

    *receive* gets the answer from a copy, and raises StoreError. *keep* stores the first answer. Before that, and
    before an unexpected error ends the request, *fence* keeps running calls of *receive* from changing anything.
    *size_bytes*: of the answer, if that matters for its time.
    """

    receive: Callable[[StoredObject], T]
    keep: Callable[[T], None] = lambda answer: None
    fence: Callable[[], None] = lambda: None
    size_bytes: int = 0


class CopyAnswer[T](NamedTuple):
    """The result of a request, and the copy that sent it."""

    copy: StoredObject
    value: T


class Failure(NamedTuple):
    """The error of one copy."""

    copy: StoredObject
    error: StoreError


class CopyChooser(Protocol):
    """Decides which copies a request asks."""

    def better_copy(
        self, running: Collection[StoredObject], asked: Collection[StoredObject]
    ) -> StoredObject | None:
        """Returns a copy that was not *asked* yet, and should answer sooner than all that are *running*."""

    def is_late(self, found: StoredObject) -> bool: ...

    def look_up(self) -> Awaitable[bool]:
        """Finds copies that are unknown to this node."""

    def note_failure(self, failure: Failure) -> None: ...


class HedgedRequest[T]:
    """One run of *request*."""

    def __init__(self, request: CopyRequest[T], chooser: CopyChooser, slots: RequestSlots) -> None:
        self._request = request
        self._chooser = chooser
        self._slots = slots
        self._asked: list[StoredObject] = []
        self._running: list[StoredObject] = []
        self._first_answer = threading.Lock()  # never released
        self._outcome: CopyAnswer[T] | Failure | Exception

    async def run(self, first: StoredObject, *, may_hedge: bool) -> CopyAnswer[T] | Failure:
        """Returns the first answer, or the last failure. Raises other errors of the request than StoreError."""
        async with self._slots.of(first), trio.open_nursery() as nursery:
            # the copy may have become late during the wait for a slot
            if may_hedge and self._chooser.is_late(first):
                first = self._chooser.better_copy([first], [first]) or first
            self._start(nursery, first)
            if (repeats := self._slots.repeats_of(first)) is not None:
                nursery.start_soon(self._repeat_if_late, nursery, first, repeats)
            if may_hedge:
                await self._hedge(nursery)
        if isinstance(self._outcome, Exception):
            raise self._outcome
        return self._outcome

    def _start(self, nursery: trio.Nursery, found: StoredObject) -> None:
        self._asked.append(found)
        self._running.append(found)
        nursery.start_soon(self._ask, nursery, found)

    async def _repeat_if_late(
        self, nursery: trio.Nursery, found: StoredObject, repeats: Repeats
    ) -> None:
        began_s = trio.current_time()
        await trio.sleep(MIN_LATE_S)
        while found in self._running and not nursery.cancel_scope.cancel_called:
            waited_s = trio.current_time() - began_s
            if repeats.take(waited_s, self._request.size_bytes):
                self._start(nursery, found)
                return
            await trio.sleep(waited_s / 8)

    async def _hedge(self, nursery: trio.Nursery) -> None:
        has_looked_up = False
        while True:
            # at the same times for all requests, so that the event loop wakes up once
            await trio.sleep_until((round(trio.current_time() / CHECK_S) + 1) * CHECK_S)
            if nursery.cancel_scope.cancel_called:
                return  # the request has ended since this task was woken
            if better := self._chooser.better_copy(self._running, self._asked):
                self._start(nursery, better)
            elif not has_looked_up and all(map(self._chooser.is_late, self._running)):
                has_looked_up = True
                await self._chooser.look_up()

    async def _ask(self, nursery: trio.Nursery, found: StoredObject) -> None:
        began_s = trio.current_time()
        try:
            answer = await run_in_thread(
                self._call, found, limiter=self._slots.threads_of(found), abandon_on_cancel=True
            )
        except StoreError as error:
            failure = Failure(found, error)
            self._chooser.note_failure(failure)
            self._running.remove(found)
            if not self._running:
                self._end(nursery, failure)
        except Exception as error:
            self._end(nursery, error)
        else:
            if answer is not None:
                if (repeats := self._slots.repeats_of(found)) is not None:
                    repeats.note_answer(trio.current_time() - began_s, self._request.size_bytes)
                self._end(nursery, answer)

    def _end(self, nursery: trio.Nursery, outcome: CopyAnswer[T] | Failure | Exception) -> None:
        self._outcome = outcome
        nursery.cancel_scope.cancel()

    def _call(self, found: StoredObject) -> CopyAnswer[T] | None:
        """Asks one copy. Returns None if another one has answered first."""
        try:
            value = self._request.receive(found)
        except Exception as error:
            # an unexpected error ends the request like an answer, so not while another answer is being stored
            if isinstance(error, StoreError) or self._claim_outcome():
                raise
            return None
        if not self._claim_outcome():
            return None
        self._request.keep(value)
        return CopyAnswer(found, value)

    def _claim_outcome(self) -> bool:
        """Returns whether the current call is the first to end the request."""
        if is_first := self._first_answer.acquire(blocking=False):
            self._request.fence()
        return is_first
