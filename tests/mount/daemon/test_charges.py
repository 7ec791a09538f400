"""Files count towards a job's memory limit only if the limit has room for the whole arena. Real cgroups."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from fs.cache.arena import Arena
from mount.node.memory import charges
from mount.system import memory
from tests.support import harness
from tests.support.waiting import wait_until

MIB = 1 << 20
# Writes files of 16 MiB, and prints for each whether the kernel has moved the bytes without the worker.
JOB = """
import os, sys, time
group, directory, worker, count, pause_s = sys.argv[1:]
with open(group + "/cgroup.procs", "w") as file:
    file.write("0")
def written():
    with open(f"/proc/{worker}/io") as file:
        return int(file.read().split()[3])
for step in range(int(count)):
    time.sleep(float(pause_s))
    before = written()
    with open(f"{directory}/file{step}", "wb", buffering=0) as file:
        for _ in range(16):
            file.write(b"x" * (1 << 20))
    print("plain" if written() - before >= 16 << 20 else "passthrough")
"""


class JobCgroup:
    """A cgroup whose limit does not apply to the daemon."""

    def __init__(self) -> None:
        own = memory.cgroup_of("self")
        self.is_v1 = own is not None and own.controller == "memory"
        parent = next((each for each in memory._cgroup_directories() if "memory" in each), "")
        self.path = Path(parent if self.is_v1 else "/sys/fs/cgroup", f"ckptfs-job-{os.getpid()}")
        self._limit = self.path / ("memory.limit_in_bytes" if self.is_v1 else "memory.max")

    def save(self, mount, limit_mib: int | None, count: int, pause_s: float = 0.0):
        """Runs the job. Returns its exit status, and the lane of each file."""
        if limit_mib is not None:
            self._limit.write_text(str(limit_mib * MIB))
        arguments = self.path, mount.path, mount.worker_pid, count, pause_s
        command = [sys.executable, "-uSc", JOB, *map(str, arguments)]
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
        return done.returncode, done.stdout.split()


@pytest.fixture
def job():
    if reason := harness.why_no_passthrough():
        pytest.skip(reason)
    group = JobCgroup()
    try:
        group.path.mkdir()
    except OSError as error:
        pytest.skip(f"cannot create a cgroup: {error}")
    try:
        if not group._limit.exists():
            pytest.skip("new cgroups have no memory controller")
        yield group
    finally:
        wait_until(lambda: not (group.path / "cgroup.procs").read_text(), "the end of the job")
        group.path.rmdir()


def test_job_saves_more_than_its_limit(job, make_mount):
    mount = make_mount(size="256MiB")
    assert job.save(mount, 48, 5) == (0, ["plain"] * 5)
    assert (mount.path / "file4").read_bytes() == b"x" * 16 * MIB
    assert mount.log().count(f"the memory limit of {job.path} leaves") == 1


def test_job_without_a_limit_keeps_passthrough(job, make_mount):
    assert job.save(make_mount(size="256MiB"), None, 1) == (0, ["passthrough"])


def test_limit_with_room_for_the_arena_keeps_passthrough(job, make_mount):
    """The job's own files use up the free part of its limit, but they are part of the arena."""
    mount = make_mount(size="256MiB")
    assert job.save(mount, 256 + 32, 4, charges.FRESH_S) == (0, ["passthrough"] * 4)


def test_limits_can_be_ignored(job, make_mount):
    mount = make_mount(size="256MiB", env={"CKPTFS_IGNORE_JOB_LIMITS": "true"})
    assert job.save(mount, 200, 1) == (0, ["passthrough"])


@pytest.fixture
def arena(tmp_path):
    arena = Arena(tmp_path, size_bytes=100 * MIB)
    yield arena
    arena.close()


def test_writer_in_another_pid_namespace_is_not_charged(arena, monkeypatch, caplog):
    monkeypatch.setattr(memory, "cgroup_of", lambda process: memory.Cgroup("", ()))
    policy = charges.JobCharges(arena)
    assert policy.may_charge(7, 2)
    assert not policy.may_charge(0, 2) and not policy.may_charge(0, 3)
    assert caplog.text.count("cannot see the memory limit") == 1


def test_replaced_file_no_longer_counts_as_charged(arena, monkeypatch):
    limit = memory.CgroupLimit("/job", 100 * MIB, 0, 0)
    monkeypatch.setattr(charges, "FRESH_S", -1)
    monkeypatch.setattr(memory, "cgroup_of", lambda process: memory.Cgroup("", (process,)))
    monkeypatch.setattr(memory, "separate_limits", lambda *_: [limit])
    policy = charges.JobCharges(arena)

    def fill(ino):
        with arena.opened(ino) as fd:
            os.write(fd, b"x" * MIB)
            os.fsync(fd)

    for ino in (2, 3):
        arena.create(ino)
    assert policy.may_charge(7, 2)
    fill(2)
    limit = limit._replace(used_bytes=MIB)
    assert policy.may_charge(7, 3)
    arena.replace(2)  # as after an eviction and a download
    fill(2)
    assert not policy.may_charge(7, 3)
