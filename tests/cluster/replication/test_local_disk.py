"""Nodes with a local disk keep more than their RAM holds, beside nodes without one."""

import contextlib
import json
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from tests.cluster.recovery.jobs import DECLARED, JOBS, resume_all, save_all, wait
from tests.cluster.replication.test_copies import members_of
from tests.support.local_disk import MIB, ThinDisk, data_of, files_on, wait_sealed
from tests.support.scrape import Scrape
from tests.support.tiers import only_long
from tests.support.waiting import wait_until

RANKS, SIZE, RAM = 4, 10 * MIB, "48MiB"  # RAM for 1.2 checkpoints


@pytest.fixture
def add(nodes, tmp_path):
    def add(name, *options, size=RAM):
        return nodes.add(name, "--disk", str(tmp_path / name), *options, size=size)

    return add


def save(mount, step):
    """Saves like a job that keeps three checkpoints."""
    (directory := mount.path / f"run/step_{step}").mkdir(parents=True)
    with ThreadPoolExecutor(RANKS) as pool:
        paths = [directory / f"rank_{rank}.bin" for rank in range(RANKS)]
        list(pool.map(lambda path: path.write_bytes(data_of((step, path.name), SIZE)), paths))
    if step > 3:
        shutil.rmtree(mount.path / f"run/step_{step - 3}")
    wait(mount, "replicated", "run")


def assert_whole(mount, *steps):
    for step in steps:
        for name in (f"rank_{rank}.bin" for rank in range(RANKS)):
            data = (mount.path / f"run/step_{step}" / name).read_bytes()
            assert data == data_of((step, name), SIZE), (step, name)


@pytest.mark.parametrize("persist", ["", only_long("every 3rd")])
def test_a_job_keeps_three_checkpoints_in_ram_for_one(nodes, add, disk, persist):
    if persist:
        nodes.settings += f'[[rules]]\npath = "**"\npersist = "{persist}"\n'
        nodes.options = disk.option
    a, b = add("a", "--metrics", "127.0.0.1:0"), add("b")
    wait_until(lambda: len(members_of(a)) == len(members_of(b)) == 2, "both nodes")
    for step in range(1, 5):
        save(b, step)
    assert Scrape.of(a).value("ckptfs_disk_up") == 1
    members = json.loads(a.cli("nodes", a.path, "--json").stdout)["nodes"]
    assert members["b"]["arena_bytes"] == 48 * MIB < members["b"]["disk_bytes"]
    b.kill_supervisor()
    assert_whole(nodes.add("c", size="256MiB"), 4, 3, 2)
    assert_whole(a, 4)


@pytest.mark.long
def test_the_files_of_a_vanished_disk_get_new_copies(nodes, add, tmp_path):
    a, b, c = add("a"), add("b"), add("c")
    wait_until(lambda: all(len(members_of(each)) == 3 for each in (a, b, c)), "all nodes")
    for step in (1, 2):
        save(a, step)
    wait_sealed(a, *a.path.glob("run/*/*"))
    shutil.rmtree(tmp_path / "a")
    wait_until(lambda: a.status()["cluster"]["scrub"]["repaired_files"] == 2 * RANKS, "the loss")
    assert_whole(a, 1, 2)

    def has_two_copies():
        entries = json.loads(c.cli("ls", c.path / "run", "--json").stdout)["entries"]
        return [each["copies"] for each in entries] == [2, 2]

    wait_until(has_two_copies, "two copies of each file")
    wait(c, "replicated", "run")
    b.kill_supervisor()
    assert_whole(c, 1, 2)


@pytest.mark.timed
@pytest.mark.long
def test_an_overwritten_checkpoint_comes_back_from_the_disk(nodes, add, tmp_path):
    nodes.settings += DECLARED
    a, b, _ = (add(name, size="16MiB") for name in "abc")
    save_all([b, a], 1, 4 * MIB)
    wait(b, "replicated")
    wait_until(lambda: len(files_on(tmp_path / "b")) >= len(JOBS), "files on the disk")
    save_all([b, a], 2, 4 * MIB)
    wait(b, "replicated")
    save_all([b, a], 3, 4 * MIB, finishes=False)
    b.kill_supervisor()
    assert resume_all([a, add("d", size="16MiB")]) == {2}


@pytest.mark.long
def test_a_write_that_the_disk_has_lost_reaches_no_other_node(nodes, tmp_path):
    nodes.settings += "read_timeout_s = 3\n"
    with contextlib.closing(ThinDisk(tmp_path, 128 * MIB)) as device:
        a, b = nodes.add("a", "--disk", str(device.directory), size="32MiB"), nodes.add("b")
        wait_until(lambda: len(members_of(a)) == len(members_of(b)) == 2, "both nodes")
        with pytest.raises(OSError, match="Input/output"), open(a.path / "file", "wb") as file:
            file.write(data_of("kept", 36 * MIB))
            device.lose_writes()
            file.write(data_of("lost", 8 * MIB))
        wait_until((b.path / "file").exists, "the name")
        for mount in (a, b):
            with pytest.raises(OSError, match="Input/output"):
                (mount.path / "file").read_bytes()
            state = partial(os.getxattr, mount.path / "file", "user.ckptfs.state")
            wait_until(lambda state=state: state() == b"lost", "the loss")
        # b was chosen as a holder, but has no copy
        assert a.status()["cluster"]["scrub"]["repaired_files"] == 0
        assert files_on(device.directory)


def test_the_replica_of_a_log_stays_in_ram(add, tmp_path):
    a, b = add("a"), add("b")
    wait_until(lambda: len(members_of(a)) == len(members_of(b)) == 2, "both nodes")
    (a.path / "train.log").write_bytes(b"loss 0.1\n" * 20_000)
    wait(a, "replicated")
    save(a, 1)
    wait_until(lambda: len(files_on(tmp_path / "b")) >= RANKS, "files on the disk")
    wait_until(lambda: len(files_on(tmp_path / "a")) >= RANKS, "files on the disk")
    for mount in (a, b):
        (entry,) = json.loads(mount.cli("ls", mount.path / "train.log", "--json").stdout)["entries"]
        assert entry["memory_bytes"] and not entry["disk_bytes"]
