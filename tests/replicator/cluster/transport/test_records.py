"""Records between nodes arrive unchanged and in order, or are refused."""

import contextlib
import os
import random
import socket
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import trio

from fs.storage.base import ObjectMissing, StoreError
from mount.cli.cluster import make_authority, make_node
from replicator.cluster.transport import peer_client, records
from replicator.cluster.transport.messages import Fetch, ProtocolError, Refused, encode
from replicator.cluster.transport.peer_client import PeerClient, PeerConnection
from replicator.cluster.transport.record_streams import RecordSocket
from replicator.cluster.transport.records import (
    HEADER,
    KEY_BYTES,
    KEYS_BYTES,
    RECORD_BYTES,
    RecordCipher,
)
from replicator.cluster.transport.tls import TlsContexts
from tests.replicator.cluster.transport.test_peers import (
    FILE_VERSION,
    INO,
    MIB,
    Holder,
    directory_of,
    hello,
    read,
)
from tests.support.waiting import DEADLINE_S, wait_until

KEYS = random.Random(0).randbytes(KEYS_BYTES)
TEXTS = [b"first", b"other", b"third"]
DATA = random.Random(1).randbytes(16 * MIB)


def encrypted(texts, key=KEYS[KEY_BYTES:]):
    cipher = RecordCipher(key)
    return [bytes(cipher.encrypt(text)) for text in texts]


@contextlib.contextmanager
def connected():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        yield RecordSocket(ours, KEYS), theirs


def receive(wire, view_bytes=100):
    """Returns the bytes that a client accepts, and the kind of the error after them."""
    accepted, view = b"", memoryview(bytearray(view_bytes))
    with connected() as (client, server):
        server.sendall(b"".join(wire))
        server.close()
        try:
            while True:
                accepted += view[: client.receive_into(view, DEADLINE_S)]
        except (ProtocolError, ConnectionError) as error:
            return accepted, type(error)


def test_records_of_any_sizes_arrive_across_new_keys(monkeypatch):
    monkeypatch.setattr(records, "RECORDS_PER_KEY", 3)
    for rng in map(random.Random, range(50)):
        texts = [rng.randbytes(rng.randint(1, 300)) for _ in range(10)]
        assert receive(encrypted(texts), rng.randint(1, 400)) == (b"".join(texts), ConnectionError)
    assert len(set(encrypted([b"the same"] * 10))) == 10


def test_a_body_arrives_whatever_the_sizes_of_its_records():
    for rng in map(random.Random, range(200)):
        texts = [rng.randbytes(rng.choice([1, 5, 100, 100, 250])) for _ in range(10)]
        body, done, step = memoryview(bytearray(sum(map(len, texts)))), 0, rng.choice([7, 100, 999])
        with connected() as (client, server):
            server.sendall(b"".join(encrypted([*texts, b"the next answer"])))
            while done < len(body):
                done += client.receive_into(body[done:][:step], DEADLINE_S, is_due=True)
            assert body == b"".join(texts)
            assert not client._filled, "another thread may read the next answer"


def test_every_changed_bit_is_refused():
    first, second, third = encrypted(TEXTS)
    for bit in range(8 * len(second)):
        changed = (int.from_bytes(second) ^ 1 << bit).to_bytes(len(second))
        assert receive([first, changed, third])[0] == TEXTS[0]


@pytest.mark.parametrize(
    "order", [(0, 2, 1), (0, 0, 1), (0, 2)], ids=["reordered", "repeated", "missing"]
)
def test_record_out_of_order_is_refused(order):
    assert receive(encrypted(TEXTS)[number] for number in order) == (TEXTS[0], ProtocolError)


def test_reflected_cut_and_oversized_records_are_refused():
    with connected() as (client, server):
        client.send(b"request")
        assert receive([server.recv(100)]) == (b"", ProtocolError)
    assert receive([encrypted(TEXTS)[0][:-1]]) == (b"", ConnectionError)
    assert receive([HEADER.pack(RECORD_BYTES + 1)]) == (b"", ProtocolError)


def test_part_of_a_record_is_progress_and_silence_is_not():
    record, view = encrypted(TEXTS)[0], memoryview(bytearray(100))
    with connected() as (client, server):
        server.sendall(record[:10])
        assert client.receive_into(view, DEADLINE_S) == 0
        with pytest.raises(TimeoutError):
            client.receive_into(view, 0.01)
        server.sendall(record[10:])
        assert view[: client.receive_into(view, DEADLINE_S)] == TEXTS[0]


