"""Nodes in separate networks, with TLS: links that fail in one or both directions, and peers without a certificate."""

import contextlib
import os
import re
import signal
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from mount.cli.cluster import make_authority, make_node
from replicator.cluster.transport.messages import VERSION, Hello, encode, take_message
from replicator.cluster.transport.tls import RECORDS_PROTOCOL
from tests.cluster.conftest import NodeMaker
from tests.cluster.network import net
from tests.cluster.network.net import Net
from tests.cluster.replication.test_copies import (
    cluster_of,
    is_cached,
    members_of,
    state,
    wait_replicated,
)
from tests.support.harness import Mount
from tests.support.services.etcd import EtcdCluster
from tests.support.waiting import DEADLINE_S, NEVER_S, wait_until

pytestmark = pytest.mark.services
MIB = 1 << 20


class Site:
    """Three nodes and an etcd with TLS, each in its own network."""

    def __init__(self, net: Net, nodes: NodeMaker, mounts: dict[str, Mount]) -> None:
        self.net = net
        self.nodes = nodes
        self.mounts = mounts

    def path(self, name: str) -> Path:
        return self.mounts[name].path


@pytest.fixture
def settings() -> str:
    """The settings of all nodes, unless a test has a parameter with this name."""
    return ""


@pytest.fixture
def has_store() -> bool:
    """Whether the nodes upload to the directory `store`, unless a test has a parameter with this name."""
    return False


@pytest.fixture
def site(
    settings: str,
    has_store: bool,
    store: Path,
    tmp_path: Path,
    make_cluster: Callable[[EtcdCluster], NodeMaker],
    _nothing_left: None,
) -> Iterator[Site]:
    reason = net.why_not()
    if reason is not None:
        pytest.skip(reason)
    network = Net("abc")
    try:
        certificates = tmp_path / "certs"
        make_authority(certificates, 1)
        of_etcd = make_node(certificates, network.hub, 1)
        etcd = EtcdCluster(tmp_path / "etcd", host=network.hub, certificates=of_etcd)
        try:
            nodes = make_cluster(etcd)
            nodes.secure(certificates, "abc")
            nodes.options = ("--durable", str(store)) if has_store else ()
            nodes.settings = f"read_timeout_s = {NEVER_S}\n{settings}"
            mounts = {
                name: nodes.add(name, namespace_file=network.namespace_file(name)) for name in "abc"
            }
            yield Site(network, nodes, mounts)
            nodes.show_logs()
            nodes.close()
        finally:
            etcd.close()
    finally:
        network.close()


@pytest.mark.timed
@pytest.mark.long
def test_isolated_node_waits_and_rejoins(site: Site) -> None:
    data = os.urandom(5 * MIB)
    (site.path("a") / "f").write_bytes(data)
    wait_replicated(site.path("a") / "f", mount=site.mounts["a"])
    assert (site.path("c") / "f").read_bytes() == data
    site.net.cut("a")
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit((site.path("a") / "alone").write_bytes, b"written while cut off")
        try:
            wait_until(lambda: "a" not in members_of(site.mounts["b"]), "removal of node a")
            # the other nodes still have the file
            assert (site.path("b") / "f").read_bytes() == data
            (site.path("b") / "meanwhile").write_text("on b")
            assert not writing.done()
        finally:
            site.net.heal("a")
    wait_until(lambda: cluster_of(site.mounts["a"])["etcd"] == "reachable", "etcd is reachable")
    assert (site.path("c") / "alone").read_bytes() == b"written while cut off"
    assert (site.path("a") / "meanwhile").read_text() == "on b"
    site.nodes.agree()


def test_reads_use_a_third_node_if_a_link_fails(site: Site) -> None:
    """The reader picks a holder at random. So both links fail at first, and the one that it tried stays broken."""
    data = os.urandom(3 * MIB)
    (site.path("a") / "f").write_bytes(data)
    wait_replicated(site.path("a") / "f", mount=site.mounts["a"])
    other, reader = sorted("bc", key=lambda name: not is_cached(site.mounts[name], "f"))
    for holder in ("a", other):
        site.net.block(holder, reader)

    def failed_holders() -> list[str]:
        return re.findall(r"on node (\w) failed", site.mounts[reader].log())

    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit((site.path(reader) / "f").read_bytes)
        wait_until(failed_holders, "a read across a blocked link")
        tried = failed_holders()[0]
        site.net.unblock(other if tried == "a" else "a", reader)
        try:
            assert reading.result(DEADLINE_S) == data
        finally:
            site.net.unblock(tried, reader)
    site.nodes.agree({"f": data})


