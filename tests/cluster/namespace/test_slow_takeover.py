"""A worker dies during a change, and etcd answers its successor late."""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.conftest import NodeMaker
from tests.support.harness import pid_alive, wait_until


@pytest.mark.parametrize("during", ["close", "rename"])
def test_save_succeeds(nodes_own_etcd: NodeMaker, during: str) -> None:
    nodes, etcd = nodes_own_etcd, nodes_own_etcd.etcd.members[0]
    nodes.settings = "lease_s = 60.0\nhang_timeout_s = 120.0\n"
    (etcd.data.parent / "store").mkdir()
    one = nodes.add("a", "--durable", f"file://{etcd.data.parent}/store")
    temporary, last = one.path / "last.tmp", one.path / "last.pt"

    def save(data: bytes, dies_in: str = "") -> None:
        with open(temporary, "wb", buffering=0) as file:
            file.write(data)
            if dies_in == "close":
                one.fault_file.write_text("cluster:after_txn")
        if dies_in == "rename":
            one.fault_file.write_text("cluster:after_txn")
        temporary.rename(last)

    save(b"first")
    worker_pid, supervisor_pid = one.worker_pid, one.supervisor_pid
    with ThreadPoolExecutor() as pool:
        os.kill(supervisor_pid, signal.SIGSTOP)  # so that no worker takes over yet
        try:
            saving = pool.submit(save, b"second", during)
            wait_until(lambda: not pid_alive(worker_pid), 30, "the death of the worker")
            etcd.stop()
        finally:
            os.kill(supervisor_pid, signal.SIGCONT)
        try:
            wait_until(lambda: "etcd is unreachable" in one.log(), 60, "the outage")
        finally:
            etcd.go_on()
        saving.result()
    for n in range(10):
        save(b"%d" % n)
        assert last.read_bytes() == b"%d" % n
    assert os.listdir(one.path) == ["last.pt"]
