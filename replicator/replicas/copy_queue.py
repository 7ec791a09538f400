"""Order in which files are copied. Pure.

Invariants:
- New files go before repairs, and repairs leave room for one.
- A limited number of jobs of one owner run at a time, so a slow owner does not delay the files of others.
"""

from collections import Counter, deque
from typing import NamedTuple

from fs.types import InodeNumber

MIN_COPIES = 4
NEW, REPAIR = 0, 1


class CopyJob(NamedTuple):
    """A file to copy. *owner*: the node that wrote it. *is_small*: it can be copied together with others."""

    ino: InodeNumber
    owner: str
    urgency: int
    is_small: bool = False
    size_bytes: int = 0


class CopyQueue:
    """Queue of files to copy, *copies* at a time. Call `done` after each job that `take` returned."""

    def __init__(self, copies: int = MIN_COPIES) -> None:
        self._copies = copies
        self._jobs: dict[tuple[int, str], deque[CopyJob]] = {}  # by urgency and owner
        self._running: list[CopyJob] = []

    def add(self, job: CopyJob) -> None:
        self._jobs.setdefault((job.urgency, job.owner), deque()).append(job)

    def take(self) -> CopyJob | None:
        """Returns the next job that may start, or None."""
        if len(self._running) >= self._copies:
            return None
        by_owner = Counter(job.owner for job in self._running)
        may_repair = sum(job.urgency == REPAIR for job in self._running) < self._copies - 1
        ready = [
            (urgency, by_owner[owner], place, owner)
            for place, (urgency, owner) in enumerate(self._jobs)
            if by_owner[owner] < self._copies - 1 and (may_repair or urgency == NEW)
        ]
        if not ready:
            return None
        urgency, _, _, owner = min(ready)
        jobs = self._jobs.pop((urgency, owner))
        job = jobs.popleft()
        if jobs:
            self._jobs[urgency, owner] = jobs  # the other owners are next
        self._running.append(job)
        return job

    def take_along(self, job: CopyJob, limit: int) -> list[CopyJob]:
        """Returns up to *limit* small files that are next after *job*. They run as a part of it, without `done`."""
        key = job.urgency, job.owner
        jobs, taken = self._jobs.get(key, deque()), list[CopyJob]()
        while jobs and jobs[0].is_small and len(taken) < limit:
            taken.append(jobs.popleft())
        if not jobs:
            self._jobs.pop(key, None)
        return taken

    def done(self, job: CopyJob) -> None:
        """Notes that a job ended, whether it succeeded or not."""
        self._running.remove(job)
