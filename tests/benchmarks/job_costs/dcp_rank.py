"""A rank that uses DCP. It loads the highest step that has a `.metadata`, and keeps two checkpoints."""

import io
import itertools
import shutil
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import boto3
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

STEP_S = 0.1


def warm_up() -> None:
    """Imports the modules that the first calls need."""
    with tempfile.TemporaryDirectory() as directory:
        for call in (dcp.save, dcp.load):
            call({"weights": torch.zeros(1)}, checkpoint_id=directory)


def run(plan: SimpleNamespace, record: Callable[..., None]) -> None:
    rank = DcpRank(plan, record)
    time.sleep(plan.init_s)
    step = rank.load()
    if plan.then == "save":
        rank.save(step + 1)
    elif plan.then == "save often":
        rank.save_often(step + 1)


class DcpRank:
    def __init__(self, plan: SimpleNamespace, record: Callable[..., None]) -> None:
        self._plan, self._record, self._out = plan, record, Path(plan.out)
        self._savers = dist.new_group()  # a background save must not share the group of the steps
        self._s3 = boto3.client("s3", endpoint_url=plan.endpoint) if plan.bucket else None
        torch.manual_seed(plan.rank)
        self._initial = torch.rand(plan.mib << 18)
        self._weights = torch.zeros_like(self._initial)
        self._state = {f"weights_{plan.rank}": self._weights}

    def load(self) -> int:
        """Returns the step that it has loaded, or 0."""
        dist.barrier()
        self._record("loading")
        step = max(self._whole_steps(), default=0)
        if step:
            reader = dcp.FileSystemReader(self._out / f"step_{step}")
            if self._s3:
                reader.fs.create_stream = self._download
            dcp.load(self._state, storage_reader=reader)
        dist.barrier()
        self._record("loaded", step=step)
        assert not step or torch.equal(self._weights, self._initial + step), "wrong values"
        dist.barrier()
        self._record("checked")
        return step

    def save(self, step: int) -> None:
        self._call(dcp.save, step)
        self._rotate()

    def save_often(self, first: int) -> None:
        """Trains for ever. A save that is due waits for the previous one, while training goes on."""
        background, saving, due_s = ThreadPoolExecutor(1), None, 0.0
        for step in itertools.count(first):
            time.sleep(STEP_S)
            is_early = time.monotonic() < due_s or bool(saving and not saving.done())
            dist.all_reduce(objections := torch.tensor(int(is_early)))
            self._record("step", step=step)
            if not objections:
                if saving:
                    saving.result()
                due_s = time.monotonic() + self._plan.interval_s
                saving = background.submit(self._finish, self._call(dcp.async_save, step))

    def _call(self, save: Callable[..., Future], step: int) -> Future:
        torch.add(self._initial, step, out=self._weights)
        dist.barrier()
        self._record("saving", step=step)
        path = self._out / f"step_{step}"
        result = save(self._state, checkpoint_id=path, process_group=self._savers)
        dist.barrier()
        self._record("continues")
        return result

    def _finish(self, save: Future) -> None:
        save.result()
        self._rotate()

    def _rotate(self) -> None:
        if self._plan.rank == 0:
            for step in self._whole_steps()[:-2]:
                shutil.rmtree(self._out / f"step_{step}")

    def _whole_steps(self) -> list[int]:
        if self._s3:
            listed = self._s3.list_objects_v2(Bucket=self._plan.bucket, Prefix=f"{self._out}/step_")
            paths = [Path(one["Key"]) for one in listed["Contents"]]
        else:
            paths = list(self._out.glob("step_*/.metadata"))
        return sorted(int(path.parent.name[5:]) for path in paths if path.name == ".metadata")

    def _download(self, path: Path, mode: str) -> io.BytesIO:
        answer = self._s3.get_object(Bucket=self._plan.bucket, Key=str(path))
        return io.BytesIO(answer["Body"].read())
