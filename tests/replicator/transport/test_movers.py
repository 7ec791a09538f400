"""Connections between nodes that run in movers."""

from __future__ import annotations

import contextlib
import random
import shutil
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from fs.storage.base import StoreError
from fs.storage.movers import pool as pool_module
from fs.storage.movers.buffers import new_buffer
from fs.storage.movers.pool import MoverPool
from mount.cli.cluster import make_authority, make_node
from replicator.transport import peer_client
from replicator.transport.messages import ProtocolError
from replicator.transport.mover_streams import tls_movers
from replicator.transport.peer_client import PeerClient, PeerConnection, PeerKey
from replicator.transport.tls import TlsContexts
from tests.fs.storage.movers.lib import pool_of, read_bytes_of, start_mover
from tests.replicator.transport.test_peers import (
    FILE_VERSION,
    INO,
    MIB,
    Holder,
    certificates,  # noqa: F401
    directory_of,
    hello,
)
from tests.support.harness import kill_pid
from tests.support.waiting import wait_until

DATA = random.Random(1).randbytes(6 * MIB)


class Pair:
    """Node a holds DATA, and node b reads it. Their movers start only on request."""

    def __init__(
        self, stack: contextlib.ExitStack, directory: Path, of_a: TlsContexts, of_b: TlsContexts
    ) -> None:
        self.sending, self.receiving = (
            stack.enter_context(pool_of(tls_movers(contexts)._replace(start_bytes=1 << 39)))
            for contexts in (of_a, of_b)
        )
        self.a = Holder(directory, DATA, of_a, self.sending)
        self.is_alive = True
        addresses = directory_of(lambda name: self.a.address if self.is_alive else None)
        self.b = PeerClient(hello("b"), of_b, addresses, None, self.receiving)
        stack.callback(self.b.close)

    def read(self, offset: int = 0, size: int = len(DATA)) -> bytes:
        view = memoryview(new_buffer(size + 3))[3:]
        self.b.read_into(PeerKey("a", INO, FILE_VERSION).text(), offset, view, None)
        return bytes(view)


@pytest.fixture
def stack(monkeypatch: pytest.MonkeyPatch) -> Iterator[contextlib.ExitStack]:
    monkeypatch.setattr(pool_module, "IDLE_S", 600.0)
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def tls(request: pytest.FixtureRequest) -> dict[str, TlsContexts]:
    return request.getfixturevalue("certificates")


@pytest.fixture
def pair(stack: contextlib.ExitStack, tmp_path: Path, tls: dict[str, TlsContexts]) -> Pair:
    return Pair(stack, tmp_path, tls["a"], tls["b"])


def channels_of(pool: MoverPool) -> int:
    return sum(len(mover.channels) for mover in pool._movers)


def test_transfers_move_to_movers_as_these_get_ready(pair: Pair) -> None:
    def test() -> None:
        assert pair.read() == DATA
        sender = start_mover(pair.sending)
        assert pair.read() == DATA  # the server closes this connection afterwards
        before = read_bytes_of(sender)
        assert pair.read(5, 5 * MIB + 1) == DATA[5 : 5 * MIB + 6]
        assert read_bytes_of(sender) - before > 5 * MIB
        start_mover(pair.receiving)
        assert pair.read() == DATA
        with pytest.raises(StoreError, match="exceeds the end"):
            pair.read(1)
        assert pair.read(7, 100) == DATA[7:107]
        assert channels_of(pair.receiving) == 1
        total = 3 * len(DATA) + 5 * MIB + 101
        assert pair.b.received_bytes == total and not pair.b.is_failing("a")
        wait_until(lambda: pair.a.service.sent_bytes == total, "the server has counted")
        pair.b.close()
        wait_until(lambda: not channels_of(pair.sending), "the end of the connections")

    pair.a.serve(test)


def test_both_movers_start_before_a_large_file_is_read(pair: Pair) -> None:
    key = PeerKey("a", INO, FILE_VERSION)
    pools = pair.sending, pair.receiving
    for pool in pools:
        pool._kind = pool._kind._replace(start_bytes=len(DATA))

    def test() -> None:
        assert pair.b.describe(key).size == len(DATA)
        assert not any(pool._movers for pool in pools)
        assert pair.b.describe(key, len(DATA)).size == len(DATA)
        wait_until(lambda: all(pool.pids() for pool in pools), "both movers")

    pair.a.serve(test)


