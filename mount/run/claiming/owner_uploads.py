"""Follows the uploads of the job that has the mount, from another job. Slow to import."""

import math
import time
from pathlib import Path

from mount.console.output import count_text, size_text
from mount.login.job import JobWatch, read_job


class OwnerUploads:
    """Reads the reports in *directory* (mount.protocol.job_notes)."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._watch = JobWatch(read_job(directory), time.monotonic())
        self._owed: set[str] | None = None

    def look(self) -> None:
        self._watch.add(read_job(self._directory), time.monotonic())

    def _closed(self) -> dict[str, int]:
        """Leaves out a file that keeps changing, once the directory has a version from after the first look."""
        fresh_ns = self._watch.fresh_ns or math.inf
        return {
            change.key: change.size_bytes
            for change in self._watch.job.pending(".")
            if change.state not in ("writing", "skipped") and change.stored_ns < fresh_ns
        }

    def has_caught_up(self) -> bool:
        """Returns whether the directory has the files that were closed before the first look."""
        job, fresh_ns = self._watch.job, self._watch.fresh_ns
        if job.pulse is None or fresh_ns is None:
            return False
        if not job.knows_pending:  # a colleague learns no names
            return job.pulse.waiting_since_ns is None or job.pulse.waiting_since_ns > fresh_ns
        closed = set(self._closed())
        self._owed = closed if self._owed is None else self._owed & closed
        return not self._owed

    def progress(self) -> str:
        """Returns for example " (3 changes left, 2.0 GiB)"; "" if none is known."""
        if not (closed := self._closed()):
            return ""
        return f" ({count_text(len(closed), 'change')} left, {size_text(sum(closed.values()))})"
