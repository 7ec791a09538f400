"""Messages between nodes: split at any byte, damaged data, hostile peers."""

import contextlib

import msgspec
import pytest
import xxhash
from hypothesis import given
from hypothesis import strategies as st

from replicator.cluster.transport.messages import (
    FRAME,
    MAGIC,
    MAX_CHUNK_BYTES,
    MAX_MESSAGE_BYTES,
    RECEIVE_BYTES,
    VERSION,
    AnyMessage,
    AwaitBlock,
    Chunk,
    Describe,
    Description,
    Done,
    Fetch,
    FetchSmall,
    Hello,
    ProtocolError,
    ReadBlocksFrom,
    Refusal,
    ReportDamage,
    WhoHasBlocks,
    encode,
    take_message,
)

DIGEST = bytes(16)


def hello(node: str = "a", **changed: object) -> Hello:
    return msgspec.structs.replace(Hello(VERSION, "c", node), **changed)


def receive(data: bytes, step: int = RECEIVE_BYTES) -> list[AnyMessage]:
    """Receives *data* in pieces of *step* bytes, and returns the messages."""
    messages, received = [], bytearray()
    for at in range(0, len(data), step):
        received += data[at : at + step]
        while (message := take_message(received)) is not None:
            messages.append(message)
        assert len(received) < RECEIVE_BYTES
    return messages


MESSAGES: list[AnyMessage] = [
    hello(),
    Done(),
    Describe(ino=1, version=0),
    Description(size_bytes=0, block_bytes=8 << 20, blocks=b""),
    Description(size_bytes=(8 << 20) + 1, block_bytes=8 << 20, blocks=2 * DIGEST),
    Refusal(reason="no room", retry=True),
    Chunk(size_bytes=30_000),
    Fetch(ino=9, version=3, offset=1 << 40, size_bytes=1 << 20),
    ReportDamage(ino=9, version=3),
    WhoHasBlocks(ino=9, version=3, offset=8 << 20, count=2),
    ReadBlocksFrom(node="b", count=2),
    ReadBlocksFrom(node=None, count=1),
    AwaitBlock(ino=9, version=3, offset=8 << 20),
    FetchSmall([(9, 3), (1, 0)]),
]


@pytest.mark.parametrize("step", [1, 2, 7, 4096, RECEIVE_BYTES])
def test_messages_can_be_split_at_any_byte(step: int) -> None:
    assert receive(b"".join(map(encode, MESSAGES)), step) == MESSAGES


def test_bytes_after_a_message_are_kept() -> None:
    received = bytearray(encode(Chunk(10)) + bytes(10))
    assert take_message(received) == Chunk(10)
    assert received == bytes(10)


@pytest.mark.parametrize(
    ("first", "reason"),
    [
        (
            hello("b", version=VERSION + 1),
            f"uses protocol version {VERSION + 1}, this node {VERSION}: run the same version",
        ),
        (hello("b", cluster="other"), "belongs to cluster other, not c"),
        (hello("a"), "peer has the name of this node: a"),
        (Refusal("your certificate is not for node b", False), "your certificate is not for"),
        (Done(), "Done before Hello"),
    ],
)
def test_foreign_peer_is_refused(first: AnyMessage, reason: str) -> None:
    with pytest.raises(ProtocolError, match=reason):
        hello("a").check(first)


def framed(message: bytes) -> bytes:
    return FRAME.pack(MAGIC, len(message), xxhash.xxh3_64_intdigest(message)) + message


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"GET / HTTP/1.1\r\n", "not a ckptfs node: it sent b'GET '"),
        (b"\x16\x03\x01", "not a ckptfs node"),
        (
            FRAME.pack(MAGIC, MAX_MESSAGE_BYTES + 1, 0),
            "message of 8193 bytes exceeds the limit of 8192",
        ),
        (FRAME.pack(MAGIC, (1 << 32) - 1, 0), "message of 4294967295 bytes"),
        (FRAME.pack(MAGIC, 3, 1) + b"abc", "damaged in transit"),
        (framed(b""), "invalid message"),
        (framed(b"\x91\x63"), "invalid message"),
        (framed(b"\x91" * 5000), "invalid message"),
        (framed(b"\xdd\xff\xff\xff\xff"), "invalid message"),
    ],
)
def test_invalid_data_is_refused(data: bytes, reason: str) -> None:
    with pytest.raises(ProtocolError, match=reason):
        take_message(bytearray(data))


@pytest.mark.parametrize(
    "fields",
    [
        [1, 1, "", "n"],
        [1, 1, "c", "n" * 256],
        [2, "x" * 1025, True],
        [4, 0, 1],
        [4, 1, -1],
        [5, 1, 8 << 20, DIGEST[1:]],
        [5, 1, 8 << 20, 2 * DIGEST],
        [5, 1, 1, DIGEST],
        [5, 65 << 23, 8 << 20, 65 * DIGEST],
        [6, 1, 1, -1, 1],
        [6, 1, 1, (5 << 40) + 1, 1],
        [6, 1, 1, 0, 0],
        [7, MAX_CHUNK_BYTES + 1],
        [7, 0],
        [7, 1, 0],
        [8, 1, 1, DIGEST, "", "u", 1, 16 << 20],
        [8, 1, 1, DIGEST, "k" * 1025, "u", 1, 16 << 20],
        [8, 1, 1, DIGEST, "k", "u", 0, 16 << 20],
        [8, 1, 1, DIGEST, "k", "u", 1, (16 << 20) + 1],
        [8, 1, 1, DIGEST, "k", "u", 1, 0],
        [9, "e" * 1025],
        [16],
    ],
)
def test_fields_outside_their_limits_are_refused(fields: list[object]) -> None:
    with pytest.raises(ProtocolError, match="invalid message"):
        take_message(bytearray(framed(msgspec.msgpack.encode(fields))))


@given(st.binary(max_size=300), st.booleans())
def test_random_bytes_raise_only_protocol_errors(data: bytes, inside: bool) -> None:
    """A hostile peer can neither cause another exception nor make the node buffer more than one frame."""
    with contextlib.suppress(ProtocolError):
        receive(framed(data) if inside else data, step=7)


@given(st.integers(0, 200), st.integers(0, 255))
def test_changed_byte_is_detected(at: int, value: int) -> None:
    sent = [hello("b"), Done(), Describe(ino=1, version=1)]
    stream = bytearray(b"".join(map(encode, sent)))
    at %= len(stream)
    changed = stream[at] != value
    stream[at] = value
    try:
        got = receive(bytes(stream))
    except ProtocolError:
        assert changed
        return
    # if the changed byte increased a length, the receiver waits for more data and returns no wrong message
    assert got == sent[: len(got)]
    assert changed == (len(got) < len(sent))
