"""A cluster reports nothing as intact, saved or missing that is not."""

import errno
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.replication.test_copies import MIB, flip, members_of, wait_replicated
from tests.support.harness import pid_alive
from tests.support.waiting import wait_until


def damage(mount, name):
    flip(mount.run_dir / mount.name / "arena/data" / str((mount.path / name).stat().st_ino), 7)


def test_holder_verifies_a_replica_at_its_first_open(nodes):
    one, two = nodes.add("a"), nodes.add("b")
    data = os.urandom(MIB)
    for name in ("repaired", "hopeless", "truncated"):
        (one.path / name).write_bytes(data)
    wait_replicated(one.path, mount=one)
    for mount, name in ((two, "repaired"), (two, "hopeless"), (one, "hopeless")):
        damage(mount, name)
    assert (two.path / "repaired").read_bytes() == data
    damage(two, "truncated")
    os.truncate(two.path / "truncated", 100)
    assert (two.path / "truncated").read_bytes() == data[:100]
    with pytest.raises(OSError, match="Input/output error"):
        (two.path / "hopeless").read_bytes()


def test_sigterm_to_all_nodes_uploads_the_newest_save(nodes, store):
    nodes.settings = '[[rules]]\npath = "**"\npersist = "every 30m"\n'
    nodes.options = "--durable", f"file://{store}"
    mounts = one, _ = nodes.add("a"), nodes.add("b")
    wait_until(lambda: len(members_of(one)) == 2, "all nodes")
    for step in ("step_1", "step_2"):
        (one.path / step).mkdir()
        for rank, mount in enumerate(mounts):
            (mount.path / step / f"rank{rank}.bin").write_text(step)
        os.close(os.open(one.path / step / "DONE", os.O_RDONLY | os.O_CREAT))
        (one.path / "latest").write_text(step)
        wait_until((store / "latest").exists, "the first upload")
    with pytest.raises(PermissionError):  # its upload would stop all others
        os.link(one.path / "latest", one.path / ".ckptfs-tier")
    pids = [mount.supervisor_pid for mount in mounts]
    for pid in pids:
        os.kill(pid, signal.SIGTERM)
    wait_until(lambda: not any(map(pid_alive, pids)), "the end of all nodes")
    assert (store / "latest").read_text() == "step_2"
    assert {"DONE", "rank0.bin", "rank1.bin"} <= set(os.listdir(store / "step_2"))


@pytest.mark.timed
def test_copies_of_other_files_are_no_progress_for_fsync(nodes):
    nodes.settings = (
        'read_timeout_s = 1.0\n[[rules]]\npath = "synced"\nfsync = "replicated"\nreplicas = 2\n'
    )
    nodes.settings = "lease_s = 60.0\n" + nodes.settings
    one, two, stuck = (nodes.add(name, "--replicas", "0") for name in "abc")
    wait_until(lambda: len(members_of(one)) == 3, "all nodes")
    stuck.kill_supervisor()
    with open(one.path / "synced", "wb", 0) as file, ThreadPoolExecutor() as pool:
        file.write(b"data")
        fsync = pool.submit(os.fsync, file.fileno())

        def copy_another_file():
            (one.path / "other").write_bytes(b"other")
            (two.path / "other").read_bytes()
            return fsync.done()

        wait_until(copy_another_file, "the end of fsync")
        assert fsync.exception().errno == errno.EIO
