"""Reading files from other nodes over real connections, with slow, silent and hostile peers."""

import contextlib
import functools
import itertools
import logging
import os
import socket
import ssl
import stat
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import trio

from fs.cache.arena import Arena
from fs.cache.manager import CacheManager
from fs.cache.open_files import OpenFiles
from fs.cache.options import CacheOptions, CacheOwner
from fs.metadata.database import Index
from fs.metadata.object_table import ObjectTable
from fs.metadata.paths import ObjectKeys
from fs.storage.base import StoreError
from fs.storage.checksums import digest
from fs.types import ROOT_INO, Attr
from mount.cli.cluster import make_authority, make_node
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.old_versions.kept_versions import KeptVersions
from replicator.cluster.schema import NodeId
from replicator.cluster.transport import link as link_module
from replicator.cluster.transport import peer_client as peers_module
from replicator.cluster.transport.link import Credentials, Link
from replicator.cluster.transport.loopback import NONCE_BYTES, PROOF_BYTES, LoopbackSecret
from replicator.cluster.transport.messages import VERSION, Fetch, Hello, ProtocolError, encode
from replicator.cluster.transport.part_upload import PartSender
from replicator.cluster.transport.peer_client import PeerClient, PeerKey
from replicator.cluster.transport.tls import TlsContexts
from replicator.replicas import peer_server as serving_module
from replicator.replicas.broker import Broker
from replicator.replicas.peer_server import PeerServer
from tests.support.nodes.memory_store import MemoryStore
from tests.support.waiting import DEADLINE_S, NEVER_S, wait_until

MIB = 1 << 20
INO, FILE_VERSION = 77, 3


def hello(node: str) -> Hello:
    return Hello(VERSION, "c", node)


SECRET = LoopbackSecret(b"the secret of this user's nodes")


def directory_of(address_of, has_other=lambda key: False):
    return SimpleNamespace(address_of=address_of, life_of=address_of, has_other=has_other)


