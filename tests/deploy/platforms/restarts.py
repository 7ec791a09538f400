"""Under a real Slurm with four nodes, and without root, jobs resume from a save that their slow store still lacks.

Run it with `python -m`.
"""

import math
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deploy.platforms import building, downloads
from tests.deploy.platforms.slurm import USER, Job, Slurm, run_isolated, running_slurm
from tests.support.harness import REPO_ROOT
from tests.support.slow_directory import MIB, SlowDirectory

SUBMITIT = "submitit==1.5.4"
KILL_S = 5
SAVE_MIB, STORE_MIB_S = 96, 0.15  # an upload takes longer than a test may
PROGRAMS = {
    "python": """#!/bin/sh
export PYTHONPATH={shared}/libraries:{shared}/submitit OMP_NUM_THREADS=1
exec {shared}/python/bin/python3 "$@"
""",
    "torchrun": '#!/bin/sh\nexec python -m torch.distributed.run "$@"\n',
    # As a subreaper, the task keeps its daemons. So proctrack/linuxproc kills them, as proctrack/cgroup does.
    "ckptfs": """#!{shared}/python/bin/python3
import ctypes, os, sys
PR_SET_CHILD_SUBREAPER = 36
ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)
os.execv("{shared}/ckptfs/bin/ckptfs", sys.argv)
""",
}


def download() -> dict[str, Path]:
    """Returns the directories that the site shares, by their names."""

    def install(directory: Path) -> None:
        pip = [sys.executable, *downloads.PIP_INSTALL]
        subprocess.run([*pip, "--target", directory, SUBMITIT], check=True)

    return downloads.python_with_torch() | {
        "submitit": downloads.cached("submitit", install, SUBMITIT)
    }


@pytest.fixture(scope="module")
def slurm(_nothing_left: None) -> Iterator[Slurm]:
    with running_slurm("abcd", KILL_S) as site:
        for name, directory in download().items():
            site.share(directory, name)
        (site.shared / "bin").mkdir()
        for name, text in PROGRAMS.items():
            (site.shared / "bin" / name).write_text(text.format(shared=site.shared))
            (site.shared / "bin" / name).chmod(0o755)
        jobs = Path(__file__).with_name("restarted_jobs").glob("*.py")
        for path in (REPO_ROOT / "examples/deploy/slurm/job.sh", *jobs):
            shutil.copy(path, site.home)
        yield site


@pytest.fixture
def store(slurm: Slurm, tmp_path: Path) -> Iterator[SlowDirectory]:
    made = SlowDirectory(slurm.shared / tmp_path.name, USER)
    made.limit(STORE_MIB_S)
    yield made
    slurm.run("scancel", "--me")
    for node in "abcd":
        if not slurm.processes(node):
            slurm.power_on(node)
    slurm.wait_until_idle()
    clear = "tail -n 40 /dev/shm/ckptfs-*/*/log; rm -rf /dev/shm/ckptfs-*"
    print(slurm.run("srun", "-lN4", "sh", "-c", clear).stdout)
    made.close()


def submit(slurm: Slurm, line: str) -> Job:
    done = slurm.run("sh", "-c", line)
    assert done.returncode == 0, done.stderr
    return Job(slurm, done.stdout.split()[-1])


def run_example(slurm: Slurm, store: SlowDirectory, sbatch: str, argument: str = "") -> Job:
    """Returns when the job has saved."""
    job = submit(
        slurm, f"{sbatch} job.sh {store.path} --nproc-per-node 1 with_torchrun.py {argument}"
    )
    job.wait_for_lines("saved", 3)
    return job


def stored_mib(store: SlowDirectory) -> int:
    paths = (path for pattern in ("[!.]*", "step_1/*") for path in store.on_server.glob(pattern))
    return sum(path.stat().st_size for path in paths) // MIB


def check_resumes_from_ram(job: Job, store: SlowDirectory, nodes: str) -> None:
    job.wait_for_lines(("saved", "training", "resumed"), 6)
    assert sorted(job.lines("resumed")) == [f"resumed on {node}" for node in nodes]
    assert stored_mib(store) < SAVE_MIB and store.read_bytes == 0
    store.limit(math.inf)
    assert job.wait_for_end() == "COMPLETED"
    # With proctrack/linuxproc, a signal can arrive twice. Lightning then saves again, unless the requeue comes first.
    saves = max(1, len(job.lines("Handling auto-requeue signal")))
    assert stored_mib(store) in (SAVE_MIB, saves * SAVE_MIB)


