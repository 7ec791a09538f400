"""A cluster with a real S3 service: nodes upload the files that they hold, and the upload leader may die."""

import os
import random
import threading

import pytest

from tests.cluster.conftest import NodeMaker
from tests.cluster.recovery.jobs import wait
from tests.cluster.replication.test_copies import kill_node, members_of, state, wait_replicated
from tests.cluster.uploads.test_durable import durable_of, leader_of, wait_durable
from tests.replicator.writeback.test_killed import S3
from tests.support.services import s3_faults
from tests.support.services.rgw import Rgw
from tests.support.waiting import DEADLINE, DEADLINE_S, wait_until

MIB = 1 << 20


@pytest.fixture
def bucket(rgw: Rgw, nodes: NodeMaker, monkeypatch: pytest.MonkeyPatch) -> S3:
    """A bucket that all nodes use."""
    found = S3(rgw)
    for name, value in found.environment.items():
        monkeypatch.setenv(name, value)
    nodes.settings = 'part_size = "5MiB"\n' + found.config
    nodes.options = found.options
    return found


@pytest.mark.timed
@pytest.mark.long
def test_files_in_a_bucket_survive_loss_of_nodes_and_etcd(nodes: NodeMaker, bucket: S3) -> None:
    mounts = {name: nodes.add(name) for name in "abc"}
    rng = random.Random(7)
    data = {}
    for step in range(4):
        sizes = rng.sample([10, 3 * MIB, 12 * MIB], 3)  # a smaller save would not count as complete
        for name, mount in mounts.items():
            directory = mount.path / f"run/step-{step}"
            directory.mkdir(parents=True, exist_ok=True)
            content = rng.randbytes(sizes.pop())
            (directory / f"rank-{name}").write_bytes(content)
            data[f"run/step-{step}/rank-{name}"] = content
        if step == 1:
            mounts[leader_of(mounts["a"]) or "a"].kill_worker()
    leader = leader_of(mounts["a"])
    others = [name for name in "abc" if name != leader]
    wait_replicated(mounts[others[0]].path, mount=mounts[others[0]])
    kill_node(mounts[leader], mounts[others[0]], leader)
    for name in others:
        wait_durable(mounts[name])
        assert leader_of(mounts[name]) in others
    assert bucket.objects() == data
    # all nodes lose their memory, and then etcd its contents
    for name in others:
        mounts[name].kill_supervisor()
    for anew in ("", "-anew"):
        nodes.url += anew
        fresh = nodes.add(f"d{anew}", "--take-over")
        wait_until(lambda m=fresh, n=f"d{anew}": set(members_of(m)) == {n}, "removal of the others")
        shown = fresh.cli("latest", str(fresh.path / "run"), "--tier", "durable").stdout
        assert shown.startswith(f"{fresh.path}/run/step-3 (durable, 3 files")
        for key, content in data.items():
            assert state(fresh.path / key) in ("remote", "durable")
            assert (fresh.path / key).read_bytes() == content
        assert durable_of(fresh)["written_objects"] == 0
        fresh.kill_supervisor()


def test_nodes_upload_the_files_that_they_hold(nodes: NodeMaker, bucket: S3) -> None:
    one, two = (nodes.add(name, "--replicas", "0") for name in "ab")
    leader = {"a": one, "b": two}[leader_of(one)]
    other = two if leader is one else one
    data = os.urandom(20 * MIB)
    (other.path / "d").mkdir()
    (other.path / "d/f").write_bytes(data)
    wait_durable(leader)
    assert bucket.uploads() == []
    assert leader.status()["arena"]["used_bytes"] < MIB  # the data did not pass through this node
    assert (leader.path / "d/f").read_bytes() == data
    (leader.path / "d/f").rename(leader.path / "g")
    wait_durable(other)
    wait_until(lambda: sorted(bucket.objects()) == ["g"], "the rename in the bucket")
    assert bucket.objects()["g"] == data