class Holder:
    """A node "a" that holds one file of *data*."""

    def __init__(self, directory: Path, data: bytes, credentials: Credentials = SECRET) -> None:
        for name in ("arena", "index"):
            (directory / name).mkdir()
        self.arena = Arena(directory / "arena")
        self.index = Index(directory / "index" / "index.sqlite")
        content, objects = OpenFiles(self.arena), ObjectTable(self.index)
        self.fetcher = CacheManager(
            self.index,
            content,
            objects,
            ObjectKeys(self.index),
            MemoryStore(),
            CacheOwner(),
            CacheOptions(),
        ).fetcher
        kept = KeptVersions(self.arena, self.index.node_ids)
        inodes = Inodes(NodeId("a", 1), self.index, content, kept, SimpleNamespace())
        self.store = MemoryStore()
        self.sender = PartSender(self.store, trio.CapacityLimiter(1))
        accept = partial(Link.accept, credentials, hello("a"))
        self.service = PeerServer(inodes, accept, Broker(), self.fetcher, self.sender)
        self.data = data
        self.address = ("127.0.0.1", 0)
        self.arena.create(INO)
        fd = self.arena.open(INO)
        os.write(fd, data)
        os.close(fd)
        mode = stat.S_IFREG | 0o600
        attr = Attr(INO, mode, 1, 0, 0, 0, len(data), 0, 0, 0, 0, FILE_VERSION, 1)
        with self.index.transaction():
            self.index.insert_inode(attr, ROOT_INO, None)

    def peers(
        self,
        node: str = "b",
        credentials: Credentials = SECRET,
        has_other: Callable[[PeerKey], bool] = lambda key: False,
    ) -> PeerClient:
        return PeerClient(
            hello(node), credentials, directory_of(lambda name: self.address, has_other)
        )

    def serve(self, test: Callable[[], None]) -> None:
        """Serves while *test* runs in a thread."""

        async def main() -> None:
            with trio.fail_after(DEADLINE_S):
                (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
                self.address = listener.socket.getsockname()[:2]
                async with trio.open_nursery() as nursery:
                    await nursery.start(self.service.run, listener)
                    await trio.to_thread.run_sync(test)
                    nursery.cancel_scope.cancel()

        trio.run(main)


Make = Callable[..., Holder]


@pytest.fixture
def holder(tmp_path: Path) -> Make:
    return functools.partial(Holder, tmp_path)


def read(peers: PeerClient, offset: int, size: int) -> bytes:
    buffer = bytearray(size)
    peers.read_into(PeerKey("a", INO, FILE_VERSION).text(), offset, memoryview(buffer), None)
    return bytes(buffer)


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> dict[str, TlsContexts]:
    """TLS contexts of nodes a, b and x, and of another cluster's node b."""
    directory = tmp_path_factory.mktemp("certs")
    made = {}
    for cluster, names in (("this", "abx"), ("other", "b")):
        make_authority(directory / cluster, 1)
        for name in names:
            node = make_node(directory / cluster, name, 1)
            made[name if cluster == "this" else "stranger"] = TlsContexts(node).offer_records()
    return made


@pytest.mark.parametrize("encrypted", [False, True])
def test_any_range_of_a_file_can_be_read(
    holder: Make, certificates: dict[str, TlsContexts], encrypted: bool
) -> None:
    a = holder(os.urandom(17 * MIB), certificates["a"] if encrypted else SECRET)

    def test() -> None:
        peers = a.peers(credentials=certificates["b"] if encrypted else SECRET)
        for offset, size in ((0, 1), (5, 4096), (MIB - 1, 3 * MIB + 17), (MIB, 16 * MIB)):
            assert read(peers, offset, size) == a.data[offset : offset + size]
        with pytest.raises(StoreError, match="exceeds the end"):
            read(peers, 17 * MIB - 1, 2)
        assert read(peers, 0, 10) == a.data[:10]
        peers.close()

    a.serve(test)


@pytest.mark.parametrize("size", [serving_module.INLINE_BYTES, serving_module.INLINE_BYTES + 1])
def test_small_file_is_described_sent_and_counted(holder: Make, size: int) -> None:
    a = holder(os.urandom(size))

    def test() -> None:
        peers = a.peers()
        assert peers.describe(PeerKey("a", INO, FILE_VERSION)).whole == digest(a.data)
        assert read(peers, 0, size) == a.data
        wait_until(lambda: a.service.sent_bytes_of(INO) == size, "the count of sent bytes")
        fd = a.arena.open(INO)
        os.ftruncate(fd, size - 1)
        os.close(fd)
        with pytest.raises(StoreError, match=r"closed|reset"):
            read(peers, 0, size)
        peers.close()

    a.serve(test)


@pytest.mark.timed
def test_bandwidth_limit_slows_reads_without_failing_them(
    holder: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Eight concurrent readers wait for longer than the time limit for a silent peer, and all succeed."""
    monkeypatch.setattr(peers_module, "CALL_S", 3.0)
    a = holder(os.urandom(8 * MIB))
    a.service.rate_bytes_s = 2.0 * MIB

    def test() -> None:
        peers = a.peers()
        began_s = time.monotonic()
        with ThreadPoolExecutor(8) as threads:
            pieces = threads.map(lambda number: read(peers, number * MIB, MIB), range(8))
            assert b"".join(pieces) == a.data
        assert time.monotonic() - began_s > 3.4
        peers.close()

    a.serve(test)


def test_slow_node_is_given_up_if_another_has_the_file(
    holder: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    # the client's time passes with each piece that it receives
    clock = SimpleNamespace(monotonic=partial(next, itertools.count(step=0.25)))
    monkeypatch.setattr(peers_module, "time", clock)
    a = holder(bytes(4 * MIB))
    a.service.rate_bytes_s = 1.0 * MIB

    def test() -> None:
        peers = a.peers(has_other=lambda key: key.node == "a")
        buffer = bytearray(b"?" * len(a.data))
        with pytest.raises(StoreError, match="too slow"):
            peers.read_into(PeerKey("a", INO, FILE_VERSION).text(), 0, memoryview(buffer), None)
        assert buffer.endswith(b"?" * MIB)
        assert peers.is_failing("a")
        peers.close()

    a.serve(test)


def test_node_says_whether_it_has_the_whole_file(holder: Make) -> None:
    a = holder(b"data")

    def test() -> None:
        peers = a.peers()
        assert peers.has_file(PeerKey("a", INO, FILE_VERSION), 4)
        assert not peers.has_file(PeerKey("a", INO, FILE_VERSION + 1), 4)
        assert not peers.is_failing("a")
        peers.close()

    a.serve(test)


def test_new_connection_replaces_an_idle_one(holder: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serving_module, "MAX_LINKS", 3)
    a = holder(os.urandom(1000))

    def test() -> None:
        many = [a.peers(f"n{number}") for number in range(10)]
        for _ in range(2):  # in the second round, the server has closed the pooled connections
            for peers in many:
                assert read(peers, 0, 1000) == a.data
        for peers in many:
            peers.close()

    a.serve(test)


def test_one_failed_connection_closes_the_idle_ones(holder: Make) -> None:
    """A firewall forgets them together, and each would take its time limit."""
    a = holder(os.urandom(1000))

    def test() -> None:
        peers, forgotten = a.peers(), [mock.Mock(address=a.address) for _ in range(3)]
        for connection in forgotten:
            connection.call.side_effect = TimeoutError("timed out")
        peers._idle["a"] = list(forgotten)
        with pytest.raises(StoreError, match="timed out"):
            read(peers, 0, 1000)
        assert all(connection.close.called for connection in forgotten)
        peers._failures.clear()
        assert read(peers, 0, 1000) == a.data
        peers.close()

    a.serve(test)


@pytest.mark.parametrize("is_dead", [True, False])
def test_a_send_ends_with_the_death_of_its_receiver(holder: Make, is_dead: bool) -> None:
    """It keeps the file open, and so the memory of a deleted one."""
    a = holder(bytes(16 * MIB))

    def test() -> None:
        with socket.create_connection(a.address, DEADLINE_S) as taker:
            taker.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, MIB // 4)
            SECRET.check_server(taker)
            taker.sendall(encode(hello("b")) + encode(Fetch(INO, FILE_VERSION, 0, 16 * MIB)))
            got = 0
            while got < MIB and (piece := taker.recv(MIB)):
                got += len(piece)
            trio.from_thread.run_sync(a.service.members_changed, {"a"} if is_dead else {"a", "b"})
            while got < 16 * MIB and (piece := taker.recv(MIB)):
                got += len(piece)
            assert (got < 16 * MIB) == is_dead

    a.serve(test)


def test_client_that_receives_nothing_is_disconnected(
    holder: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    gave_up, send_file = threading.Event(), Link.send_file

    async def send_impatiently(*arguments):
        monkeypatch.setattr(link_module, "STALL_S", 0.5)
        try:
            await send_file(*arguments)
        except trio.TooSlowError:
            gave_up.set()
            raise

    monkeypatch.setattr(Link, "send_file", send_impatiently)
    a = holder(bytes(16 * MIB))

    def test() -> None:
        with socket.create_connection(a.address) as taker:
            SECRET.check_server(taker)
            taker.sendall(encode(hello("b")) + encode(Fetch(INO, FILE_VERSION, 0, 16 * MIB)))
            assert gave_up.wait(DEADLINE_S)
            taker.settimeout(DEADLINE_S)
            got = 0
            try:
                while piece := taker.recv(MIB):
                    got += len(piece)
            except ConnectionResetError:
                pass
            assert got < 16 * MIB

    a.serve(test)


def test_client_asks_again_for_slow_checksums(
    holder: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(serving_module, "HASH_ANSWER_S", 0.0)
    monkeypatch.setattr("replicator.cluster.transport.peer_client.HASH_WAIT_S", 0.0)
    a = holder(os.urandom(20 * MIB))

    def test() -> None:
        peers = a.peers()
        refused = 0
        while True:
            try:
                found = peers.describe(PeerKey("a", INO, FILE_VERSION))
                break
            except StoreError as error:
                assert "not known yet" in str(error)
                refused += 1
                time.sleep(0.01)
        assert refused
        assert (found.size, found.block(0)) == (len(a.data), digest(a.data[: found.block_bytes]))
        peers.close()

    a.serve(test)


def test_half_open_connections_do_not_delay_reads(
    holder: Make, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(serving_module, "MAX_LINKS", 8)
    monkeypatch.setattr(serving_module, "MAX_UNAUTHENTICATED", 8)
    monkeypatch.setattr(serving_module, "AUTHENTICATION_S", NEVER_S)
    a = holder(os.urandom(1000))

    def test() -> None:
        strangers = [socket.create_connection(a.address) for _ in range(100)]
        began_s = time.monotonic()
        peers = a.peers()
        assert read(peers, 0, 1000) == a.data
        assert time.monotonic() - began_s < DEADLINE_S
        for stranger in strangers[:90]:  # the oldest were replaced
            stranger.settimeout(DEADLINE_S)
            assert stranger.recv(1) == b""
        for stranger in strangers:
            stranger.close()
        peers.close()

    with caplog.at_level(logging.WARNING, "ckptfs.peers"):
        a.serve(test)
    assert len(caplog.records) == 1


@pytest.mark.timed
def test_silent_client_is_disconnected(holder: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serving_module, "AUTHENTICATION_S", 0.3)
    a = holder(b"")

    def test() -> None:
        with socket.create_connection(a.address, timeout=DEADLINE_S) as stranger:
            assert stranger.recv(1) == b""

    a.serve(test)


def test_nodes_without_tls_need_the_loopback_secret(holder: Make) -> None:
    a = holder(b"private")
    other = LoopbackSecret(b"the secret of another user")

    def test() -> None:
        with pytest.raises(StoreError, match="does not know the loopback secret"):
            read(a.peers(credentials=other), 0, 7)
        with socket.create_connection(a.address, timeout=DEADLINE_S) as thief:
            with pytest.raises(ProtocolError, match="does not know the loopback secret"):
                other.check_server(thief)
            thief.sendall(bytes(PROOF_BYTES))
            thief.sendall(encode(hello("b")) + encode(Fetch(INO, FILE_VERSION, 0, 7)))
            with contextlib.suppress(ConnectionResetError):
                assert thief.recv(1000) == b""

    a.serve(test)


def test_man_in_the_middle_cannot_reuse_proofs(holder: Make) -> None:
    """Otherwise it could send requests in the client's name."""
    a = holder(b"private")

    def test() -> None:
        with socket.create_server(("127.0.0.1", 0)) as between:

            def relay() -> None:
                client, _ = between.accept()
                with client, socket.create_connection(a.address) as server:
                    server.sendall(client.recv(NONCE_BYTES))
                    client.sendall(server.recv(NONCE_BYTES + PROOF_BYTES))

            thread = threading.Thread(target=relay)
            thread.start()
            peers = PeerClient(hello("b"), SECRET, directory_of(lambda name: between.getsockname()))
            with pytest.raises(StoreError, match="does not know the loopback secret"):
                read(peers, 0, 7)
            thread.join()

    a.serve(test)


@pytest.mark.parametrize(("of_a", "of_b", "impostor"), [("x", "b", "a"), ("a", "x", "b")])
def test_certificate_of_another_node_is_refused(
    holder: Make, certificates: dict[str, TlsContexts], of_a: str, of_b: str, impostor: str
) -> None:
    a = holder(b"private", certificates[of_a])

    def test() -> None:
        with pytest.raises(StoreError, match=f"certificate is not for node {impostor}"):
            read(a.peers(credentials=certificates[of_b]), 0, 7)

    a.serve(test)


def test_certificate_of_another_cluster_is_refused(
    holder: Make, certificates: dict[str, TlsContexts]
) -> None:
    a = holder(b"private", certificates["a"])

    def test() -> None:
        with pytest.raises(StoreError, match="its certificate is not accepted"):
            read(a.peers(credentials=certificates["stranger"]), 0, 7)
        # a client that accepts every certificate
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with (
            socket.create_connection(a.address, timeout=DEADLINE_S) as thief,
            contextlib.suppress(ssl.SSLError, ConnectionError),
            context.wrap_socket(thief) as encrypted,
        ):
            encrypted.sendall(encode(hello("b")) + encode(Fetch(INO, FILE_VERSION, 0, 7)))
            assert encrypted.recv(1000) == b""

    a.serve(test)


@contextmanager
def silent_server() -> Iterator[tuple[tuple[str, int], list[socket.socket]]]:
    """Accepts connections and never answers. Yields the address and the accepted connections."""
    callers: list[socket.socket] = []
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def accept() -> None:
            while True:
                try:
                    callers.append(listener.accept()[0])
                except OSError:
                    return

        thread = threading.Thread(target=accept, daemon=True)
        thread.start()
        yield listener.getsockname(), callers
        listener.shutdown(socket.SHUT_RDWR)
        thread.join(DEADLINE_S)
    for caller in callers:
        caller.close()


def test_silent_node_delays_one_reader_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers_module, "CONNECT_S", 0.3)
    monkeypatch.setattr(peers_module, "PAUSE_S", 0.0)
    with silent_server() as (address, callers):
        peers = PeerClient(hello("b"), SECRET, directory_of(lambda name: address))
        with pytest.raises(StoreError, match="timed out"):
            read(peers, 0, 10)
        monkeypatch.setattr(peers_module, "CONNECT_S", 30.0)
        with ThreadPoolExecutor(1) as threads:
            waiting = threads.submit(read, peers, 0, 10)
            wait_until(lambda: len(callers) == 2, "the second connection")
            for _ in range(7):
                with pytest.raises(StoreError, match="timed out"):
                    read(peers, 0, 10)
                assert not waiting.done()
            assert len(callers) == 2
            callers[1].close()
            assert isinstance(waiting.exception(), StoreError)


def test_silent_node_is_late_before_its_call_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers_module, "CONNECT_S", 60.0)
    with silent_server() as (address, callers), ThreadPoolExecutor(1) as threads:
        peers = PeerClient(hello("b"), SECRET, directory_of(lambda name: address))
        waiting = threads.submit(read, peers, 0, 10)
        wait_until(lambda: callers and peers.is_late("a"), "node a is late")
        assert not waiting.done() and not peers.is_failing("a")
        callers[0].close()


def test_bandwidth_limit_counts_only_the_bytes_sent(holder: Make) -> None:
    """If each read counted as a whole piece, the second one would time out."""
    a = holder(b"small")
    a.service.rate_bytes_s = 100.0

    def test() -> None:
        peers = a.peers()
        assert [read(peers, 0, 5) for _ in range(2)] == [a.data] * 2
        peers.close()

    a.serve(test)


def test_node_neither_calls_nor_blames_itself() -> None:
    with silent_server() as (address, callers):
        peers = PeerClient(hello("a"), SECRET, directory_of(lambda name: address))
        with pytest.raises(StoreError, match="is this node"):
            read(peers, 0, 10)
        assert not callers and not peers.failures()
