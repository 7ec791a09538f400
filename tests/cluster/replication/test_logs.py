"""Logs that stay open on real mounts: reads from other nodes, their cost, and the loss of the writer's node."""

import os
import signal

import pytest

from mount.system.exit_status import EXIT_NOT_DURABLE
from tests.cluster.replication.test_copies import (
    MIB,
    cluster_of,
    members_of,
    state,
    wait_replicated,
)
from tests.support.waiting import wait_until


def append(path, data):
    with open(path, "ab") as file:
        file.write(data)


def previous_copies(mount):
    return os.listdir(mount.run_dir / mount.name / "arena/logs")


def test_growing_log_is_read_and_copied_by_its_new_bytes(nodes):
    one, two = nodes.add("a"), nodes.add("b")
    wait_until(lambda: len(members_of(one)) == 2, "all nodes")
    here, there = one.path / "train.log", two.path / "train.log"
    data = os.urandom(9 * MIB)
    with open(here, "ab", 0) as log:
        log.write(data)
        os.fsync(log.fileno())
        wait_until(lambda: state(there) == "replicated", "the replica")
        sent_bytes = cluster_of(one)["peer_sent_bytes"]
        with open(there, "rb") as old:
            for line in (b"one\n", b"two\n", b"three\n"):
                log.write(line)
                os.fsync(log.fileno())
                wait_until(lambda: state(there) == "replicated", "the replica")
            assert old.read(len(data)) == data
        data += b"one\ntwo\nthree\n"
        assert cluster_of(one)["peer_sent_bytes"] - sent_bytes < 100
        assert there.read_bytes() == data
        log.write(b"four\n")
        whatif = "whatif", str(two.path), "--lose", "a"
        wait_until(lambda: "train.log" in two.cli(*whatif, check=False).stdout, "the open file")
        for command in (("whatif", "--lose", "a"), ("drain", "--stay")):
            done = one.cli(*command, str(one.path), check=False)
            assert done.returncode == EXIT_NOT_DURABLE
            assert "train.log" in done.stdout + done.stderr
        assert there.read_bytes() == data + b"four\n"
    rewritten = os.urandom(10 * MIB)
    here.write_bytes(rewritten)
    wait_replicated(here, mount=one)
    assert there.read_bytes() == rewritten
    assert not previous_copies(two)


@pytest.mark.timed
@pytest.mark.long
def test_job_appends_after_the_newest_version_was_lost(nodes):
    nodes.settings += "peer_mib_s = 0.1\n"  # the large versions are never copied
    one, two = nodes.add("a"), nodes.add("b", lane="plain")
    wait_until(lambda: len(members_of(one)) == 2, "all nodes")
    for name in ("resumed.log", "untouched.log"):
        append(one.path / name, b"safe\n")
    wait_replicated(one.path, mount=one)
    lost = bytes(32 * MIB)
    for name in ("resumed.log", "untouched.log", "new.log"):
        append(one.path / name, lost)
    wait_until(lambda: len(previous_copies(two)) == 2, "the previous copies")
    two.wait_new_worker(two.kill_worker())
    one.kill_supervisor()
    os.listdir(two.path)
    for name in ("resumed.log", "new.log"):  # before the lease has ended
        append(two.path / name, b"resumed\n")
    assert (two.path / "resumed.log").read_bytes() == b"safe\nresumed\n"
    assert (two.path / "new.log").read_bytes() == b"resumed\n"
    untouched = two.path / "untouched.log"
    wait_until(lambda: untouched.stat().st_size == 5, "the previous version")
    assert "lines of resumed.log were lost" in two.cli("status", str(two.path)).stdout
    nodes.settings = nodes.settings.replace("peer_mib_s = 0.1\n", "")
    nodes.remount(one, "a")
    wait_until(lambda: untouched.stat().st_size > 5, "the returned version")
    assert untouched.read_bytes() == b"safe\n" + lost
    assert (one.path / "resumed.log").read_bytes() == b"safe\nresumed\n"


@pytest.mark.timed
def test_log_without_replicas_continues_from_the_store(nodes, store):
    nodes.options = "--durable", f"file://{store}", "--replicas", "0"
    one = nodes.add("a")
    wait_until(lambda: cluster_of(one)["is_publishing_node"], "the election")
    two = nodes.add("b")
    path, stored = two.path / "metrics.csv", store / "metrics.csv"
    with open(path, "wb", 0) as log:
        log.write(b"1\n")
        os.fsync(log.fileno())
        log.write(b"2\n")
        versions = b"1\n", b"1\n2\n"  # a cut may take a snapshot of the open file
        assert (one.path / "metrics.csv").read_bytes() in versions
        evict = "evict", str(one.path / "metrics.csv")
        wait_until(lambda: one.cli(*evict, check=False).returncode == 0, "the eviction")
        assert (uploaded := stored.read_bytes()) in versions
        os.kill(one.worker_pid, signal.SIGSTOP)
    two.kill_supervisor()
    os.kill(one.worker_pid, signal.SIGCONT)
    append(one.path / "metrics.csv", b"3\n")
    assert (one.path / "metrics.csv").read_bytes() == uploaded + b"3\n"
