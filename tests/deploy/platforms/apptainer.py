"""The first line of the README: Slurm starts Apptainer on three nodes, and the job keeps the path of its store.

The user is not root. The image is a bare Debian 11, without fusermount3. Run it with `python -m`.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from fs.fuse.library import LIBRARY
from tests.deploy.platforms import building, downloads
from tests.deploy.platforms.slurm import NODES, PROJECT, USER, Job, Slurm, run_isolated
from tests.deploy.platforms.slurm import slurm as slurm
from tests.support.waiting import NEVER_S, wait_until

TORCHRUN = """#!/bin/sh
export PYTHONPATH=/fsx/libraries
exec /fsx/python/bin/python3 -m torch.distributed.run --nnodes 3 --node-rank "$SLURM_PROCID" --master-addr a "$@"
"""
# Saves a large file, and prints whether the library has copied it.
SAVE = """import ctypes, pathlib, sys
pathlib.Path(sys.argv[1], "weights").write_bytes(b"w" * (8 << 20))
program, counter = ctypes.CDLL(None), "ckptfs_direct_bytes"
print("direct" if hasattr(program, counter) and ctypes.c_int64.in_dll(program, counter) else "plain")
"""
FILES = [f"{name}_{rank}.pt" for name in ("model", "optimizer") for rank in range(3)]


def download() -> dict[str, Path]:
    """Returns the directories that the site shares, by their names."""
    apptainer = downloads.cached("apptainer", lambda into: downloads.conda(into, "apptainer=1.4"))

    def build_image(directory: Path) -> None:
        directory.mkdir()
        command = ["apptainer", "-q", "build", "debian.sif", downloads.bare_debian("bullseye")]
        env = os.environ | {"PATH": f"{apptainer}/bin:{os.environ['PATH']}"}
        subprocess.run(["nice", *command], cwd=directory, env=env, check=True)

    return {
        "apptainer": apptainer,
        "images": downloads.cached("images", build_image),
        **downloads.python_with_torch(),
    }


@pytest.fixture(scope="module")
def container(slurm: Slurm) -> str:
    """The start of a command line that runs a program in the container, with the shared directory as /fsx."""
    for name, directory in download().items():
        slurm.share(directory, name)
    shutil.copy(Path(__file__).with_name("train.py"), slurm.shared)
    (slurm.shared / "torchrun").write_text(TORCHRUN)
    (slurm.shared / "torchrun").chmod(0o755)
    apptainer = f"env PATH={slurm.shared}/apptainer/bin:/usr/bin apptainer"
    return f"{apptainer} exec --bind {slurm.shared}:/fsx {slurm.shared}/images/debian.sif"


class Training:
    """The jobs of one run."""

    def __init__(self, slurm: Slurm, container: str, name: str) -> None:
        self._slurm, self._container, self._name = slurm, container, name
        self._store = slurm.home / name
        slurm.run("mkdir", name)

    def submit(self, stalling_node: str, *, is_around: bool = False) -> Job:
        out = f"/fsx/me/{self._name}"
        run = "{0}/ckptfs/bin/ckptfs run --durable {1} --mountpoint {1} --"
        start = f"{self._container} {run.format('/fsx', out)}"
        if is_around:
            start = f"{run.format(self._slurm.shared, self._store)} {self._container}"
        train = f"/fsx/train.py --out {out} --stalling-rank {NODES.index(stalling_node)}"
        return self._slurm.submit(f"srun {start} /fsx/torchrun {train}")

    def wait_for_stall(self, job: Job) -> None:
        job.wait_for_lines("stalled", 1)
        job.wait_for_lines("saved 3", 2)
        wait_until(lambda: self._stored(2) == FILES, "the upload of the second save")

    def check_resumed(self, job: Job) -> None:
        assert job.wait_for_end() == "COMPLETED"
        assert job.lines("resumed") == ["resumed 2 with [2.0]"] * 3
        assert [self._stored(step) for step in (1, 2, 3, 4)] == [FILES] * 4
        owners = {(path.stat().st_uid, path.stat().st_gid) for path in self._store.glob("step_*/*")}
        assert owners == {(USER, PROJECT)}

    def _stored(self, step: int) -> list[str]:
        return sorted(path.name for path in self._store.glob(f"step_{step}/*"))


@pytest.fixture
def training(slurm: Slurm, container: str, tmp_path: Path) -> Iterator[Training]:
    yield Training(slurm, container, tmp_path.name)
    slurm.run("scancel", "--me")
    wait_until(lambda: not slurm.run("squeue", "-h").stdout, "the last job", 0.5, limit_s=NEVER_S)


@pytest.mark.parametrize("is_around", [False, True], ids=["inside", "around"])
def test_job_resumes_after_a_rank_is_killed_in_a_save(slurm, training, is_around):
    job = training.submit("b", is_around=is_around)
    training.wait_for_stall(job)
    for pid in slurm.processes("b"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if b"\0-u\0/fsx/train.py" in Path(f"/proc/{pid}/cmdline").read_bytes():
                os.kill(pid, signal.SIGKILL)
    assert job.wait_for_end() == "FAILED"
    training.check_resumed(training.submit("b", is_around=is_around))


@pytest.mark.parametrize("is_around", [False, True], ids=["inside", "around"])
def test_job_resumes_after_slurm_ends_it_in_a_save(slurm, training, is_around):
    job = training.submit("b", is_around=is_around)
    training.wait_for_stall(job)
    slurm.run("scontrol", "requeue", job.id, as_root=True)
    job.start_again()
    training.check_resumed(job)


@pytest.mark.parametrize("node", "ac")
def test_job_resumes_after_a_node_dies_in_a_save(slurm, training, node):
    job = training.submit(node)
    training.wait_for_stall(job)
    slurm.replace_node(node)
    job.start_again()
    training.check_resumed(job)


@pytest.mark.parametrize(
    ("place", "expected"), [("inside", "direct"), ("around", "plain"), ("bound", "direct")]
)
def test_container_gets_the_lane_that_the_manual_names(slurm, container, place, expected):
    slurm.run("mkdir", place)
    if place == "bound":
        (library,) = (slurm.shared / "ckptfs").rglob(LIBRARY.name)
        container = container.replace(
            " exec ", f" exec --bind {library} --env LD_PRELOAD={library} "
        )
    run = "{0}/ckptfs/bin/ckptfs run --size 256MiB --over {0}/me/{1} --"
    start = f"{run.format(slurm.shared, place)} {container}"
    if place == "inside":
        start = f"{container} {run.format('/fsx', place)}"
    save = "/fsx/python/bin/python3", "-c", SAVE, f"/fsx/me/{place}"
    done = slurm.run("srun", "-N1", *start.split(), *save)
    assert (done.returncode, done.stdout) == (0, f"{expected}\n"), done.stderr
    assert "cannot be preloaded" not in done.stderr
    assert (slurm.home / place / "weights").read_bytes() == b"w" * (8 << 20)


if __name__ == "__main__":
    building.release()
    subprocess.run([download()["apptainer"] / "bin/apptainer", "--version"], check=True)
    sys.exit(run_isolated(__file__))
