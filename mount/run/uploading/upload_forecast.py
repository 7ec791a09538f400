"""Estimates when the uploads of a job end, and whether that is within its time limit. Pure."""

import math
from collections import deque
from typing import Any

from mount.console.output import count_text, duration_text, size_text

LOOKS = 100  # the speed is the mean of the last ones, since bytes count only at the end of a part
MEASURED_S = 5.0  # before that, a few small files can give an absurd speed


class UploadForecast:
    """Follows the section "durable" of the status. *limit_s*: the end of the job. Times are since the epoch."""

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self._steps: deque[tuple[float, int]] = deque(maxlen=LOOKS)  # seconds and bytes
        self._now_s = 0.0
        self._sent_bytes = 0
        self._is_sending = self._has_warned = False
        self.left_bytes = self.left_changes = self.done_bytes = 0

    def note(self, uploads: dict[str, Any], now_s: float) -> None:
        if not uploads.get("is_known", True):
            self._is_sending = False  # the next elected node has other counters
            return
        sent_bytes = uploads["written_bytes"] + uploads["sent_bytes"]
        if self._is_sending:
            new_bytes = max(0, sent_bytes - self._sent_bytes)
            self._steps.append((now_s - self._now_s, new_bytes))
            self.done_bytes += new_bytes
        self._now_s, self._sent_bytes = now_s, sent_bytes
        self._is_sending = bool(uploads["uploading_count"] or uploads.get("awaits_store"))
        self.left_bytes = max(0, uploads["pending_bytes"] - uploads["sent_bytes"])
        self.left_changes = uploads["pending_objects"]

    @property
    def _measured_s(self) -> float:
        return sum(seconds for seconds, _ in self._steps)

    @property
    def _bytes_s(self) -> float:
        """The speed; 0 if it is unknown."""
        if self._measured_s < MEASURED_S:
            return 0.0
        return sum(count for _, count in self._steps) / self._measured_s

    def text(self) -> str:
        """Returns for example "2.0 GiB left in 3 changes, 10.0 MiB/s, about 3m 25s"."""
        text = f"{size_text(self.left_bytes)} left in {count_text(self.left_changes, 'change')}"
        if (speed := self._bytes_s) and self.left_bytes:
            text += (
                f", {size_text(math.ceil(speed))}/s, about {duration_text(self.left_bytes / speed)}"
            )
        return text

    def take_warnings(self) -> list[str]:
        """Returns a warning, once, if the time limit is likely to come first."""
        left_s = self._limit_s - self._now_s
        # an upload that stands still is likely to do so for as long again
        needed_s = self.left_bytes / self._bytes_s if self._bytes_s else self._measured_s
        # a job that outlives its limit has got more time
        if self._has_warned or not self.left_bytes or not 0 < left_s < needed_s:
            return []
        self._has_warned = True
        warning = (
            f"the job's time limit is in {duration_text(left_s)}, probably before the end of its upload "
            f"({self.text()}); have the limit raised, or make the last save earlier"
        )
        return [warning]
