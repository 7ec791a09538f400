"""A worker dies during a change, and etcd answers its successor late."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.conftest import NodeMaker
from tests.cluster.uploads.test_durable import leader_of
from tests.support.harness import pid_alive
from tests.support.tiers import mostly_long
from tests.support.waiting import wait_until

# each change of a directory with the file "file" and the directory "dir", and the names after it
CHANGES = {
    "close": (lambda top: (top / "new").write_text("new"), {"file", "dir", "new"}),
    "rename": (lambda top: (top / "file").rename(top / "new"), {"dir", "new"}),
    "mkdir": (lambda top: (top / "new").mkdir(), {"file", "dir", "new"}),
    "link": (lambda top: os.link(top / "file", top / "new"), {"file", "dir", "new"}),
    "unlink": (lambda top: (top / "file").unlink(), {"dir"}),
    "rmdir": (lambda top: (top / "dir").rmdir(), {"file"}),
    "setxattr": (
        lambda top: os.setxattr(top / "file", "user.ckptfs.persist", b"always", os.XATTR_CREATE),
        {"file", "dir"},
    ),
}


@pytest.mark.parametrize(
    ("kind", "publishes"),
    mostly_long(
        [("rename", True), ("setxattr", True), *((k, False) for k in CHANGES)],
        ("rename", True),
        ("unlink", False),
    ),
)
def test_change_succeeds_once(nodes_own_etcd: NodeMaker, tmp_path, kind, publishes) -> None:
    nodes, etcd = nodes_own_etcd, nodes_own_etcd.etcd.members[0]
    nodes.settings = "lease_s = 60.0\nhang_timeout_s = 120.0\n"
    (tmp_path / "store").mkdir()
    nodes.options = ("--durable", f"file://{tmp_path}/store")
    first = nodes.add("a")
    wait_until(lambda: leader_of(first) == "a", "the election")
    one = first if publishes else nodes.add("b")
    (one.path / "file").write_text("old")
    (one.path / "dir").mkdir()
    one.cli("wait", str(one.path))
    change, names = CHANGES[kind]

    worker_pid, supervisor_pid = one.worker_pid, one.supervisor_pid
    one.fault_file.write_text("cluster:after_txn")
    with ThreadPoolExecutor() as pool:
        os.kill(supervisor_pid, signal.SIGSTOP)  # so that no worker takes over yet
        try:
            changing = pool.submit(change, one.path)
            wait_until(lambda: not pid_alive(worker_pid), "the death of the worker")
            etcd.stop()
        finally:
            os.kill(supervisor_pid, signal.SIGCONT)
        try:
            wait_until(lambda: "etcd is unreachable" in one.log(), "the outage")
        finally:
            etcd.go_on()
        changing.result()
    wait_until(lambda: "etcd is back" in one.log(), "the end of the outage")
    for mount in nodes.mounts:
        wait_until(lambda m=mount: set(os.listdir(m.path)) == names, f"the names {names}")
