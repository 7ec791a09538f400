"""The notes in which a job tells other machines what its directory store lacks.

    .ckptfs-tier/job           JobPulse; it names no file, so colleagues may read it
    .ckptfs-tier/job-details   JobDetails; mode 0600
    .ckptfs-tier/job-exit      JobExit

Invariants:
- The modification time of the pulse is the start of the job's last look at its uploads, on the job's clock. It changes
  only when both notes have the result of that look. The next look starts afterwards.
- The pulse stays until a job has uploaded all its files.
"""

import msgspec

from mount.protocol.answers import CheckpointsAnswer, UnsavedReport

PULSE, DETAILS, EXIT, OWNER = "job", "job-details", "job-exit", "owner"


class JobPulse(msgspec.Struct):
    """*writer*: a random ID of the process. *serial*: of its details.

    *waiting_since_ns*: the look that first saw the oldest pending change, except those of logs; None without one.
    """

    owner_id: str
    writer: str
    serial: int
    name: str
    waiting_since_ns: int | None = None


class JobDetails(msgspec.Struct):
    """*is_partial*: there are more changes than *unsaved* lists. *problems*: as in the job's output."""

    owner_id: str = ""
    writer: str = ""
    serial: int = 0
    unsaved: list[UnsavedReport] = []
    is_partial: bool = False
    facts: CheckpointsAnswer = msgspec.field(default_factory=CheckpointsAnswer)
    problems: list[str] = []
    looked_ns: int = 0


class JobExit(msgspec.Struct):
    """A cluster has ended without its last upload. *lost_nodes*: those that had stopped answering.

    They may live on behind a partition. So the note counts only while the claim still has *renewed_ns*.
    """

    owner_id: str
    renewed_ns: int
    lost_nodes: list[str]
