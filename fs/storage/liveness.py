"""Judges whether the owner of a claim or a note lives, for mounts, jobs and the login node. Pure.

Invariants:
- Only proof gives ENDED. A SILENT owner may return, so its successor must fence it (fs.storage.ownership).
- An age compares two clocks, and also grows during an outage of the store. So a caller that takes a claim must have
  watched its silence (fs.storage.owner.Owner.expiry).
"""

import enum
import math
from typing import NamedTuple

from fs.safety_times import EXPIRED_S, GAP_S, MARK_S, OVERDUE_S, SILENT_S, WATCH_S


class Life(enum.Enum):
    LIVE = enum.auto()  # nothing shows its end yet
    PAUSED = enum.auto()  # it is silent, but provably exists
    SILENT = enum.auto()  # dead, paused or cut off
    ENDED = enum.auto()

    @property
    def is_over(self) -> bool:
        """Whether another may take its place."""
        return self in (Life.SILENT, Life.ENDED)


class SilenceLimit(NamedTuple):
    """A silence counts once it has lasted for *total_s*, of which the caller has seen *watched_s*."""

    total_s: float
    watched_s: float


EXPIRY = SilenceLimit(EXPIRED_S, 0)  # of a claim that the caller leaves alone
NEXT_JOB = SilenceLimit(OVERDUE_S, WATCH_S)  # a job follows another job
LOGIN_JOB = SilenceLimit(SILENT_S, SILENT_S)  # the login node waits for a job that reports,
LOGIN_MOUNT = SilenceLimit(EXPIRED_S, SILENT_S)  # for any other owner,
LOGIN_START = SilenceLimit(MARK_S, MARK_S)  # or for a start without the claim
GLANCE = SilenceLimit(SILENT_S, 0)  # for a description; it allows no change in the store


class NodeCounts(NamedTuple):
    """The nodes of an owner. *ended*: their lock is free, or their port refuses connections."""

    ended: int = 0
    answering: int = 0
    silent: int = 0


class LifeEvidence(NamedTuple):
    """The facts that a caller has about an owner.

    age_s: of its last sign of life
    watched_s: for how long the caller has seen no new sign
    has_left: it has said so, its process has ended, or Slurm has requeued it
    exists: its process, its lock or its ports show that
    """

    age_s: float = 0.0
    watched_s: float = 0.0
    has_left: bool = False
    exists: bool = False
    nodes: NodeCounts = NodeCounts()


def judge_life(evidence: LifeEvidence, limit: SilenceLimit = EXPIRY) -> Life:
    if evidence.has_left:
        return Life.ENDED
    # A node answers under `srun --overlap`. Silent nodes may be cut off, and a majority of them could still work.
    ended, answering, silent = evidence.nodes
    if not answering and ended >= max(1, silent):
        return Life.ENDED
    if evidence.watched_s < limit.watched_s:
        return Life.LIVE  # its clock may be late, or the store has just returned
    if max(evidence.age_s, evidence.watched_s) < limit.total_s:
        return Life.LIVE
    return Life.PAUSED if evidence.exists else Life.SILENT


class Silence:
    """Measures for how long a sign of life stays the same. The time between two looks counts as at most *gap_s*.

    `broken_s`: the last look before the newest sign; -inf until the sign has changed.
    """

    def __init__(self, gap_s: float = GAP_S) -> None:
        self._gap_s = gap_s
        self._sign = object()
        self._looked_s = self.broken_s = -math.inf
        self.watched_s = 0.0

    @property
    def was_broken(self) -> bool:
        """Whether the sign has changed between two looks."""
        return self.broken_s > -math.inf

    def look(self, sign: object, now_s: float) -> float:
        """Returns `watched_s`."""
        if sign == self._sign:
            self.watched_s += min(now_s - self._looked_s, self._gap_s)
        else:
            self.watched_s, self.broken_s = 0.0, self._looked_s
        self._sign, self._looked_s = sign, now_s
        return self.watched_s
