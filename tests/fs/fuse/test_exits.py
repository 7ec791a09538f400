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
"""
DEATHS = {
    "status": "sys.exit(3)",
    "exception": "raise MemoryError",
    "signal": "os.kill(os.getpid(), 9)",
    "open file": "begin(); os.kill(os.getpid(), 9)",
    "thread": "t = threading.Thread(target=begin); t.start(); t.join(); os._exit(1)",
}
NO_DEATHS = {
    "status 0": "pass",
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
    for top, job in [start(mount, name, end) for name, end in DEATHS.items()]:
        wait_until(
            lambda top=top: f"{top.name}/step_1" in resumed(mount),
            f"the recovery of {top}",
        )
        assert job.wait(DEADLINE_S) in (1, 3, -signal.SIGKILL)
        assert [each.name for each in top.iterdir()] == ["step_1"]
    assert all((top / "step_2/a.pt").exists() for top, _ in healthy)
    assert len(resumed(mount)) == len(DEATHS)


def resumed(mount):
    return [each["path"] for each in mount.status()["checkpoints"]["last_recoveries"]]
