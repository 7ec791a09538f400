"""Backoff between retries, and reports of the errors meanwhile.

Invariants:
- Waits grow exponentially up to a limit and have full jitter (a random time between zero and the bound), so that the
  clients of a store that recovers do not all return at once.
- Refused calls are retried as well, but less often. As soon as one of them succeeds, all others are retried at once.
- `attempt` does not wait for such a retry. It postpones the key, so that its caller can go on with other keys.
"""

import errno
import logging
import math
import os
import random
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from typing import Any, NamedTuple

import trio

from fs.fair_limiter import Limiter
from fs.storage.base import (
    ObjectChanged,
    ObjectMissing,
    StoreError,
    StoreRefused,
    UploadMissing,
    is_silence,
    lacks_space,
)
from fs.storage.pace import Pace, is_slow_down
from fs.storage.s3.credentials import KeysPending
from fs.threads import run_in_thread

log = logging.getLogger("ckptfs.tier")

FIRST_S, CAP_S = 0.2, 30.0
REFUSED_FIRST_S, REFUSED_CAP_S = 2.0, 60.0
LOG_EVERY_S = 60.0
REFUSED_S = 60.0  # for how long errors may last, if silence may last for ever
START_RETRY_S = 2.0
START_REPEATS = 3  # of a request that a busy store has turned away
# answers of a broken filesystem; other nodes report only the text
_BROKEN = tuple(map(os.strerror, (errno.EIO, errno.ESTALE, errno.ESHUTDOWN, errno.ENOTCONN)))


class UploadProblem(NamedTuple):
    """Why an object is not uploaded yet. *since_ns*: time of the first failure, ns since the epoch."""

    key: str
    reason: str
    since_ns: int
    attempts: int
    permanent: bool


class KeyRefused(StoreRefused):
    """The store refuses to change one key. The key is reported, and postponed until its next attempt is due."""

    def __init__(self, key: str, reason: str) -> None:
        super().__init__(reason)
        self.key = key


class Backoff:
    """Computes the wait after each failure in a row."""

    def __init__(self, rng: random.Random | None = None) -> None:
        self._rng = rng or random.Random()
        self.attempts = 0

    def next_s(self, *, refused: bool = False) -> float:
        """Counts one more failure. Returns how long to wait, in seconds."""
        first_s, cap_s = (REFUSED_FIRST_S, REFUSED_CAP_S) if refused else (FIRST_S, CAP_S)
        bound_s = min(cap_s, first_s * 2.0 ** min(self.attempts, 16))
        self.attempts += 1
        return self._rng.uniform(bound_s / 2 if refused else 0, bound_s)


class RetryDeadline:
    """Says until when a request is retried: for *timeout_s*. If that is infinite, only silence has no limit."""

    def __init__(self, timeout_s: float) -> None:
        self.at_s = trio.current_time() + timeout_s
        self._is_patient = timeout_s == math.inf

    def note(self, error: StoreError) -> None:
        if self._is_patient and is_silence(error):
            self.at_s = math.inf
        elif self._is_patient:
            self.at_s = min(self.at_s, trio.current_time() + REFUSED_S)


def until_answered[T](
    request: Callable[[], T], patience_s: float, on_progress: Callable[[], None]
) -> T:
    """Sends a request of a mount's start, and with infinite patience repeats it until it is answered. Blocks.

    It always repeats it a few times if the store is busy or a token is being renewed, and waits until it knows whether
    the machine has credentials.
    """
    logged_s, repeats = -math.inf, 0
    while True:
        try:
            return request()
        except KeysPending:
            pass
        except StoreError as error:
            repeats += 1
            text = str(error)
            is_busy = is_slow_down(text) or "(HTTP 5" in text or "ExpiredToken" in text
            is_patient = patience_s == math.inf or (is_busy and repeats <= START_REPEATS)
            if not (is_patient and is_silence(error)):
                raise
            if time.monotonic() > logged_s + LOG_EVERY_S:
                logged_s = time.monotonic()
                log.warning("the store does not answer; trying again: %s", error)
        on_progress()
        trio.run(trio.sleep, START_RETRY_S)


class _Refusal(NamedTuple):
    problem: UploadProblem
    backoff: Backoff
    due_s: float
    wakeup: trio.Event  # makes it due at once


