"""etcd restarts with old data, or none: the nodes restore the missing keys, and no file is lost."""

import os
import shutil
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio

from replicator.cluster.etcd import Etcd, Kv, Txn, below
from replicator.cluster.schema import prefix_of
from tests.cluster.conftest import NodeMaker
from tests.cluster.namespace.test_outage import Pair
from tests.cluster.replication.test_copies import cluster_of, wait_replicated
from tests.support.services.etcd import EtcdCluster
from tests.support.tiers import only_long
from tests.support.waiting import DEADLINE, DEADLINE_S, wait_until

MIB = 1 << 20


@pytest.fixture
def pair(nodes_own_etcd: NodeMaker) -> Pair:
    """Two nodes whose leases expire before they notice that etcd is unreachable."""
    # tests stop the workers, which must not be replaced meanwhile
    nodes_own_etcd.settings = "hang_timeout_s = 120.0\n"
    return Pair(nodes_own_etcd)


@pytest.mark.parametrize(
    ("backup", "mounted"),
    [("older", True), only_long("older", False), only_long("none", False)],
    ids=["old-backup", "old-backup-remounted", "no-backup-remounted"],
)
def test_nodes_restore_etcd_after_it_lost_data(pair: Pair, backup: str, mounted: bool) -> None:
    data = pair.etcd.members[0].data
    kept = data.with_name("backup")
    (pair.a / "old/deep").mkdir(parents=True)
    for name in ("kept", "removed", "rewritten", "old/deep/moved"):
        (pair.a / name).write_text(f"{name} at first")
    assert (pair.b / "kept").read_text() == "kept at first"
    pair.etcd.kill()
    shutil.copytree(data, kept)
    pair.etcd.again()
    for mount in (pair.one, pair.two):
        wait_until(lambda m=mount: cluster_of(m)["etcd"] == "reachable", "etcd is reachable")

    saved = {"step/model": os.urandom(2 * MIB), "rewritten": b"anew", "of b": b"b's"}
    (pair.a / "step").mkdir()
    (pair.a / "step/model").write_bytes(saved["step/model"])
    (pair.b / "rewritten").write_bytes(saved["rewritten"])
    (pair.b / "of b").write_bytes(saved["of b"])
    (pair.a / "removed").unlink()
    (pair.a / "old").rename(pair.a / "new")
    os.setxattr(pair.b / "kept", "user.x", b"1")
    wait_replicated(pair.a / "step", mount=pair.one)
    before = pair.agree()

    if not mounted:
        for mount in (pair.one, pair.two):
            # fails on the last node, which has files without another replica
            mount.cli("umount", str(mount.path), check=False)
    pair.etcd.kill()
    shutil.rmtree(data)
    if backup == "older":
        shutil.copytree(kept, data)
    workers = [mount.worker_pid for mount in (pair.one, pair.two)] if mounted else []
    for pid in workers:
        os.kill(pid, signal.SIGSTOP)
    pair.etcd.again()
    trio.run(write_other_keys, pair.etcd)
    for pid in workers:
        os.kill(pid, signal.SIGCONT)
    if not mounted:
        pair.remount()
    # at once: the nodes must not trust the contents of etcd before they have restored it
    (pair.a / "afterwards").write_text("goes on")
    saved["afterwards"] = b"goes on"
    for mount in (pair.one, pair.two):
        wait_until(lambda m=mount: cluster_of(m)["etcd"] == "reachable", "etcd is restored")
    after = pair.agree(saved)
    assert after.keys() == before.keys() | {"afterwards"}
    assert all(after[path] == before[path] for path in before if path)
    if mounted:  # after another outage, the nodes compare everything
        pair.stop_etcd()
        pair.restart_etcd()
        assert pair.agree(saved).keys() == after.keys()


def test_lost_files_that_are_changed_before_the_restore_stay(pair: Pair) -> None:
    saved = {"renamed": b"one", "protected": b"two"}
    (pair.a / "temporary").write_bytes(saved["renamed"])
    (pair.a / "protected").write_bytes(saved["protected"])
    pair.agree()
    pair.stop_etcd()
    with ThreadPoolExecutor() as pool:
        changes = [
            pool.submit((pair.a / "temporary").rename, pair.a / "renamed"),
            pool.submit((pair.a / "protected").chmod, 0o400),
        ]
        shutil.rmtree(pair.etcd.members[0].data)
        pair.restart_etcd()
    assert [change.exception() for change in changes] == [None, None]
    assert pair.agree(saved).keys() == saved.keys()


async def write_other_keys(etcd: EtcdCluster) -> None:
    """Raises etcd's revision above the last one that the nodes have seen, so that it does not reveal the loss."""
    client = Etcd(etcd.endpoints)
    for _ in range(200):
        await client.txn(Txn().put(b"of another program", b""))


