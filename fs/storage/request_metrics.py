"""Wraps an object store and counts its requests, errors, latencies and bytes.

Calls may come from many threads. Their arguments, results and errors are passed through unchanged.
"""

from __future__ import annotations

import bisect
import contextlib
import threading
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

from fs.storage.base import (
    ObjectChanged,
    ObjectMissing,
    ObjectStore,
    StoreError,
    StoreRefused,
    UploadMissing,
)

SECONDS = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0, 30.0, 60.0, 300.0)


class Histogram:
    """A Prometheus histogram. *bounds* are the ascending upper bounds of its buckets; a last bucket has no bound."""

    def __init__(self, bounds: tuple[float, ...] = SECONDS) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def add(self, value: float) -> None:
        """Counts one value."""
        self.counts[bisect.bisect_left(self.bounds, value)] += 1
        self.total += value

    def buckets(self) -> list[tuple[str, float]]:
        """Returns (upper bound, number of values up to it) of each bucket; the last bound is "+Inf"."""
        found, count = [], 0
        for bound, more in zip((*self.bounds, None), self.counts, strict=True):
            count += more
            found.append(("+Inf" if bound is None else f"{bound:g}", float(count)))
        return found


_CALLS = frozenset(
    "check put start put_part complete abort parts read_into read head list copy delete append".split()
)
_BODY_AT = {"put": 1, "append": 1, "put_part": 3}  # position of the argument that is uploaded
_WHOLE_FILE_CALLS = ("complete", "copy")  # these may take minutes in a healthy store
FAILED = ("refused", "failed")
STALE_S = 120.0  # longer than any wait between two retries
BOUNDS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)


def outcome_of(error: BaseException | None) -> str:
    """Returns the outcome of a call as a metric label: ok, missing, changed, refused or failed."""
    if error is None:
        return "ok"
    if isinstance(error, (ObjectMissing, UploadMissing)):
        return "missing"
    if isinstance(error, ObjectChanged):
        return "changed"
    return "refused" if isinstance(error, StoreRefused) else "failed"


class Outage(NamedTuple):
    """Consecutive failed calls. Times are of the monotonic clock."""

    first_s: float
    last_s: float
    reason: str


class MeteredStore:
    """Wraps *store* and counts its calls in `calls` (by operation and outcome) and `seconds` (latencies)."""

    def __init__(self, store: ObjectStore) -> None:
        self._store = store
        self._lock = threading.Lock()
        self.calls: Counter[tuple[str, str]] = Counter()  # (operation, outcome)
        self.seconds: dict[str, Histogram] = {}  # by operation
        self.sent_bytes = 0
        self.received_bytes = 0
        self.refusals = 0
        self._failing: Outage | None = None
        self._running: Counter[str] = Counter()  # by operation
        self._silent_since_s: dict[str, float] = {}

    def failing(self) -> Outage | None:
        """Returns the current outage; None if the last call succeeded or is more than STALE_S ago."""
        found = self._failing
        return None if found is None or time.monotonic() - found.last_s > STALE_S else found

    def silent_for_s(self) -> float:
        """Returns for how long calls of one operation have been running while none has ended."""
        with self._lock:
            names = (name for name in +self._running if name not in _WHOLE_FILE_CALLS)
            return max((time.monotonic() - self._silent_since_s[name] for name in names), default=0)

    @contextlib.contextmanager
    def _while_running(self, name: str) -> Iterator[None]:
        with self._lock:
            if not self._running[name]:
                self._silent_since_s[name] = time.monotonic()
            self._running[name] += 1
        try:
            yield
        finally:
            with self._lock:
                self._running[name] -= 1
                self._silent_since_s[name] = time.monotonic()

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._store, name)
        if name not in _CALLS:
            return found

        def counted(*args: Any, **kwargs: Any) -> Any:
            began_s = time.perf_counter()
            try:
                with self._while_running(name):
                    result = found(*args, **kwargs)
            except StoreError as error:
                self._count(name, outcome_of(error), began_s, 0, 0, str(error))
                raise
            sent = len(args[_BODY_AT[name]]) if name in _BODY_AT else 0
            received = 0
            if name == "read_into":
                received = len(args[2])
            elif name == "read":
                received = len(result[0])
            self._count(name, "ok", began_s, sent, received)
            return result

        return counted

    def _count(
        self, name: str, outcome: str, began_s: float, sent: int, received: int, reason: str = ""
    ) -> None:
        took_s, now_s = time.perf_counter() - began_s, time.monotonic()
        with self._lock:
            if outcome in FAILED:
                before = self.failing()
                self._failing = Outage(now_s if before is None else before.first_s, now_s, reason)
            else:
                self._failing = None
            self.refusals += outcome == "refused"
            self.calls[name, outcome] += 1
            self.seconds.setdefault(name, Histogram(BOUNDS_S)).add(took_s)
            self.sent_bytes += sent
            self.received_bytes += received
