"""Wraps an object store and counts its requests, errors, latencies and bytes.

Calls may come from many threads. Their arguments, results and errors are passed through unchanged.
"""

import bisect
import contextlib
import threading
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from fs.storage.base import (
    Body,
    ObjectChanged,
    ObjectMissing,
    ObjectStore,
    StoreError,
    StoreRefused,
    UploadMissing,
    is_silence,
)
from fs.storage.range_sink import RangeSink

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
_COUNTED_AS = {"start_copy": "start", "copy_part": "copy", "stream": "read_into"}
_BODY_AT = {"put": 1, "append": 1, "put_part": 3}  # position of the argument that is uploaded
_WHOLE_FILE_CALLS = ("complete", "copy")  # these may take minutes in a healthy store
# at a directory; not counted
_LOOKS = ("status", "look_at", "open_object", "keys_in", "readable_keys_in")
SYNCED_BYTES_S = 2 << 20  # a sync shows no progress, so it gets the time that this rate needs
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
    is_silent: bool = False  # the last one has got no answer


@dataclass(eq=False)
class _StoreCall:
    """A running call. *sent_bytes*: of its *body*, at the last look."""

    name: str
    body: Body | None
    sent_bytes: int = 0


def _is_abandoned(body: object) -> bool:
    return getattr(body, "is_abandoned", False)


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
        self._running: set[_StoreCall] = set()
        self._silent_since_s: dict[str, float] = {}

    def failing(self) -> Outage | None:
        """Returns the current outage; None if the last call succeeded or is more than STALE_S ago."""
        found = self._failing
        return None if found is None or time.monotonic() - found.last_s > STALE_S else found

    def silent_for_s(self) -> float:
        """Returns for how long calls of one operation have been running while none has ended or sent bytes."""
        with self._lock:
            now_s, since_s = time.monotonic(), self._silent_since_s
            unsynced_bytes: Counter[str] = Counter()
            running = [call for call in self._running if not _is_abandoned(call.body)]
            for call in running:
                if call.body is not None and call.body.tell() != call.sent_bytes:
                    call.sent_bytes, since_s[call.name] = call.body.tell(), now_s
                if call.body is not None and call.sent_bytes == len(call.body):
                    unsynced_bytes[call.name] += call.sent_bytes
            names = {call.name for call in running}.difference(_WHOLE_FILE_CALLS)
            due_s = (since_s[name] + unsynced_bytes[name] / SYNCED_BYTES_S for name in names)
            return max(0, now_s - min(due_s, default=now_s))

    @contextlib.contextmanager
    def _while_running(self, name: str, args: tuple[Any, ...]) -> Iterator[None]:
        body = args[_BODY_AT[name]] if name in _BODY_AT else None
        with self._lock:
            others = (other for other in self._running if not _is_abandoned(other.body))
            if not any(other.name == name for other in others):
                self._silent_since_s[name] = time.monotonic()
            self._running.add(call := _StoreCall(name, body if hasattr(body, "tell") else None))
        try:
            yield
        finally:
            with self._lock:
                self._running.remove(call)
                self._silent_since_s[name] = time.monotonic()

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._store, name)
        if name in _LOOKS:
            return self._while_running(name, ())(found)
        name = _COUNTED_AS.get(name, name)
        if name not in _CALLS:
            return found

        def counted(*args: Any, **kwargs: Any) -> Any:
            began_s = time.perf_counter()
            try:
                with self._while_running(name, args):
                    result = found(*args, **kwargs)
            except StoreError as error:
                if not any(map(_is_abandoned, args)):  # its timeout is no outage
                    self._count(name, outcome_of(error), began_s, 0, 0, error)
                raise
            sent = len(args[_BODY_AT[name]]) if name in _BODY_AT else 0
            received = 0
            if name == "read_into":
                received = args[2].size_bytes if isinstance(args[2], RangeSink) else len(args[2])
            elif name == "read":
                received = len(result[0])
            self._count(name, "ok", began_s, sent, received)
            return result

        return counted

    def _count(
        self,
        name: str,
        outcome: str,
        began_s: float,
        sent: int,
        received: int,
        error: StoreError | None = None,
    ) -> None:
        took_s, now_s = time.perf_counter() - began_s, time.monotonic()
        with self._lock:
            if error is not None and outcome in FAILED:
                before = self.failing()
                first_s = now_s if before is None else before.first_s
                self._failing = Outage(first_s, now_s, str(error), is_silence(error))
            else:
                self._failing = None
            self.refusals += outcome == "refused"
            self.calls[name, outcome] += 1
            self.seconds.setdefault(name, Histogram(BOUNDS_S)).add(took_s)
            self.sent_bytes += sent
            self.received_bytes += received