@pytest.mark.timed
def test_node_cut_off_from_etcd_publishes_its_files_later(site: Site) -> None:
    (site.path("a") / "before").write_bytes(b"before")
    site.net.block("a", "hub")
    with ThreadPoolExecutor(1) as pool:
        pool.submit((site.path("a") / "f").write_bytes, b"while cut off")
        try:
            assert (site.path("b") / "before").read_bytes() == b"before"
            wait_until(lambda: "a" not in members_of(site.mounts["b"]), "removal of node a")
        finally:
            site.net.unblock("a", "hub")
    assert (site.path("b") / "f").read_bytes() == b"while cut off"
    wait_until(lambda: cluster_of(site.mounts["a"])["etcd"] == "reachable", "etcd is reachable")
    site.nodes.agree()


def test_peer_without_a_certificate_gets_no_data(site: Site) -> None:
    (site.path("a") / "f").write_bytes(b"secret" * MIB)
    host, port = members_of(site.mounts["b"])["a"]["address"].rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=DEADLINE_S) as stranger:
        stranger.sendall(os.urandom(4096))
        stranger.settimeout(DEADLINE_S)
        answer = b""
        try:
            while piece := stranger.recv(1 << 16):
                answer += piece
        except ConnectionError:
            pass
        assert b"secret" not in answer
        assert len(answer) < 4096

    def greet(context):
        with (
            socket.create_connection((host, int(port)), timeout=DEADLINE_S) as connection,
            context.wrap_socket(connection) as encrypted,
        ):
            encrypted.sendall(encode(Hello(VERSION, cluster, "b")))
            return take_message(bytearray(encrypted.recv(1 << 16)))

    cluster = cluster_of(site.mounts["b"])["name"]
    of_b = site.nodes.certificates / "b"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.set_alpn_protocols([RECORDS_PROTOCOL])
    context.load_verify_locations(of_b / "ca.pem")
    # TLS itself ends the connection, so there is not even a refusal
    with contextlib.suppress(ssl.SSLError, ConnectionError):
        assert greet(context) is None
    context.load_cert_chain(of_b / "node.pem", of_b / "node.key")
    assert greet(context).node == "a"


@pytest.mark.parametrize("settings", [""], ids=["default lease"])
@pytest.mark.timed
@pytest.mark.long
def test_slow_link_delays_no_save(site: Site) -> None:
    """Node a sends only 1 MB/s. Its heartbeats queue for up to a second, so a short lease could expire."""
    site.net.limit_sending("a", 8)
    data = {"f1": os.urandom(12 * MIB), "f2": os.urandom(MIB)}
    for name, content in data.items():
        (site.path("a") / name).write_bytes(content)
        (site.path("b") / f"b-{name}").write_bytes(content)
    assert state(site.path("a") / "f1") != "replicated"  # the saves did not wait for the link
    # at the same time, like ranks that load a checkpoint: they share the link
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(lambda name: (site.path("c") / name).read_bytes(), data)) == [
            *data.values()
        ]
    site.net.unlimit_sending("a")
    site.nodes.agree(data)


@pytest.mark.timed
@pytest.mark.long
def test_reads_fail_soon_after_all_holders_died(site: Site) -> None:
    """One holder is killed, the machine of the other one is powered off, and the cluster has not noticed it yet."""
    (site.path("a") / "f").write_bytes(os.urandom(3 * MIB))
    wait_replicated(site.path("a") / "f", mount=site.mounts["a"])
    other, reader = sorted("bc", key=lambda name: not is_cached(site.mounts[name], "f"))
    with open(site.path(reader) / "f", "rb") as opened, ThreadPoolExecutor(2) as pool:
        site.net.cut(other)
        for name in ("a", other):
            site.mounts[name].kill_supervisor()
        began_s = time.monotonic()
        reads = [pool.submit(opened.read), pool.submit((site.path(reader) / "f").read_bytes)]
        for read in reads:
            with pytest.raises(OSError, match="Input/output error"):
                read.result()
    # usually after 3 s; without a limit, reads wait for read_timeout_s
    assert time.monotonic() - began_s < DEADLINE_S


@pytest.mark.long
def test_reads_use_another_replica_if_a_node_hangs(site: Site) -> None:
    """The worker is stopped, but the kernel of its machine still accepts connections."""
    data = os.urandom(2 * MIB)
    (site.path("a") / "f").write_bytes(data)
    wait_replicated(site.path("a"), mount=site.mounts["a"])
    # the supervisor replaces the worker after a while
    os.kill(site.mounts["a"].worker_pid, signal.SIGSTOP)
    began_s = time.monotonic()
    for name in "bc":
        assert (site.path(name) / "f").read_bytes() == data
    assert time.monotonic() - began_s < DEADLINE_S
    site.nodes.agree({"f": data})
