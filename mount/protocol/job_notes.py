"""The notes in which a job tells other machines what its directory store lacks.

    .ckptfs-tier/job           JobPulse; it names no file, so colleagues may read it
    .ckptfs-tier/job-details   JobDetails; mode 0600
    .ckptfs-tier/job-exit      JobExit

Invariants:
- The modification time of the pulse is the start of the job's last look at its uploads, on the job's clock. It changes
  only when both notes have the result of that look. The next look starts afterwards.
- The pulse stays until a job has uploaded all its files.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import TypeVar

import msgspec

from fs.storage.base import HIDDEN
from mount.protocol.answers import CheckpointsAnswer, UnsavedReport

PULSE, DETAILS, EXIT = "job", "job-details", "job-exit"
PULSE_S = 5.0
MAX_BYTES = 16 << 20
T = TypeVar("T")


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


@contextlib.contextmanager
def hidden_folder(store: Path) -> Iterator[int]:
    """Yields its descriptor. Follows no link, because other users may write in a store. Raises OSError."""
    fd = os.open(store / HIDDEN, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        yield fd
    finally:
        os.close(fd)


def read_note(folder_fd: int, name: str, kind: type[T]) -> tuple[T | None, int]:
    """Returns a note, or None if it is private or damaged, and its modification time; 0 if it is missing."""
    try:
        # unlike stat(2), open(2) bypasses the attribute cache of NFS
        fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder_fd)
        with open(fd, "rb") as file:
            mtime_ns = os.fstat(fd).st_mtime_ns
            return msgspec.json.decode(file.read(MAX_BYTES) or b"", type=kind), mtime_ns
    except FileNotFoundError:
        return None, 0
    except (OSError, msgspec.DecodeError, UnicodeError, RecursionError):
        return None, -1
