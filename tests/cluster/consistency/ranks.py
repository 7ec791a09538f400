"""One rank of a job that resumes by `os.path.isfile`, and then saves until it is killed or a call fails.

The ranks meet in a directory outside the mount, so no fault cuts the job's own network.
"""

import errno
import itertools
import os
import shutil
import time
from pathlib import Path
from typing import NamedTuple

from tests.cluster.consistency.history import Operation, Recorder
from tests.cluster.healing.layout import KEPT, POINTER, RUN, name_of, step_of

SHARD_BYTES = 1 << 16
POLL_S = 0.05
LATEST = f"{RUN.name}/{POINTER}"


class Attempt(NamedTuple):
    """One start of the job. *step_s*: the pause between two saves."""

    meeting: Path
    ranks: int
    step_s: float


def shard_of(step: int, rank: int) -> Path:
    return RUN / name_of(step) / f"rank_{rank}.bin"


def contents_of(step: int, rank: int) -> bytes:
    return (b"%11d %3d\n" % (step, rank)) * (SHARD_BYTES // 16)


class Rank:
    def __init__(self, attempt: Attempt, rank: int, recorder: Recorder) -> None:
        self._attempt, self._rank, self._record = attempt, rank, recorder.record
        self._barriers = itertools.count()

    def train(self) -> None:
        resumed = self._resume()
        if len(steps := set(self._gather(str(resumed)))) > 1:
            raise SystemExit(f"the ranks resume from the steps {steps}")
        for step in itertools.count(resumed + 1):
            self._save(step)
            time.sleep(self._attempt.step_s)

    def _resume(self) -> int:
        with self._record("resume", RUN.name) as resume:
            with self._record("isfile", LATEST) as look:
                look.value = os.path.isfile(RUN / POINTER)
            resume.value = step_of((RUN / POINTER).read_text()) if look.value else 0
        _require(resume)
        if resume.value:
            with self._record("load", RUN.name, (resume.value, self._rank)) as load:
                if shard_of(*load.value).read_bytes() != contents_of(*load.value):
                    raise OSError(errno.EBADMSG, "wrong contents")
            _require(load)
        return resume.value

    def _save(self, step: int) -> None:
        with self._record("shard", RUN.name, (step, self._rank)) as shard:
            path = shard_of(step, self._rank)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(contents_of(step, self._rank))
        _require(shard)
        self._gather()
        if self._rank == 0:
            with self._record("pointer", LATEST, step) as pointer:
                draft = RUN / f"{POINTER}.tmp"
                draft.write_text(name_of(step))
                draft.replace(RUN / POINTER)
            _require(pointer)
            shutil.rmtree(RUN / name_of(step - KEPT), ignore_errors=True)
        self._gather()

    def _gather(self, text: str = "-") -> list[str]:
        """Waits for all ranks, and returns their texts."""
        path = self._attempt.meeting / str(next(self._barriers))
        with path.open("a") as file:
            file.write(f"{text}\n")
        while len(texts := path.read_text().split()) < self._attempt.ranks:
            time.sleep(POLL_S)
        return texts


def _require(operation: Operation) -> None:
    if not operation.is_ok:
        raise SystemExit(str(operation))


def train(attempt: Attempt, rank: int, *identity: object) -> None:
    Rank(attempt, rank, Recorder(*identity)).train()
