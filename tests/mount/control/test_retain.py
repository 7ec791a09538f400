"""Deleted checkpoints that a rule retains in the object store: `ckptfs ls --store` and `ckptfs restore`."""

import json
import os
import shutil
from pathlib import Path

import pytest

from tests.support.disk import Disk, MakeMount, durable_mount
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE

RULES = """
[[rules]]
path = "runs"
retain = "all"
"""
WEIGHTS = b"weights" * 1000


@pytest.fixture
def mount(make_mount: MakeMount, disk: Disk) -> Mount:
    return durable_mount(make_mount, disk, RULES)


def save(directory: Path) -> None:
    (directory / "deep").mkdir(parents=True)
    (directory / "model.pt").write_bytes(WEIGHTS)
    (directory / "deep" / "state.pt").write_bytes(b"state")
    (directory / "model.pt").chmod(0o640)
    (directory / "link").symlink_to("model.pt")


def wait(mount: Mount) -> None:
    mount.cli("wait", str(mount.path), "--timeout", DEADLINE)


def in_store(mount: Mount, path: Path) -> list[str]:
    answer = json.loads(mount.cli("ls", "--store", str(path), "--json").stdout)
    return [key for each in answer["retained"] for key in each["keys"]]


def check(directory: Path) -> None:
    assert sorted(os.listdir(directory)) == ["deep", "link", "model.pt"]
    assert (directory / "model.pt").read_bytes() == WEIGHTS
    assert (directory / "deep" / "state.pt").read_bytes() == b"state"
    assert (directory / "model.pt").stat().st_mode & 0o777 == 0o640
    assert os.readlink(directory / "link") == "model.pt"


def test_a_retained_checkpoint_is_restored(mount: Mount, disk: Disk) -> None:
    run = mount.path / "runs" / "a"
    for step in (2, 10, 20):
        save(run / f"step_{step}")
    wait(mount)
    shutil.rmtree(run / "step_2")
    shutil.rmtree(run / "step_10")
    assert not (run / "step_2").exists()
    wait(mount)
    assert "every closed file is uploaded" in mount.cli("status", str(mount.path)).stdout
    assert in_store(mount, mount.path) == ["runs/a/step_2", "runs/a/step_10"]
    table = mount.cli("ls", "--store", str(run)).stdout
    assert "yes" in table and "runs/a/step_2" in table and "6.8 KiB" in table, table

    restored = mount.cli("restore", str(run / "step_2")).stdout
    assert "restored 3 files" in restored
    check(run / "step_2")
    assert in_store(mount, run) == ["runs/a/step_10"]
    mount.cli("restore", str(run / "step_10"), "--to", str(mount.path / "new" / "start"))
    check(mount.path / "new" / "start")
    assert not (run / "step_10").exists()
    wait(mount)
    assert (disk.path / "new" / "start" / "model.pt").read_bytes() == WEIGHTS
    shutil.rmtree(mount.path / "new")
    wait(mount)
    assert (disk.path / "runs/a/step_10/model.pt").read_bytes() == WEIGHTS
    assert in_store(mount, mount.path) == ["runs/a/step_10"]


def test_a_checkpoint_of_a_deleted_run_is_restored(mount: Mount) -> None:
    save(mount.path / "runs" / "a" / "step_2")
    (mount.path / "runs" / "a" / "step_3.pt").write_bytes(WEIGHTS)
    wait(mount)
    shutil.rmtree(mount.path / "runs")
    wait(mount)
    mount.cli("restart", str(mount.path))
    file = mount.path / "runs" / "a" / "step_3.pt"
    mount.cli("restore", str(file))
    assert file.read_bytes() == WEIGHTS
    mount.cli("restore", str(mount.path / "runs" / "a" / "step_2"))
    check(mount.path / "runs" / "a" / "step_2")


def test_restore_reports_why_it_fails(mount: Mount, disk: Disk) -> None:
    step = mount.path / "runs" / "step_2"
    save(step)
    save(step.with_name("step_9"))
    refused = mount.cli("restore", str(step), check=False)
    assert refused.returncode == 1 and "exists already" in refused.stderr
    missing = mount.path / "runs" / "none" / "step_3"
    refused = mount.cli("restore", str(missing), check=False)
    assert "neither the mount nor the store has it" in refused.stderr
    assert not missing.parent.exists()
    wait(mount)
    shutil.rmtree(step)
    wait(mount)
    (disk.path / "runs" / "step_2" / "model.pt").unlink()
    refused = mount.cli("restore", str(step), check=False)
    assert "the store does not have all of it" in refused.stderr