@pytest.fixture
def tls(tmp_path):
    make_authority(tmp_path / "certs", 1)
    return {name: TlsContexts(make_node(tmp_path / "certs", name, 1)) for name in "ab"}


@pytest.fixture
def a(tmp_path, tls):
    tls["b"].offer_records()
    return Holder(tmp_path, DATA, tls["a"].offer_records())


def connect(a, tls):
    return contextlib.closing(PeerConnection(a.address, hello("b"), "a", tls["b"]))


@pytest.mark.parametrize("offering", "ab")
def test_a_node_without_records_is_refused(tmp_path, tls, offering, caplog):
    tls[offering].offer_records()
    a = Holder(tmp_path, DATA, tls["a"])

    def test():
        with pytest.raises(ProtocolError, match="upgrade it"):
            connect(a, tls)
        with tls["b"].client.wrap_socket(socket.create_connection(a.address)):
            wait_until(lambda: "refused a connection" in caplog.text, "the refusal")

    a.serve(test)


def test_server_refuses_a_repeated_request(a, tls):
    def everything_from(connection):
        connection._socket.settimeout(DEADLINE_S)
        return b"".join(iter(partial(connection._socket.recv, MIB), b""))

    def test():
        with connect(a, tls) as one, connect(a, tls) as other:
            request = bytes(
                one._records._requests.encrypt(encode(Fetch(INO, FILE_VERSION, 0, 999)))
            )
            other._socket.sendall(request)
            assert not everything_from(other)
            one._socket.sendall(2 * request)
            wire = everything_from(one)
        assert 999 < len(wire) < 2 * 999 and DATA[:16] not in wire

    a.serve(test)


def test_stalled_client_keeps_no_thread_and_can_continue(a, tls, monkeypatch):
    monkeypatch.setattr(peer_client, "CALL_S", DEADLINE_S)
    a.service._accept = partial(a.service._accept, senders=trio.CapacityLimiter(1))

    def test():
        received = []

        def stall_once(position, data):
            if not position:
                with contextlib.closing(a.peers(credentials=tls["b"])) as others:
                    assert read(others, 0, MIB) == DATA[:MIB]
            received.append(bytes(data))

        sink = peer_client.RangeSink(len(DATA), memoryview(bytearray(300_000)), stall_once)
        with connect(a, tls) as connection:
            connection.call(Fetch(INO, FILE_VERSION, 0, len(DATA)), DEADLINE_S, sink)
        assert b"".join(received) == DATA

    a.serve(test)


def test_truncated_file_ends_the_transfer(a, tls):
    with a.arena.opened(INO) as fd:
        os.ftruncate(fd, MIB + 1)

    def test():
        with pytest.raises(StoreError, match=r"closed|reset"):
            read(a.peers(credentials=tls["b"]), 0, 2 * MIB)

    a.serve(test)


@pytest.mark.parametrize("left_bytes", [0, MIB + 1])
def test_truncation_during_a_transfer_blames_no_node(a, tls, left_bytes):
    send_file = a.service._send_file

    def refuse(ino, version):
        raise Refused("this version is not on this node")

    async def truncate_and_send(*arguments):
        with a.arena.opened(INO) as fd:
            os.ftruncate(fd, left_bytes)
        a.service._find = refuse
        await send_file(*arguments)

    a.service._send_file = truncate_and_send

    def test():
        with contextlib.closing(a.peers(credentials=tls["b"])) as peers:
            with pytest.raises(ObjectMissing):
                read(peers, 0, 2 * MIB)
            assert not peers.failures() and not peers.is_failing("a")

    a.serve(test)


def test_transfer_ends_when_its_node_dies(a, tls):
    a.service.rate_bytes_s = 64 << 10

    def test():
        addresses = {"a": a.address}
        peers = PeerClient(hello("b"), tls["b"], directory_of(addresses.get))
        with ThreadPoolExecutor(1) as threads:
            reading = threads.submit(read, peers, 0, len(DATA))
            wait_until(lambda: peers.received_bytes, "bytes")
            addresses.clear()
            peers.members_changed()
            assert isinstance(reading.exception(DEADLINE_S), StoreError)

    a.serve(test)
