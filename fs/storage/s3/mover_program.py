"""The program of movers that send parts to an S3 service and read ranges from it, and its orders."""

import contextlib
import socket
from functools import partial

import msgspec

from fs.storage.base import StoreError
from fs.storage.body import FileBody
from fs.storage.movers.buffers import map_view
from fs.storage.movers.channel import MESSAGE_BYTES, MoverMessage, execute_orders, send_message
from fs.storage.range_sink import RangeSink
from fs.storage.s3.options import S3Options
from fs.storage.s3.store import S3Store


class StoreSetup(msgspec.Struct, frozen=True):
    """The object store of a mover."""

    bucket: str
    prefix: str
    options: S3Options


class ReadRange(MoverMessage, frozen=True):
    """Reads a range of an object into the buffer of the descriptor, from *buffer_offset* on.

    Before it fills those *window_bytes* again, the mover sends WindowTurn, and waits for one from the worker.
    """

    key: str
    offset: int
    size_bytes: int
    etag: str | None
    buffer_offset: int
    window_bytes: int


class WindowTurn(MoverMessage, frozen=True):
    """Hands the window of a ReadRange to the other side."""


class PutPart(MoverMessage, frozen=True):
    """Uploads a range of the file of the descriptor."""

    key: str
    upload_id: str
    number: int
    offset: int
    size_bytes: int
    expected: bytes = b""


class StoreResult(MoverMessage, frozen=True):
    """An order has succeeded. For a part: its ETag, and the checksum of the bytes that were sent."""

    etag: str = ""
    digest: bytes | None = None


class StoreFailure(MoverMessage, frozen=True):
    """An order has raised a StoreError. *kinds*: the names of its class and of the base classes."""

    kinds: list[str]
    reason: str


_ORDERS = msgspec.msgpack.Decoder(ReadRange | PutPart)


class StoreProgram:
    """Implements fs.storage.movers.channel.MoverProgram."""

    def __init__(self, store: S3Store) -> None:
        self._store = store

    def serve(self, channel: socket.socket) -> None:
        execute_orders(channel, _ORDERS, partial(self._execute, channel))

    def _execute(self, channel: socket.socket, order: ReadRange | PutPart, fd: int) -> MoverMessage:
        try:
            if isinstance(order, ReadRange):
                window = map_view(fd, order.buffer_offset, order.window_bytes)
                sink = RangeSink(order.size_bytes, window, partial(_hand_over, channel, order))
                self._store.stream(order.key, order.offset, sink, order.etag)
                return StoreResult()
            body = FileBody(fd, order.offset, order.size_bytes, order.expected)
            etag = self._store.put_part(order.key, order.upload_id, order.number, body)
            return StoreResult(etag, body.digest())
        except StoreError as error:
            return StoreFailure([kind.__name__ for kind in type(error).__mro__], str(error)[:4000])


def _hand_over(channel: socket.socket, order: ReadRange, position: int, data: memoryview) -> None:
    """Waits until the worker has taken a filled window. The result of the order announces the last one."""
    if position + len(data) == order.size_bytes:
        return
    with contextlib.suppress(OSError):
        send_message(channel, WindowTurn())
        if channel.recv(MESSAGE_BYTES):
            return
    raise StoreError("the worker no longer needs the range")


def start_program(setup: bytes) -> StoreProgram:
    wanted = msgspec.msgpack.decode(setup, type=StoreSetup)
    return StoreProgram(S3Store(wanted.bucket, wanted.prefix, wanted.options))
