"""Many nodes read one file at the same time: they get most of it from each other, not from its source."""

import contextlib
import os
import re
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.cluster.conftest import NodeMaker
from tests.cluster.network import net
from tests.cluster.network.net import Net
from tests.cluster.network.reading_nodes import ReadingNodes
from tests.cluster.replication.test_copies import cluster_of, kill_node, members_of
from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.rgw import Rgw
from tests.support.tiers import only_long
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.services
MIB = 1 << 20
HOLDER, READERS = "h", "abcdefgi"
# small blocks, so that the file has as many as a large one
SIZE, BLOCK_BYTES = 32 * MIB, MIB // 2
NEVER_LATE_S = 60.0  # nodes that wait for the CPUs of this machine are not silent


@pytest.fixture
def network(_nothing_left: None) -> Iterator[Net]:
    reason = net.why_not()
    if reason is not None:
        pytest.skip(reason)
    found = Net(HOLDER + READERS)
    yield found
    found.close()


@pytest.fixture
def start(tmp_path: Path, network: Net) -> Iterator[Callable[..., ReadingNodes]]:
    """Starts nodes with links of *mbit_s* in each direction."""
    made: list[ReadingNodes] = []

    def make(names: str, mbit_s: int, **options: str) -> ReadingNodes:
        made.append(
            ReadingNodes(
                tmp_path,
                network,
                names,
                size=SIZE,
                block_bytes=BLOCK_BYTES,
                mbit_s=mbit_s,
                **options,
            )
        )
        return made[-1]

    yield make
    for nodes in made:
        nodes.close()


def test_concurrent_readers_get_a_file_from_each_other(start: Callable[..., ReadingNodes]) -> None:
    nodes = start(HOLDER + READERS, 40, holder=HOLDER, late_s=NEVER_LATE_S)
    before = nodes.sent_files(HOLDER)
    nodes.read(READERS, nodes.new_file())
    assert 1 <= nodes.sent_files(HOLDER) - before <= 2


@pytest.mark.long
@pytest.mark.timed
def test_concurrent_readers_download_an_object_about_once(
    start: Callable[..., ReadingNodes], network: Net, rgw: Rgw, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", rgw.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", rgw.secret_key)
    bucket = rgw.new_bucket()
    with FaultProxy(rgw.port, host=network.hub) as proxy:
        nodes = start(READERS, 80, endpoint=proxy.url, bucket=bucket, late_s=NEVER_LATE_S)
        ino = nodes.new_file()
        rgw.owner.put_object(Bucket=bucket, Key=str(ino), Body=nodes.data)
        nodes.read(READERS, ino)
        ranges = [
            re.fullmatch(r"bytes=(\d+)-(\d+)", request.headers["range"])
            for request in proxy.requests
            if request.operation == "get_object"
        ]
    sent = sum(int(found[2]) - int(found[1]) + 1 for found in ranges if found) / SIZE
    assert 1 <= sent <= 1.5


@pytest.mark.long
@pytest.mark.parametrize("how", [signal.SIGKILL, only_long(signal.SIGSTOP)], ids=["dead", "silent"])
def test_read_succeeds_if_its_broker_fails(
    start: Callable[..., ReadingNodes], how: signal.Signals
) -> None:
    """Node b reads nothing, but is the broker of a third of the blocks."""
    nodes = start(HOLDER + "ab", 160, holder=HOLDER)
    nodes.start("a", f"read {nodes.new_file()}")
    time.sleep(0.5)
    nodes.processes["b"].send_signal(how)
    assert nodes.result("a").seconds < DEADLINE_S


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=["dead", "silent"])
@pytest.mark.long
@pytest.mark.timed
def test_reads_succeed_if_a_node_that_serves_them_fails(
    start: Callable[..., ReadingNodes], how: signal.Signals
) -> None:
    nodes = start(HOLDER + "abc", 80, holder=HOLDER)
    ino = nodes.new_file()
    for name in "abc":
        nodes.start(name, f"read {ino}")
        time.sleep(0.25)
    time.sleep(0.5)
    nodes.processes["a"].send_signal(how)
    for name in "bc":
        assert nodes.result(name).seconds < DEADLINE_S
    assert nodes.sent_files(HOLDER) < 2.5


def test_cached_file_of_a_reader_becomes_a_replica(nodes: NodeMaker) -> None:
    """With real mounts."""
    mounts = {name: nodes.add(name, "--replicas", "0") for name in "abc"}
    wait_until(lambda: len(members_of(mounts["c"])) == 3, "all nodes")
    data = os.urandom(40 * MIB)
    (mounts["a"].path / "f").write_bytes(data)
    for name in "bc":
        assert (mounts[name].path / "f").read_bytes() == data
    by_holder, by_reader = (cluster_of(mounts[name])["peer_sent_bytes"] for name in "ab")
    assert by_holder < 1.5 * len(data)
    assert by_reader > 0.5 * len(data)
    # a complete cached copy counts as a replica if there are too few
    kill_node(mounts["a"], mounts["b"], "a")
    file = nodes.add("d").path / "f"

    def is_readable() -> bool:  # only after the other nodes have noticed the loss
        with contextlib.suppress(OSError):
            return file.read_bytes() == data
        return False

    wait_until(is_readable, "a new replica")
