"""Jobs crash inside a save, and their parent collects the status before ckptfs can, as a shell or srun often does."""

import os
import signal
import subprocess
import sys

from tests.support.waiting import DEADLINE, DEADLINE_S, wait_until

JOB = """
import os, sys
for step, names in enumerate(sys.stdin, 1):
    os.makedirs(f"{sys.argv[1]}/step_{step}")
    for name in names.split():
        with open(f"{sys.argv[1]}/step_{step}/{name}.pt", "wb") as file:
            file.write(bytes(2 << 20))
    if names == "model\\n":
        with open(f"{sys.argv[1]}/step_{step}/optimizer.pt.tmp", "wb") as file:
            file.write(bytes(2 << 20))
    print(flush=True)
"""
CRASHES = {
    "exception": "raise MemoryError",
    "status": "sys.exit(3)",
    "kill": "os.kill(os.getpid(), 9)",
    "abort": "os.abort()",
}


def run_job(mount, name, end):
    command = [sys.executable, "-Sc", JOB + end, mount.path / name]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as job:
        for names in ("model optimizer", "model optimizer", "model"):
            print(names, file=job.stdin, flush=True)
            assert job.stdout.readline()
            if names != "model":
                mount.cli("wait", str(mount.path / name), "--timeout", DEADLINE)
        worker = mount.worker_pid
        os.kill(worker, signal.SIGSTOP)
        try:
            job.communicate(timeout=DEADLINE_S)
        finally:
            os.kill(worker, signal.SIGCONT)


def test_crashed_jobs_resume_and_a_finished_job_stays(make_mount, tmp_path):
    mount = make_mount(size="256MiB", extra_args=("--durable", f"file://{tmp_path}"))
    assert mount.status()["warnings"] == []
    run_job(mount, "finished", "pass")
    for name, end in CRASHES.items():
        run_job(mount, name, end)
        wait_until(
            lambda name=name: sorted(os.listdir(mount.path / name)) == ["step_1", "step_2"],
            f"the recovery after {name}",
        )
    assert (mount.path / "finished/step_3/model.pt").exists()
