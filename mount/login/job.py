"""Reads what a directory store says about its last job.

Invariant: the clocks of two machines may differ, so an age only chooses words. `JobWatch` decides by changes.
"""

import contextlib
import math
import os
import time
from pathlib import Path
from typing import Any, Literal, NamedTuple

from fs.checkpoints.kinds import LOG, kind_of
from fs.storage.base import HIDDEN
from fs.storage.boards import DirectoryBoard
from fs.storage.liveness import (
    GLANCE,
    LOGIN_JOB,
    LOGIN_MOUNT,
    Life,
    LifeEvidence,
    Silence,
    judge_life,
)
from fs.storage.owner import Owner
from fs.storage.process import Process
from mount.console.output import duration_text
from mount.protocol.answers import UnsavedReport
from mount.protocol.calls import path_of
from mount.protocol.job_notes import DETAILS, EXIT, OWNER, PULSE, JobDetails, JobExit, JobPulse

POLL_S = 1.0
SKEW_S = 5.0
OBSOLETE_NS = 600 * 10**9
State = Literal["running", "silent", "unfinished", "ended", "unknown"]


class JobSight(NamedTuple):
    """The records of a store at one moment. *looked_ns*: the time of the pulse; 0 if there is none.

    *has_died*: its process was on this machine, and has ended. *is_alive*: its records were seen to change.
    *exit*: the note of its end, if that still counts.
    """

    owner: Owner | None = None
    pulse: JobPulse | None = None
    looked_ns: int = 0
    details: JobDetails | None = None
    has_died: bool = False
    is_alive: bool = False
    exit: JobExit | None = None

    @property
    def state(self) -> State:
        if self.owner is None:
            return "unknown"
        if self.owner.released:
            return "unfinished" if self.looked_ns else "ended"
        if self.has_died or (self.exit and not self.is_alive):
            return "unfinished"
        age_s = _age_s(max(self.owner.renewed_ns, self.looked_ns))
        return "running" if self.is_alive or (age_s is not None and _is_recent(age_s)) else "silent"

    @property
    def recency(self) -> tuple[bool, int]:
        is_active = self.state in ("running", "unknown")
        return is_active, self.owner.renewed_ns if self.owner else 0

    @property
    def age_s(self) -> float | None:
        """The age of the information; None if it is unknown."""
        if self.owner is None:
            return None
        age_s = _age_s(self.looked_ns if self.pulse else self.owner.renewed_ns)
        return None if self.is_alive and not _is_recent(age_s or 0) else age_s

    def pending(self, key: str) -> list[UnsavedReport]:
        """Returns the listed changes at or below a key; "." is the top."""
        changes = self.details.unsaved if self.details and self.pulse else []
        return [one for one in changes if key == "." or f"{one.key}/".startswith(f"{key}/")]

    @property
    def knows_pending(self) -> bool:
        """Whether `pending` has all changes of the last look."""
        return bool(self.pulse and self.details and not self.details.is_partial)

    def may_lack_saves(self, key: str) -> bool:
        """Returns whether the last look has seen changes at or below a key, other than of logs, or cannot tell."""
        if self.knows_pending:
            return any(kind_of(change.key) is not LOG for change in self.pending(key))
        if self.pulse is not None:
            return self.pulse.waiting_since_ns is not None
        return self.state != "ended"

    @property
    def name(self) -> str:
        return self.pulse.name if self.pulse else self.owner.name if self.owner else ""

    @property
    def losses(self) -> list[str]:
        """The warning about the nodes that the job has lost, if any."""
        if self.exit is None or not (nodes := self.exit.lost_nodes):
            return []
        return [f"the last job has lost node{'s' * (len(nodes) > 1)} {', '.join(nodes)}"]

    @property
    def warnings(self) -> list[str]:
        return self.losses + (self.details.problems if self.details else [])

    def describe(self) -> str:
        """Returns the state, and the age of that information."""
        when = "at an unknown time (the clocks differ)"
        if (age_s := self.age_s) is not None:
            when = f"{duration_text(age_s)} ago"
        is_rollback = self.owner is not None and "+" in self.owner.id  # see mount.login.claim
        last = "the directory was rolled back" if is_rollback else "the last one ended"
        return {
            "running": f"{self.name} is running, and its last heartbeat was {when}",
            "silent": f"{self.name} was killed or hangs, and its last heartbeat was {when}",
            "unfinished": f"{self.name} has ended without its last upload, and its last heartbeat was {when}",
            "ended": f"no job is running; {last} {when}",
            "unknown": "cannot tell whether a job is running: the ownership lease is private, missing or damaged",
        }[self.state]

    def as_json(self, key: str) -> dict[str, Any]:
        unsaved = [
            {"path": path_of(one.key), "size_bytes": one.size_bytes, "state": one.state}
            for one in self.pending(key)
        ]
        return {
            "state": self.state,
            "name": self.name,
            "age_s": self.age_s,
            "unsaved": unsaved if self.knows_pending or self.state == "ended" else None,
            "warnings": self.warnings,
        }


