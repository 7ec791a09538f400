"""The directory in the shared home in which the nodes of a job step find each other.

    ~/.local/state/ckptfs/jobs/JOB/RESTARTS.STEP/
      hello.NONCE.NODE    a node is waiting
      welcome             the nonces of all nodes, from the first node
      address, token      for `ckptfs mount --join`
      STAGE.NODE          a node has reached a stage

Invariants:
- The first node empties the directory, and the others read nothing before the welcome has their nonce. So files of
  a killed step mislead nobody.
- The directory is listed before a file is read: NFS then drops its cached answer that the file does not exist.
"""

from __future__ import annotations

import contextlib
import enum
import os
import secrets
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

from fs.errors import CkptfsError
from mount.launcher.job.places import make_private
from mount.launcher.job.processes import pause_start
from mount.launcher.job.slurm import SlurmStep

GATHER_S = 300.0
FIRST_POLL_S, POLL_S = 0.02, 2.0


class Stage(enum.Enum):
    """The progress of a node."""

    MOUNTED = "mounted"
    FAILED = "failed"  # to start, or its command has
    ENDED = "ended"
    DRAINING = "draining"
    UPLOADED = "uploaded"  # or it has given up
    LEFT = "left"


def job_directory(step: SlurmStep) -> Path:
    """Returns the directory that all steps and restarts of a job share."""
    return Path.home() / ".local/state/ckptfs/jobs" / step.job


def make_job_directory(step: SlurmStep) -> None:
    """Raises CkptfsError, OSError."""
    directory = job_directory(step)
    directory.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    make_private(directory.parent)
    make_private(directory)


def pauses(timeout_s: float) -> Iterator[float]:
    """Yields growing times between polls, until a timeout."""
    began_s = time.monotonic()
    while (waited_s := time.monotonic() - began_s) < timeout_s:
        yield min(FIRST_POLL_S + waited_s / 20, POLL_S)


class Meeting:
    """One node's view of the directory. *nodes*: the names of all nodes, after `gather`."""

    def __init__(self, step: SlurmStep) -> None:
        self._step = step
        self._path = job_directory(step) / f"{step.restarts}.{step.step}"
        self.token = self._path / "token"
        self.is_first = step.rank == 0
        self.node = step.node
        self.nodes: set[str] = set()

    def gather(self) -> None:
        """Waits for all nodes. Raises CkptfsError, OSError."""
        make_job_directory(self._step)
        make_private(self._path)
        if self.is_first:
            self._remove_stale()
        hello = f"hello.{secrets.token_hex(8)}.{self.node}"
        for pause_s in pauses(GATHER_S):
            names = self._names()
            if hello not in names:
                (self._path / hello).touch()
            hellos = [name for name in names if name.startswith("hello.")]
            if self.is_first and len(hellos) >= self._step.nodes:
                self.write("welcome", "\n".join(hellos))
            if hello in (welcomed := self.read("welcome").split()):
                self.nodes = {name.split(".", 2)[2] for name in welcomed}
                return
            pause_start(pause_s)
        raise CkptfsError(
            f"{self._path}: not all {self._step.nodes} nodes have arrived within {GATHER_S:.0f} s; "
            "all nodes must share this directory, and run `ckptfs run`"
        )

    def _remove_stale(self) -> None:
        for name in self._names():
            (self._path / name).unlink(missing_ok=True)
        for path in self._path.parent.glob("[0-9]*.*"):
            restarts = path.name.partition(".")[0]
            if restarts.isdecimal() and int(restarts) < self._step.restarts:
                shutil.rmtree(path, ignore_errors=True)

    def _names(self) -> set[str]:
        return set(os.listdir(self._path))

    def write(self, name: str, text: str) -> None:
        temporary = self._path / f".{name}"
        temporary.write_text(text)
        temporary.replace(self._path / name)

    def read(self, name: str) -> str:
        """Returns "" if the file does not exist yet."""
        with contextlib.suppress(OSError):
            if name in self._names():
                return (self._path / name).read_text(errors="replace")
        return ""

    def mark(self, stage: Stage) -> bool:
        """Tells the other nodes about this node's progress. Returns False if the home directory refuses that."""
        try:
            (self._path / f"{stage.value}.{self.node}").touch()
        except OSError:
            return False
        return True

    def at(self, stage: Stage) -> set[str]:
        """Returns the nodes that are known to have reached a stage."""
        names: set[str] = set()
        with contextlib.suppress(OSError):
            names = self._names()
        return {node for node in self.nodes if f"{stage.value}.{node}" in names}

    def close(self, gone: set[str]) -> None:
        """Leaves. The last node that is not *gone* removes the directory."""
        self.mark(Stage.LEFT)
        if self.nodes - gone <= self.at(Stage.LEFT) and (self.nodes or self.is_first):
            shutil.rmtree(self._path, ignore_errors=True)
            with contextlib.suppress(OSError):  # another step is running
                self._path.parent.rmdir()
