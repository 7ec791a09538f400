"""Reads do not wait for the time limit of a node that has stopped answering."""

import os
import signal
from pathlib import Path

import pytest

from tests.cluster.conftest import NodeMaker
from tests.cluster.replication.test_copies import cluster_of, state
from tests.support.waiting import wait_until

pytestmark = pytest.mark.services


def test_store_is_read_while_the_only_holder_is_silent(nodes: NodeMaker, tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    options = "--replicas", "0", "--durable", f"file://{tmp_path}/store"
    a, b = (nodes.add(name, *options) for name in "ab")
    data = os.urandom(1 << 20)
    for name in ("first", "second"):
        (a.path / name).write_bytes(data)
    wait_until(lambda: state(a.path / "second") == "durable", "the upload")
    assert (b.path / "first").read_bytes() == data
    assert cluster_of(b)["peer_received_bytes"] == len(data), "a prompt node is preferred"
    worker_pid = a.worker_pid
    os.kill(worker_pid, signal.SIGSTOP)
    try:
        assert (b.path / "second").read_bytes() == data
    finally:
        os.kill(worker_pid, signal.SIGCONT)
    assert "on node a failed" not in b.log()