def _age_s(at_ns: int) -> float | None:
    age_s = (time.time_ns() - at_ns) / 1e9
    return max(0.0, age_s) if age_s > -SKEW_S else None


def _is_recent(age_s: float) -> bool:
    return judge_life(LifeEvidence(age_s), GLANCE) is Life.LIVE


def read_job(store: Path) -> JobSight:
    board = DirectoryBoard(store / HIDDEN)
    pulse, looked_ns = board.peek(PULSE, JobPulse)
    details, _ = board.peek(DETAILS, JobDetails)
    end, _ = board.peek(EXIT, JobExit)
    owner, _ = board.peek(OWNER, Owner)
    if owner is None:
        return JobSight()
    if pulse is not None and pulse.owner_id != owner.id:
        # A restart has not reported yet, or an owner has followed that writes no notes.
        pulse, looked_ns = None, 0 if owner.renewed_ns > looked_ns + OBSOLETE_NS else -1
    if details is not None:
        is_behind = pulse and (details.writer != pulse.writer or details.serial < pulse.serial)
        if is_behind or not owner.id.startswith(details.owner_id):
            details = None
        elif "+" in owner.id:
            details.problems = []  # a rollback has followed (mount.login.claim)
    if end is not None and (end.owner_id, end.renewed_ns) != (owner.id, owner.renewed_ns):
        end = None
    has_died = False
    with contextlib.suppress(OSError):
        # with hidepid, the processes of other users seem to have ended
        if details and owner.process and owner.process.is_visible_from(Process.of(os.getpid())):
            has_died = not owner.process.is_running()
    return JobSight(owner, pulse, looked_ns, details, has_died, exit=end)


def read_marks(root: Path) -> set[tuple[str, int]]:
    """Returns the marks of jobs with their times. Unlike a claim, they also show jobs that start or have no mount."""
    board = DirectoryBoard(root / HIDDEN)
    names = (name for name in board.names() if name.startswith(("start.", "bare.")))
    return {(name, board.peek(name, object)[1]) for name in names}


def has_direct_job(root: Path) -> bool:
    """Returns whether a job without a mount has recently given a sign of life. It reports no files."""
    with contextlib.suppress(OSError):
        times_ns = (at_ns for name, at_ns in read_marks(root) if name.startswith("bare."))
        return any(_is_recent(_age_s(at_ns) or 0) for at_ns in times_ns)
    return False


class JobWatch:
    """Follows the records of a job from *first* on. Pure.

    `fresh_ns`: the time of the job's first look that provably began after *first*; None before that.
    """

    def __init__(self, first: JobSight, now_s: float) -> None:
        self.job = first
        self.fresh_ns: int | None = None
        self._pulses = 0
        self._silence = Silence(gap_s=math.inf)
        self.add(first, now_s)

    def add(self, job: JobSight, now_s: float) -> None:
        before, self.job = self.job, job
        self._silence.look((job.owner, job.looked_ns), now_s)
        self.has_changed = self._silence.broken_s > -math.inf
        if not (job.pulse and before.pulse and job.pulse.writer == before.pulse.writer):
            self._pulses, self.fresh_ns = 0, None
        elif job.looked_ns != before.looked_ns:
            self._pulses += 1
            if self._pulses == 2:  # the look of the first one may have begun earlier
                self.fresh_ns = job.looked_ns

    @property
    def is_over(self) -> bool:
        """Whether the owner has been silent for so long that the next job would take the store."""
        owner = self.job.owner
        is_mount = self.job.pulse is None and owner is not None and not owner.released
        evidence = LifeEvidence(owner.age_s() if owner else 0, self._silence.watched_s)
        return judge_life(evidence, LOGIN_MOUNT if is_mount else LOGIN_JOB).is_over
