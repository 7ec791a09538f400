"""Backoff between retries, and reports of the errors meanwhile.

Invariants:
- Waits grow exponentially up to a limit and have full jitter (a random time between zero and the bound), so that the
  clients of a store that recovers do not all return at once.
- Refused calls are retried as well, but less often. As soon as one of them succeeds, all others are retried at once.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable
from typing import NamedTuple, TypeVar

import trio

from fs.storage.base import (
    ObjectChanged,
    ObjectMissing,
    StoreError,
    StoreRefused,
    UploadMissing,
)
from fs.threads import run_in_thread

log = logging.getLogger("ckptfs.tier")

T = TypeVar("T")
FIRST_S, CAP_S = 0.2, 30.0
REFUSED_FIRST_S, REFUSED_CAP_S = 2.0, 60.0
LOG_EVERY_S = 60.0


class UploadProblem(NamedTuple):
    """Why an object is not uploaded yet. *since_ns*: time of the first failure, ns since the epoch."""

    key: str
    reason: str
    since_ns: int
    attempts: int
    permanent: bool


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


class StoreCaller:
    """Calls the object store in threads, retries until it answers, and lists the calls that fail.

    *limiter* bounds the number of concurrent calls.
    """

    def __init__(self, limiter: trio.CapacityLimiter) -> None:
        self.limiter = limiter
        self.troubles: dict[str, UploadProblem] = {}
        self.retries = 0
        self._logged_s: dict[str, float] = {}
        self._wake_failed = trio.Event()
        self._wake_refused = trio.Event()

    def retry_now(self) -> None:
        """Retries all failed calls now."""
        self._wake_failed.set()
        self._wake_failed = trio.Event()
        self._retry_refused()

    def _retry_refused(self) -> None:
        self._wake_refused.set()
        self._wake_refused = trio.Event()

    async def call(self, key: str, action: str, function: Callable[[], T]) -> T:
        """Returns the result of *function*. Raises only ObjectMissing, ObjectChanged and UploadMissing."""
        backoff = Backoff()
        since_ns = 0
        refused = False
        problem = None
        try:
            while True:
                try:
                    result = await run_in_thread(function, limiter=self.limiter)
                    if refused:
                        self._retry_refused()
                    return result
                except (ObjectMissing, ObjectChanged, UploadMissing):
                    raise
                except StoreError as error:
                    since_ns = since_ns or time.time_ns()
                    self.retries += 1
                    refused = isinstance(error, StoreRefused)
                    wait_s = backoff.next_s(refused=refused)
                    problem = UploadProblem(key, str(error), since_ns, backoff.attempts, refused)
                    self.troubles[key] = problem
                    self._log(action, problem)
                with trio.move_on_after(wait_s):
                    await (self._wake_refused if refused else self._wake_failed).wait()
        finally:  # also after a cancellation
            if self.troubles.get(key) is problem:  # another part of the same object may still fail
                self.troubles.pop(key, None)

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