@pytest.mark.long
def test_transfers_applies_to_each_node(nodes, bucket, rgw, proxy) -> None:
    """The store answers a part only while all three nodes are sending one."""
    together = threading.Barrier(3, timeout=DEADLINE_S)

    def meet(exchange):
        together.wait()
        s3_faults.slow()(exchange)

    proxy.inject(meet, operation="upload_part", times=3)
    nodes.settings = "transfers = 1\n" + nodes.settings.replace(rgw.endpoint_url, proxy.url)
    nodes.settings += '[[rules]]\npath = "**"\npersist = "never"\n'
    mounts = {name: nodes.add(name, "--replicas", "0") for name in "abc"}
    data = {f"run/{name}": os.urandom(9 * MIB) for name in mounts}
    (mounts["a"].path / "run").mkdir()
    for name, mount in mounts.items():
        (mount.path / "run" / name).write_bytes(data[f"run/{name}"])
    mounts["a"].cli("persist", str(mounts["a"].path / "run"))
    wait_durable(mounts["a"])
    assert not together.broken
    assert bucket.objects() == data


def test_cluster_goes_on_after_refused_requests(nodes, bucket, rgw, proxy) -> None:
    def is_about(name):
        return lambda request: request.key.endswith(name)

    for name in ("busy", "private"):
        bucket._bucket.put(name, b"first")
    denied = s3_faults.access_denied()
    proxy.inject(s3_faults.slow_down(), operation="head_object", when=is_about("busy"))
    proxy.inject(denied, when=is_about("private"), times=None)
    proxy.inject(denied, operation="upload_part", when=is_about("refused"), times=None)
    proxy.inject(denied, operation=("copy_object", "upload_part_copy"), times=None)
    nodes.settings = nodes.settings.replace(rgw.endpoint_url, proxy.url)
    one, two = (nodes.add(name, "--replicas", "0") for name in "ab")
    other = two if leader_of(one) == "a" else one
    assert sorted(os.listdir(other.path)) == ["busy", "private"]
    assert (other.path / "busy").read_bytes() == b"first"
    bucket._bucket.put("busy", b"updated by its owner")
    other.cli("wait", str(other.path / "busy"), "--timeout", DEADLINE)
    (other.path / "busy").unlink()

    data, run = os.urandom(9 * MIB), other.path / "run"
    for path in (run / "step_1/refused", run / "step_2/model"):
        path.parent.mkdir(parents=True)
        path.write_bytes(data)
    other.cli("wait", str(run / "step_2"), "--timeout", DEADLINE)
    (run / "step_2").rename(run / "step_3")
    other.cli("wait", str(run / "step_3"), "--timeout", DEADLINE)
    assert bucket._bucket.get("run/step_3/model") == data
    assert bucket._bucket.get("busy") == b"updated by its owner"
    assert "ALARM: run/step_1/refused" in other.cli("status", str(other.path), check=False).stdout


def test_small_target_that_was_replaced_does_not_block_uploads(nodes, bucket, rgw, proxy) -> None:
    """With this name and size, the file might be a tracker."""
    nodes.settings = nodes.settings.replace(rgw.endpoint_url, proxy.url)
    publisher, writer = map(nodes.add, "ab")
    key = "run/last.pt"
    path = writer.path / key
    path.parent.mkdir()

    def save(data: bytes) -> None:
        path.with_suffix(".tmp").write_bytes(data)
        path.with_suffix(".tmp").rename(path)
        wait(writer, "replicated")

    tried = threading.Event()

    def is_the_file(request) -> bool:
        if found := request.key.endswith(key):
            tried.set()
        return found

    writes = "put_object", "copy_object"  # a copy, if the temporary name was uploaded
    with proxy.inject(s3_faults.slow_down(), operation=writes, when=is_the_file, times=None):
        save(b"\0first")
        assert tried.wait(DEADLINE_S)
        wait(writer, "replicated")  # the keeper has its target
        save(b"\0second")
        publisher.kill_worker()  # ends the round that has pinned the first save
    wait(writer)
    assert bucket.objects()[key] == b"\0second"