@pytest.mark.parametrize("side", ["sending", "receiving"])
def test_killed_mover_costs_a_retry(pair: Pair, side: str) -> None:
    """The bandwidth limit holds the transfer in its middle, where its bytes are counted already."""
    pair.a.service.rate_bytes_s = 128 << 10

    def test() -> None:
        pids = {name: start_mover(getattr(pair, name)) for name in ("sending", "receiving")}
        with ThreadPoolExecutor(1) as threads:
            reading = threads.submit(pair.read)
            wait_until(lambda: pair.b.received_bytes and pair.a.service.sent_bytes, "bytes")
            assert not reading.done()
            kill_pid(pids[side], signal.SIGKILL)
            pair.a.service.rate_bytes_s = 0
            assert reading.result() == DATA
        assert not pair.b.is_failing("a")

    pair.a.serve(test)


def test_call_in_a_mover_ends_when_its_node_dies(pair: Pair) -> None:
    pair.a.service.rate_bytes_s = 64 << 10

    def test() -> None:
        start_mover(pair.receiving)
        with ThreadPoolExecutor(1) as threads:
            reading = threads.submit(pair.read)
            wait_until(lambda: pair.b.received_bytes, "bytes")
            pair.is_alive = False
            pair.b.members_changed()
            assert "aborted" in str(reading.exception())

    pair.a.serve(test)


@pytest.mark.timed
def test_call_in_a_mover_has_a_time_limit(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    def test() -> None:
        sender = start_mover(pair.sending)
        start_mover(pair.receiving)
        pair.read()
        monkeypatch.setattr(peer_client, "CALL_S", 0.3)
        monkeypatch.setattr(pool_module, "HANG_S", 600.0)
        kill_pid(sender, signal.SIGSTOP)
        with pytest.raises(StoreError, match="timed out"):
            pair.read()
        assert not channels_of(pair.receiving)

    pair.a.serve(test)


@pytest.mark.parametrize(
    ("of_a", "of_b", "reason"),
    [
        ("x", "b", "its certificate is not for node a"),
        ("a", "x", "your certificate is not for node b"),
        ("a", "stranger", "CERTIFICATE_VERIFY_FAILED"),
    ],
)
def test_movers_refuse_wrong_certificates(
    stack: contextlib.ExitStack,
    tmp_path: Path,
    tls: dict[str, TlsContexts],
    of_a: str,
    of_b: str,
    reason: str,
) -> None:
    pair = Pair(stack, tmp_path, tls[of_a], tls[of_b])

    def test() -> None:
        start_mover(pair.sending)
        start_mover(pair.receiving)
        channel = pair.receiving.open_channel()
        with pytest.raises((OSError, ProtocolError), match=reason):
            PeerConnection(pair.a.address, hello("b"), "a", tls[of_b], channel=channel)
        wait_until(lambda: not channels_of(pair.sending), "the end of the connection")
        assert not channels_of(pair.receiving)

    pair.a.serve(test)


def test_sending_mover_refuses_a_client_of_another_authority(
    pair: Pair, tls: dict[str, TlsContexts], tmp_path: Path
) -> None:
    """The client trusts the server, so only the server can refuse."""
    directory = tmp_path / "stranger"
    directory.mkdir()
    contents = tls["a"].files[0], *tls["stranger"].files[1:]
    for name, content in zip(("ca.pem", "node.pem", "node.key"), contents, strict=True):
        (directory / name).write_bytes(content)

    def test() -> None:
        start_mover(pair.sending)
        with pytest.raises((OSError, ProtocolError), match=r"UNKNOWN_CA|DECRYPT_ERROR|refused|EOF"):
            PeerConnection(pair.a.address, hello("b"), "a", TlsContexts(directory), is_bulk=True)

    pair.a.serve(test)


def test_movers_use_the_certificates_that_the_worker_loaded(
    stack: contextlib.ExitStack, tmp_path: Path
) -> None:
    make_authority(tmp_path / "certs", 1)
    contexts = [TlsContexts(make_node(tmp_path / "certs", name, 1)) for name in "ab"]
    shutil.rmtree(tmp_path / "certs")
    pair = Pair(stack, tmp_path, *contexts)

    def test() -> None:
        start_mover(pair.sending)
        start_mover(pair.receiving)
        assert pair.read() == DATA
        assert channels_of(pair.sending) == channels_of(pair.receiving) == 1

    pair.a.serve(test)