def test_loop_resumes_with_the_spare_node(slurm, store):
    job = run_example(slurm, store, "SPARE_NODES=1 sbatch -N4 --no-kill")
    slurm.power_off("b")
    check_resumes_from_ram(job, store, "acd")
    assert "Restarts=0" in slurm.run("scontrol", "show", "job", job.id).stdout


def test_requeue_resumes_without_the_first_node(slurm, store):
    job = run_example(slurm, store, "sbatch -N3")
    slurm.power_off("a")
    job.start_again()
    check_resumes_from_ram(job, store, "bcd")


def test_too_few_nodes_upload_and_requeue(slurm, store):
    job = run_example(slurm, store, "sbatch -N3 --no-kill")
    slurm.power_off("c")
    job.wait_for_lines("ckptfs: serving", 2)
    assert stored_mib(store) < SAVE_MIB
    store.limit(math.inf)
    job.start_again()
    assert stored_mib(store) == SAVE_MIB
    assert job.wait_for_end() == "COMPLETED"
    assert sorted(job.lines("resumed")) == [f"resumed on {node}" for node in "abd"]


@pytest.mark.parametrize(("limit", "attempts"), [("-t60", 3), ("-t6 --signal=TERM@1", 1)])
def test_job_that_gives_up_uploads_its_save(slurm, store, limit, attempts):
    job = run_example(slurm, store, f"SPARE_NODES=1 sbatch -N4 {limit}", "crash")
    job.wait_for_lines("ckptfs: serving", attempts + 1)
    assert stored_mib(store) < SAVE_MIB
    store.limit(math.inf)
    assert job.wait_for_end() == "FAILED"
    assert (len(job.lines("resumed")), stored_mib(store)) == (3 * (attempts - 1), SAVE_MIB)


@pytest.mark.parametrize(("framework", "warning"), [("submitit", "USR2"), ("lightning", "USR1")])
def test_framework_requeues_right_after_its_save(slurm, store, framework, warning):
    line = f"python with_{framework}.py {store.path}"
    if framework == "submitit":
        job = submit(slurm, line)
    else:
        job = slurm.submit(f"srun --ntasks-per-node=1 ckptfs run --over {store.path} -- {line}")
    job.wait_for_lines("training", 3)
    slurm.run("scancel", f"--signal={warning}", job.id)
    job.start_again()
    check_resumes_from_ram(job, store, "abc")


def test_lightning_with_six_tasks_resumes_beside_an_evaluation(slurm, store):
    store.limit(math.inf)
    run = store.path
    line = f"ckptfs run --over {run} -- python with_lightning_tasks.py {run}"

    def allow(name: str) -> None:
        (slurm.home / f"{run.name}-{name}").touch()

    def on_login_node(command: str) -> str:
        done = slurm.run("ckptfs", command, str(run))
        print(done.stdout)
        assert done.returncode == 0, done.stderr
        return done.stdout

    job = slurm.submit(f"srun -K {line} || srun -K {line}", tasks=2)
    job.wait_for_lines("before step 4", 6)
    script = f"ckptfs wait {run}/step=3.ckpt && srun {line} evaluate"
    evaluation = submit(slurm, f"sbatch -w d --wrap '{script}'")
    evaluation.wait_for_lines("evaluated", 1)
    assert " is running" in on_login_node("status")
    allow("4")
    job.wait_for_lines("before step 5", 6)
    assert job.lines("dying") == ["dying"]
    assert job.lines("started") == ["started at 0 with [0.0]"] * 6 + ["started at 3 with [3.0]"] * 6
    assert len(job.lines("ckptfs: serving")) == 2
    assert " is running" in on_login_node("status")
    allow("5")
    assert job.wait_for_end() == "COMPLETED"
    allow("end")
    assert evaluation.wait_for_end() == "COMPLETED"
    assert evaluation.lines("evaluated") == ["evaluated [3.0]", "evaluated [5.0]"]
    # both hold step 5, and last.ckpt counts as the later save if it took over TWIN_NS
    assert on_login_node("latest").startswith((f"{run}/step=5.ckpt ", f"{run}/last.ckpt "))


if __name__ == "__main__":
    subprocess.run(["slurmd", "--version"], check=True)
    building.release()
    download()
    sys.exit(run_isolated(__file__))
