"""Two nodes append to one log on real mounts, and the daemons of one die. Each line arrives once."""

import contextlib
import os

import pytest

from tests.cluster.replication.test_copies import members_of
from tests.support.harness import pid_alive
from tests.support.waiting import wait_until


@pytest.mark.parametrize(
    "fault", ["", "cluster:after_txn", "node cluster:before_txn", "node cluster:after_txn"]
)
def test_lines_of_a_killed_node_arrive_once(nodes, fault):
    a, b = nodes.add("a"), nodes.add("b")
    wait_until(lambda: len(members_of(a)) == 2, "all nodes")
    (a.path / "train.log").write_bytes(b"start\n")
    log = os.open(b.path / "train.log", os.O_WRONLY | os.O_APPEND)
    with open(a.path / "train.log", "ab") as other:
        other.write(b"a\n")
    assert (b.path / "train.log").read_bytes().startswith(b"start\n")
    supervisor, worker = b.supervisor_pid, b.worker_pid
    if fault:  # while it publishes the merged log
        (b.run_dir / b.name / "index/fault").write_text(fault)
    os.write(log, b"b\n")
    if not fault:
        b.kill_supervisor()
        wait_until(lambda: not pid_alive(worker), "the end of the worker")
    with contextlib.suppress(OSError):
        os.close(log)
    wait_until(lambda: not pid_alive(worker), "the end of the worker")
    if fault != "cluster:after_txn":
        wait_until(lambda: not pid_alive(supervisor), "the end of the supervisor")
        nodes.remount(b, "b")
    wait_until(lambda: b"b\n" in (a.path / "train.log").read_bytes(), "the line of b")
    b.cli("wait", "--until", "replicated", str(b.path))
    for node in (a, b):
        assert (node.path / "train.log").read_bytes() == b"start\na\nb\n"