class StoreCaller:
    """Calls the object store in threads, retries until it answers, and lists the calls that fail.

    *limiter* bounds the number of concurrent calls.
    """

    def __init__(self, limiter: Limiter) -> None:
        self.limiter = limiter
        self.troubles: dict[str, UploadProblem] = {}
        # keys for which `attempt` takes a lack of space for a refusal, and after how long
        self.giving_way_s: dict[str, float] = {}
        self.retries = 0
        self.pace = Pace(limiter.total_tokens)
        self._refusals: dict[str, _Refusal] = {}
        self._logged_s: dict[str, float] = {}
        self._wake_failed = trio.Event()
        self._wake_refused = trio.Event()

    def retry_now(self) -> None:
        """Retries all failed calls now."""
        self._wake_failed.set()
        self._wake_failed = trio.Event()
        self._retry_refused()

    @property
    def next_retry(self) -> trio.Event:
        """The event that the next `retry_now` sets."""
        return self._wake_failed

    def report(self, action: str, problem: UploadProblem) -> None:
        """Lists and logs a request that is being retried."""
        self.troubles[problem.key] = problem
        self._log(action, problem)

    def withdraw(self, key: str, problem: UploadProblem | None) -> None:
        """Ends a report. Another part of the same object may still fail."""
        if self.troubles.get(key) is problem:
            self.troubles.pop(key, None)

    def _retry_refused(self) -> None:
        self._wake_refused.set()
        self._wake_refused = trio.Event()

    async def call[T](
        self,
        key: str,
        action: str,
        function: Callable[[], T],
        limiter: Limiter | None = None,
    ) -> T:
        """Returns the result of *function*. Raises only ObjectMissing, ObjectChanged and UploadMissing."""
        request = partial(run_in_thread, function, limiter=limiter or self.limiter)
        return await self._call(key, action, request, waits_if_refused=True)

    async def attempt[T](self, key: str, action: str, function: Callable[[], T]) -> T:
        """Like `call`, but raises KeyRefused if the store refuses. The key stays in `troubles` until `accept`."""
        request = partial(run_in_thread, function, limiter=self.limiter)
        return await self.attempt_async(key, action, request)

    async def attempt_async[T](
        self, key: str, action: str, request: Callable[[], Awaitable[T]]
    ) -> T:
        """Like `attempt`, for a request that has its own thread and limiter."""
        try:
            return await self._call(key, action, request, waits_if_refused=False)
        except StoreRefused as error:
            raise self.postpone(key, action, str(error)) from error

    def postpone(self, key: str, action: str, reason: str) -> KeyRefused:
        """Reports a refusal and delays the next attempt. Returns the exception for it."""
        earlier = self._refusals.get(key)
        backoff = Backoff() if earlier is None else earlier.backoff
        since_ns = time.time_ns() if earlier is None else earlier.problem.since_ns
        due_s = trio.current_time() + backoff.next_s(refused=True)
        problem = self.troubles[key] = UploadProblem(key, reason, since_ns, backoff.attempts, True)
        self._refusals[key] = _Refusal(problem, backoff, due_s, self._wake_refused)
        self.retries += 1
        self._log(action, problem)
        return KeyRefused(key, reason)

    def refusal(self, key: str) -> str:
        """Returns why a key is postponed; "" if it is not, or if its next attempt is due."""
        refusal = self._refusals.get(key)
        if refusal is None or refusal.wakeup.is_set() or trio.current_time() >= refusal.due_s:
            return ""
        return refusal.problem.reason

    def gives_way(self, key: str, reason: str, since_ns: int) -> bool:
        """Returns whether a key that fails for this reason is postponed, so that others can go on."""
        if key not in self.giving_way_s or not lacks_space(reason):
            return False
        return key in self._refusals or time.time_ns() - since_ns >= self.giving_way_s[key] * 1e9

    def accept(self, key: str) -> None:
        """Notes that the store has changed a key. If it refused that before, all other refused keys are due."""
        if self._refusals.pop(key, None) is not None:
            self.troubles.pop(key, None)
            self._retry_refused()

    def forget_refusals(self, is_wanted: Callable[[str], bool]) -> None:
        """Ends the reports about refused keys that no longer have to change."""
        for key in [key for key in self._refusals if not is_wanted(key)]:
            del self._refusals[key]
            self.troubles.pop(key, None)

    async def _call[T](
        self,
        key: str,
        action: str,
        request: Callable[[], Awaitable[T]],
        *,
        waits_if_refused: bool,
    ) -> T:
        backoff = Backoff()
        since_ns = 0
        refused = False
        problem = None
        try:
            while True:
                try:
                    result = await request()
                    if refused:
                        self._retry_refused()
                    return result
                except ObjectMissing, ObjectChanged, UploadMissing:
                    raise
                except StoreError as error:
                    refused = isinstance(error, StoreRefused)
                    if refused and not waits_if_refused:
                        raise
                    since_ns = since_ns or time.time_ns()
                    if not waits_if_refused and self.gives_way(key, str(error), since_ns):
                        raise StoreRefused(str(error)) from error
                    self.retries += 1
                    wait_s = backoff.next_s(refused=refused)
                    problem = UploadProblem(key, str(error), since_ns, backoff.attempts, refused)
                    self.report(action, problem)
                    self.pace.note_error(problem.reason)
                with trio.move_on_after(wait_s):
                    await (self._wake_refused if refused else self._wake_failed).wait()
        finally:  # also after a cancellation
            self.withdraw(key, problem)

    def _log(self, action: str, problem: UploadProblem) -> None:
        now_s = time.monotonic()
        if now_s - self._logged_s.get(problem.reason, -LOG_EVERY_S) < LOG_EVERY_S:
            return
        if len(self._logged_s) > 64:
            self._logged_s.clear()
        self._logged_s[problem.reason] = now_s
        level = logging.ERROR if problem.permanent else logging.WARNING
        again = "retrying about once a minute" if problem.permanent else "retrying"
        text = f"{action} {problem.key}: {problem.reason} (attempt {problem.attempts}; {again})"
        log.log(level, text)


def only_refuses(troubles: Collection[Mapping[str, Any]]) -> bool:
    """Returns whether uploads fail, and none of them for lack of an answer. *troubles*: as in the status."""
    return bool(troubles) and all(
        one["permanent"] or lacks_space(one["reason"]) or one["reason"].endswith(_BROKEN)
        for one in troubles
    )
