"""One rank of a job that resumes, and then saves with torch.distributed.checkpoint until it is killed.

It resumes from the save that `latest` names, or from the newest that has its `.metadata`.
It reports to the file "events" in a directory outside the mount. If the file "hold" there names a moment of a save,
the job stays at that moment.
"""

import contextlib
import itertools
import json
import os
import shutil
import time
import warnings
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

from tests.cluster.healing.layout import KEPT, POINTER, RUN, name_of, step_of
from tests.cluster.healing.machine import MOUNTPOINT
from tests.cluster.healing.machines import PLACES

STEP_S = 1.0
VALUES = 4096
warnings.filterwarnings("ignore", module="torch")


def state_of(step: int, rank: int, attempt: int) -> dict[str, torch.Tensor]:
    """A step can be saved twice, so each shard also names the attempt of the job that has written it."""
    weights = torch.arange(VALUES) + VALUES * (step * len(PLACES) + rank)
    return {f"weights_{rank}": weights, f"attempt_{rank}": torch.tensor(attempt)}


def load(directory: Path, step: int, rank: int, *, no_dist: bool = False) -> dict[str, Any]:
    state = state_of(-1, rank, -1)
    dcp.load(state, checkpoint_id=directory, no_dist=no_dist)
    is_right = torch.equal(state[f"weights_{rank}"], state_of(step, rank, 0)[f"weights_{rank}"])
    return {"step": step, "writer": int(state[f"attempt_{rank}"]), "is_right": is_right}


def load_all(directory: Path, step: int) -> list[dict[str, Any]]:
    return [load(directory, step, rank, no_dist=True) for rank in PLACES]


class Rank:
    def __init__(self, control: Path, attempt: int, rank: int) -> None:
        self._control, self._attempt, self._rank = control, attempt, rank

    def train(self, follows_pointer: bool) -> None:
        assert os.path.ismount(MOUNTPOINT)
        meeting = f"file://{self._control}/meeting-{self._attempt}"
        dist.init_process_group("gloo", meeting, rank=self._rank, world_size=len(PLACES))
        for step in itertools.count(self._resume(_find_save(follows_pointer)) + 1):
            self._save(step)
            time.sleep(STEP_S)

    def _resume(self, step: int) -> int:
        steps = [0] * len(PLACES)
        dist.all_gather_object(steps, step)
        loaded = {"step": step, "writer": 0, "is_right": True}
        if step and len(set(steps)) == 1:
            loaded = load(RUN / name_of(step), step, self._rank)
        self._report("resumed", **loaded)
        dist.barrier()
        return step

    def _save(self, step: int) -> None:
        writer = dcp.FileSystemWriter(RUN / name_of(step))
        if self._rank % 2:
            writer.write_data = self._held("shards", writer.write_data)
        writer.finish = self._held("metadata", writer.finish)
        dcp.save(state_of(step, self._rank, self._attempt), storage_writer=writer)
        if self._rank == 0:
            self._held("pointer", _write_pointer)(step)
            self._report("saved", step=step)
            self._held("pruning", _prune)(step)

    def _held(self, moment: str, function: Any) -> Any:
        def is_held() -> bool:
            return (self._control / "hold").read_text() == moment

        def call(*arguments: Any, **options: Any) -> Any:
            if is_held():
                self._report("held", moment=moment)
            while is_held():
                time.sleep(0.02)
            return function(*arguments, **options)

        return call

    def _report(self, kind: str, **facts: Any) -> None:
        event = {"kind": kind, "attempt": self._attempt, "rank": self._rank, **facts}
        with (self._control / "events").open("a") as events:
            events.write(json.dumps(event) + "\n")


def train(control: Path, attempt: int, rank: int, follows_pointer: bool) -> None:
    Rank(control, attempt, rank).train(follows_pointer)


def _find_save(follows_pointer: bool) -> int:
    """Returns 0 only if ckptfs says that there is none, and not for the bare mountpoint between two mounts."""
    root = os.open(MOUNTPOINT, os.O_PATH)
    try:
        assert os.fstat(root).st_dev != os.stat(os.path.dirname(MOUNTPOINT)).st_dev, "not mounted"
        run = Path(f"/proc/self/fd/{root}", RUN.name)
        with contextlib.suppress(FileNotFoundError):
            if follows_pointer:
                return step_of((run / POINTER).read_text())
            saves = [name for name in os.listdir(run) if (run / name / ".metadata").exists()]
            return max(map(step_of, saves), default=0)
        return 0
    finally:
        os.close(root)


def _write_pointer(step: int) -> None:
    draft = RUN / f"{POINTER}.tmp"
    with draft.open("w") as file:
        file.write(name_of(step))
        file.flush()
        os.fsync(file.fileno())
    draft.replace(RUN / POINTER)


def _prune(step: int) -> None:
    for directory in RUN.glob("step_*"):
        if step_of(directory.name) <= step - KEPT:
            shutil.rmtree(directory)
