"""A node's own writes have priority over the replicas that it keeps for others. Last replicas are never evicted."""

import os
import signal
import threading

import pytest

from replicator.replicas.placement import Member, Ring
from tests.cluster.conftest import NodeMaker
from tests.cluster.replication.test_copies import (
    cluster_of,
    is_cached,
    kill_node,
    members_of,
    wait_replicated,
)
from tests.support.waiting import wait_until

MIB = 1 << 20


@pytest.mark.long
def test_local_writes_evict_replicas_of_other_nodes(nodes: NodeMaker) -> None:
    one, two = nodes.add("a", size="200MiB"), nodes.add("b", size="200MiB")
    wait_until(lambda: len(members_of(one)) == 2, "both nodes")
    theirs = {f"a{number}": os.urandom(30 * MIB) for number in range(5)}
    ours = {f"b{number}": os.urandom(30 * MIB) for number in range(5)}
    for name, data in theirs.items():
        (one.path / name).write_bytes(data)
    wait_replicated(one.path, mount=one)
    # 150 MiB of b's memory now hold replicas
    for name, data in ours.items():
        (two.path / name).write_bytes(data)
    wait_until(lambda: cluster_of(one)["under_replicated_files"], "b drops replicas")
    assert not cluster_of(one)["lost_files"]
    for name, data in (theirs | ours).items():
        assert (one.path / name).read_bytes() == data
        assert (two.path / name).read_bytes() == data
    # the replicas return when there is space again
    for name in ours:
        (two.path / name).unlink()
    wait_until(lambda: not cluster_of(one)["under_replicated_files"], "replicas on b")


@pytest.mark.parametrize("is_silent", [False, True], ids=["dead", "silent"])
def test_replicas_stay_while_a_dead_writer_has_its_lease(nodes: NodeMaker, is_silent) -> None:
    nodes.settings = "lease_s = 120.0\nfull_wait_s = 3.0\n"
    one, two = nodes.add("a", size="100MiB"), nodes.add("b", size="100MiB")
    wait_until(lambda: len(members_of(one)) == 2, "both nodes")
    data = {f"f{number}": os.urandom(30 * MIB) for number in range(2)}
    for name, content in data.items():
        (one.path / name).write_bytes(content)
    wait_replicated(one.path, mount=one)
    if is_silent:
        for pid in (one.supervisor_pid, one.worker_pid):
            os.kill(pid, signal.SIGSTOP)
    else:
        one.kill_supervisor()
    with pytest.raises(OSError, match="No space"), open(two.path / "own", "wb", 0) as file:
        for _ in range(70):
            file.write(bytes(MIB))
    (two.path / "own").unlink()
    one.abort()
    for name, content in data.items():
        assert (two.path / name).read_bytes() == content


def test_another_node_takes_the_replica_if_the_first_is_full(nodes: NodeMaker) -> None:
    next_of_a = Ring(Member(name, {}) for name in "abc").place("a", 1).holders[1]
    size = {name: "64MiB" if name == next_of_a else "512MiB" for name in "abc"}
    mounts = {name: nodes.add(name, size=size[name]) for name in "abc"}
    wait_until(lambda: len(members_of(mounts["a"])) == 3, "all nodes")
    data = os.urandom(80 * MIB)
    (mounts["a"].path / "f").write_bytes(data)
    wait_replicated(mounts["a"].path / "f", mount=mounts["a"])
    assert not is_cached(mounts[next_of_a], "f")
    kill_node(mounts["a"], mounts["b"], "a")
    assert (mounts["b"].path / "f").read_bytes() == data


@pytest.mark.timed
def test_replica_that_fsync_waited_for_is_not_evicted(nodes: NodeMaker) -> None:
    """Even if its node needs the space for new files."""
    nodes.settings += 'full_wait_s = 1.0\nread_timeout_s = 3.0\n[[rules]]\npath = "safe/**"\nfsync = "replicated"\n'
    one, two = nodes.add("a", size="200MiB"), nodes.add("b", size="200MiB")
    wait_until(lambda: len(members_of(one)) == 2, "both nodes")
    (one.path / "safe").mkdir()

    def save(name: str, size: int) -> None:
        with open(one.path / "safe" / name, "wb") as file:
            file.write(os.urandom(size))
            file.flush()
            os.fsync(file.fileno())

    save("f", 120 * MIB)
    assert is_cached(two, "safe/f")
    with pytest.raises(OSError, match="Input/output error"):
        save("too-large-for-b", 75 * MIB)
    with pytest.raises(OSError, match="No space left"):
        (two.path / "large").write_bytes(bytes(150 * MIB))
    assert is_cached(two, "safe/f")


def test_concurrent_evictions_keep_the_last_replica(nodes: NodeMaker) -> None:
    """Both nodes have a replica of each file of a dead node, and need space at the same time."""
    mounts = {name: nodes.add(name, size="200MiB") for name in "abc"}
    wait_until(lambda: len(members_of(mounts["a"])) == 3, "all nodes")
    data = {f"f{number}": os.urandom(20 * MIB) for number in range(4)}
    for name, content in data.items():
        (mounts["a"].path / name).write_bytes(content)
    wait_replicated(mounts["a"].path, mount=mounts["a"])
    kill_node(mounts["a"], mounts["b"], "a")
    wait_replicated(mounts["b"].path, mount=mounts["b"])

    def fill(name: str) -> None:
        for number in range(
            2
        ):  # these files leave enough space for the last replicas on either node
            (mounts[name].path / f"{name}{number}").write_bytes(bytes(50 * MIB))

    threads = [threading.Thread(target=fill, args=name) for name in "bc"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert cluster_of(mounts["b"])["lost_files"] == 0
    for name, content in data.items():
        assert (mounts["b"].path / name).read_bytes() == content
