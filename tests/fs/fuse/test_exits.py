"""How real processes end, as a mount with an object store sees it."""

import signal
import subprocess
import sys

import pytest

from tests.support.waiting import DEADLINE_S, wait_until

JOB = """
import os, sys, threading, time
def save(step, names="ab"):
    os.makedirs(f"{sys.argv[1]}/step_{step}")
    for name in names:
        with open(f"{sys.argv[1]}/step_{step}/{name}.pt", "wb") as file:
            file.write(bytes(100_000))
save(1)
os.system(sys.argv[2])
save(2, "a")
def begin():
    global file
    file = open(f"{sys.argv[1]}/step_2/b.pt", "wb", 0)
    file.write(bytes(100_000))
def stage():
    with open(f"{sys.argv[1]}/step_2/b.pt.tmp", "wb") as file:
        file.write(bytes(100_000))
"""
DEATHS = {
    "status": "stage(); sys.exit(3)",
    "exception": "stage(); raise MemoryError",
    "signal": "stage(); os.kill(os.getpid(), 9)",
    "open file": "begin(); os.kill(os.getpid(), 9)",
    "thread": "t = threading.Thread(target=begin); t.start(); t.join(); os._exit(1)",
}
NO_DEATHS = {
    "status 0": "stage()",
    "open file": "begin(); os._exit(0)",
    "child": "begin()\nif not os.fork(): os.kill(os.getpid(), 9)\nos.wait()",
}


@pytest.fixture
def mount(make_mount, tmp_path):
    return make_mount(extra_args=("--durable", f"file://{tmp_path}"))


def start(mount, name, end):
    top = mount.path / name.replace(" ", "_").replace("0", "zero")
    wait = f"{sys.executable} -m mount.cli.main wait {top}"
    return top, subprocess.Popen(
        [sys.executable, "-c", JOB + end, top, wait], stderr=subprocess.DEVNULL
    )


def test_only_the_death_of_a_real_process_undoes_its_save(mount):
    """The parent collects each status only afterwards, which also works before Linux 6.15."""
    healthy = [start(mount, f"healthy {name}", end) for name, end in NO_DEATHS.items()]
    assert [job.wait(DEADLINE_S) for _, job in healthy] == [0] * len(healthy)
    # One after the other, because jobs that save in step and die together may be one.
    for top, job in (start(mount, name, end) for name, end in DEATHS.items()):
        wait_until(
            lambda top=top: f"{top.name}/step_1" in resumed(mount),
            f"the recovery of {top}",
        )
        assert job.wait(DEADLINE_S) in (1, 3, -signal.SIGKILL)
        assert [each.name for each in top.iterdir()] == ["step_1"]
    assert all((top / "step_2/a.pt").exists() for top, _ in healthy)
    assert len(resumed(mount)) == len(DEATHS)


def test_the_record_survives_the_worker(mount):
    top, job = start(mount, "run", "begin(); time.sleep(600)")
    try:
        wait_until((top / "step_2/b.pt").exists, "the open file")
        mount.wait_new_worker(mount.kill_worker())
        assert (top / "step_2/a.pt").exists()
    finally:
        job.kill()
        job.wait(DEADLINE_S)
    (report,) = wait_until(lambda: mount.status()["checkpoints"]["last_recoveries"], "the recovery")
    assert f"process {job.pid} " in report["cause"]
    assert "killed by SIGKILL while run/step_2/b.pt was open" in report["cause"]


def test_the_commands_of_a_killed_script_are_one_job(mount):
    script = """
        save() { mkdir run/step_$1; for name in $2; do dd if=/dev/zero of=run/step_$1/$name.pt count=200; done; }
        mkdir run; save 1 "a b"; save 2 "a b"; save 3 a
        exec 3> run/step_3/b.pt; kill -9 $$
    """
    subprocess.run(["sh", "-c", script], cwd=mount.path, check=False, capture_output=True)
    assert wait_until(lambda: resumed(mount), "the recovery") == ["run/step_2"]
    assert not (mount.path / "run/step_3").exists()


def resumed(mount):
    return [each["path"] for each in mount.status()["checkpoints"]["last_recoveries"]]
