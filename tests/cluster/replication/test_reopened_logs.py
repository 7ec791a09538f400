"""A log that one node opens again for each line, on real mounts."""

import fcntl
import os
import threading

import pytest

from tests.cluster.replication.test_copies import cluster_of, members_of
from tests.cluster.replication.test_logs import append
from tests.support.waiting import wait_until


def log_lines(path, count=40):
    lines = [b"%d\n" % number for number in range(count)]
    for line in lines:
        append(path, line)
    return b"".join(lines)


@pytest.mark.parametrize("lane", ["passthrough", "plain"])
def test_other_nodes_see_each_closed_line(nodes, lane):
    a, b = nodes.add("a"), nodes.add("b", lane=lane)
    wait_until(lambda: len(members_of(b)) == 2, "all nodes")
    (b.path / "run").mkdir()
    here, there = b.path / "run/train.log", a.path / "run/train.log"
    before = cluster_of(b)["etcd_requests"]
    lines = log_lines(here, 400)
    assert cluster_of(b)["etcd_requests"] - before < 400  # two for each line without the right

    lines += log_lines(here)
    assert here.stat().st_size == len(lines)
    assert there.read_bytes() == lines
    lines += log_lines(here, 100)
    assert [entry.stat().st_size for entry in os.scandir(there.parent)] == [len(lines)]

    lines += log_lines(here, 100)
    b.wait_new_worker(b.kill_worker())
    assert there.read_bytes() == lines

    with here.open("ab"):  # as with `job >> train.log`
        lines += log_lines(here, 100)
        b.wait_new_worker(b.kill_worker())
        assert there.read_bytes() == lines

    lines += log_lines(here, 100)
    with here.open("ab") as output:
        fcntl.flock(output, fcntl.LOCK_EX)
        assert there.read_bytes() == lines

    lines += log_lines(here, 100)
    os.rename(a.path / "run", a.path / "old")
    (a.path / "run").mkdir()
    new_lines = log_lines(here, 100)
    assert (a.path / "old/train.log").read_bytes() == lines
    assert there.read_bytes() == new_lines

    new_lines += log_lines(here, 100)
    b.kill_supervisor()
    nodes.remount(b, "b")
    wait_until(lambda: there.stat().st_size == len(new_lines), "the lines of the killed mount")
    assert there.read_bytes() == new_lines
    log_lines(here, 100)
    there.unlink()
    append(here, b"anew\n")
    assert there.read_bytes() == b"anew\n"
    nodes.agree(within_s=30)


def test_wait_ends_on_a_node_that_keeps_logging(nodes, tmp_path):
    (store := tmp_path / "store").mkdir()
    nodes.options = "--durable", f"file://{store}"
    _, b = nodes.add("a"), nodes.add("b")
    wait_until(lambda: len(members_of(b)) == 2, "all nodes")
    lines, has_waited = log_lines(b.path / "train.log"), threading.Event()

    def keep_logging():
        while not has_waited.wait(0.02):
            append(b.path / "train.log", b"loss 1\n")

    (job := threading.Thread(target=keep_logging)).start()
    try:
        b.cli("wait", "--timeout", "30", str(b.path))
    finally:
        has_waited.set()
        job.join()
    assert (store / "train.log").read_bytes().startswith(lines)