def restore_snapshot(etcd: EtcdCluster, snapshot: Path, *, is_raised: bool = True) -> None:
    """Restores a snapshot. *is_raised*: with a raised revision; as etcd recommends, if its tool is installed."""
    member = etcd.members[0]
    etcd.kill()
    shutil.rmtree(member.data)
    options = [f"--name={member.name}", f"--data-dir={member.data}"]
    options += [f"--initial-cluster={member.name}={member.peer_url}"]
    options += [f"--initial-advertise-peer-urls={member.peer_url}"]
    tool = shutil.which("etcdutl")
    if tool and is_raised:
        options += ["--bump-revision=1000000000", "--mark-compacted"]
    subprocess.run([tool or "etcdctl", "snapshot", "restore", snapshot, *options], check=True)
    etcd.again()
    if is_raised:
        trio.run(write_other_keys, etcd)


def test_node_that_only_read_restores_the_same_snapshot_twice(
    nodes_own_etcd: NodeMaker, tmp_path: Path
) -> None:
    """Node a follows all names. It has no change of its own by which it could notice the loss."""
    nodes_own_etcd.settings = "replicas = 0\nhang_timeout_s = 120.0\n"
    pair = Pair(nodes_own_etcd)
    pair.etcd.etcdctl("snapshot", "save", str(tmp_path / "snapshot"))
    saved = {}
    for name in ("step_1.pt", "step_2.pt"):
        saved[name] = os.urandom(1000)
        (pair.b / name).write_bytes(saved[name])
        pair.agree(saved)
        wait_until(lambda: has_current_witness(pair, b"a"), "node a has written its witness")
        workers = [mount.worker_pid for mount in (pair.one, pair.two)]
        for pid in workers:
            os.kill(pid, signal.SIGSTOP)
        restore_snapshot(pair.etcd, tmp_path / "snapshot")
        for pid in workers:
            os.kill(pid, signal.SIGCONT)
            wait_until(lambda: len(keys_of(pair, b"name/")) == 1 + len(saved), "etcd has all names")
        for mount in (pair.one, pair.two):
            wait_until(lambda m=mount: cluster_of(m)["etcd"] == "reachable", "etcd is restored")
        pair.agree(saved)


def keys_of(pair: Pair, head: bytes) -> list[Kv]:
    client = Etcd(pair.etcd.endpoints, prefix_of(pair.url.rpartition("/")[2]))
    return trio.run(client.get_range, *below(head))[0]


def has_current_witness(pair: Pair, node: bytes) -> bool:
    last_change = max(kv.revision for kv in keys_of(pair, b"name/"))
    return any(kv.revision > last_change for kv in keys_of(pair, b"_witness/" + node))


def test_evicted_files_survive_the_loss_of_etcd(nodes_own_etcd: NodeMaker, store: Path) -> None:
    """The nodes neither delete their objects nor treat the files as deleted."""
    nodes, etcd = nodes_own_etcd, nodes_own_etcd.etcd
    one, two = (nodes.add(name, "--durable", f"file://{store}") for name in "ab")
    data = os.urandom(3 * MIB)
    (one.path / "d").mkdir()
    (one.path / "d/model").write_bytes(data)
    one.cli("wait", str(one.path), "--timeout", DEADLINE)
    for mount in (one, two):
        mount.cli("evict", "-r", str(mount.path / "d"), check=False)
    etcd.kill()
    shutil.rmtree(etcd.members[0].data)
    etcd.again()
    (one.path / "afterwards").write_text("goes on")
    for mount in (one, two):
        wait_until(lambda m=mount: cluster_of(m)["etcd"] == "reachable", "etcd is restored")
    one.cli("wait", str(one.path), "--timeout", DEADLINE)
    assert (store / "d/model").read_bytes() == data
    assert (two.path / "d/model").read_bytes() == data
    nodes.agree({"d/model": data, "afterwards": b"goes on"}, within_s=DEADLINE_S)


def test_invalid_history_id_in_etcd_deletes_no_files(pair: Pair, tmp_path: Path) -> None:
    """The nodes ignore the contents of etcd. Once the id is removed, they restore the missing keys."""
    member = pair.etcd.members[0]
    name = f"/ckptfs/{pair.url.rpartition('/')[2]}/_era"

    def etcdctl(*arguments: str) -> None:
        endpoint = f"http://127.0.0.1:{member.client_port}"
        environment = {**os.environ, "ETCDCTL_API": "3"}
        subprocess.run(
            ["etcdctl", "--endpoints", endpoint, *arguments], env=environment, check=True
        )

    etcdctl("put", name, "nonsense")
    etcdctl("snapshot", "save", str(tmp_path / "backup"))
    (pair.a / "new").write_text("newer than the backup")
    assert (pair.b / "new").read_text() == "newer than the backup"
    restore_snapshot(pair.etcd, tmp_path / "backup", is_raised=False)
    time.sleep(5.0 + 2)
    with ThreadPoolExecutor() as pool:
        texts = [pool.submit((path / "new").read_text) for path in (pair.a, pair.b)]
        etcdctl("del", name)
    assert [text.result() for text in texts] == ["newer than the backup"] * 2
    for mount in (pair.one, pair.two):
        wait_until(lambda m=mount: cluster_of(m)["etcd"] == "reachable", "etcd is restored")
    pair.agree({"new": b"newer than the backup"})
