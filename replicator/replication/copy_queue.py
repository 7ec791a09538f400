"""Order in which files are copied. Pure.

Invariants: new files go before repairs. At most `MAX_PER_OWNER` jobs of one owner run at a time, so an
unreachable or slow owner does not delay the files of others.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import NamedTuple

from fs.types import InodeNumber

MAX_PER_OWNER = 3
NEW, REPAIR = 0, 1


class CopyJob(NamedTuple):
    """A file to copy. *owner*: the node that wrote it. *is_small*: it can be copied together with others."""

    ino: InodeNumber
    owner: str
    urgency: int
    is_small: bool = False


class CopyQueue:
    """Queue of files to copy. Call `done` after each job that `take` returned."""

    def __init__(self) -> None:
        self._jobs: dict[tuple[int, str], deque[CopyJob]] = {}  # by urgency and owner
        self._running: Counter[str] = Counter()

    def add(self, job: CopyJob) -> None:
        self._jobs.setdefault((job.urgency, job.owner), deque()).append(job)

    def take(self, *, repairs: bool) -> CopyJob | None:
        """Returns the next job, or None. *repairs*: also return repairs, not only new files."""
        ready = [
            (urgency, self._running[owner], place, owner)
            for place, (urgency, owner) in enumerate(self._jobs)
            if self._running[owner] < MAX_PER_OWNER and (repairs or urgency == NEW)
        ]
        if not ready:
            return None
        urgency, _, _, owner = min(ready)
        jobs = self._jobs.pop((urgency, owner))
        job = jobs.popleft()
        if jobs:
            self._jobs[urgency, owner] = jobs  # the other owners are next
        self._running[owner] += 1
        return job

    def take_along(self, job: CopyJob, limit: int) -> list[CopyJob]:
        """Returns up to *limit* small files that are next after *job*. They run as a part of it, without `done`."""
        jobs, taken = self._jobs.get((job.urgency, job.owner), deque()), list[CopyJob]()
        while jobs and jobs[0].is_small and len(taken) < limit:
            taken.append(jobs.popleft())
        if not jobs:
            self._jobs.pop((job.urgency, job.owner), None)
        return taken

    def done(self, job: CopyJob) -> None:
        """Notes that a job ended, whether it succeeded or not."""
        self._running[job.owner] -= 1
