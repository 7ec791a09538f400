"""Order in which files are copied. Pure.

Invariants: new files go before repairs. At most `MAX_PER_OWNER` files of one owner are copied at a time, so an
unreachable or slow owner does not delay the files of others.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import NamedTuple

from fs.types import InodeNumber

MAX_PER_OWNER = 3
NEW, REPAIR = 0, 1


class CopyJob(NamedTuple):
    """A file to copy. *owner*: the node that wrote it."""

    ino: InodeNumber
    owner: str
    urgency: int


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

    def done(self, job: CopyJob) -> None:
        """Notes that a job ended, whether it succeeded or not."""
        self._running[job.owner] -= 1
