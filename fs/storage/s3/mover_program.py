"""The program of movers that send parts to an S3 service and read ranges from it, and its orders."""

import socket

import msgspec

from fs.storage.base import StoreError
from fs.storage.body import FileBody
from fs.storage.movers.buffers import map_windows
from fs.storage.movers.channel import MoverMessage, execute_orders
from fs.storage.s3.options import S3Options
from fs.storage.s3.store import S3Store


class StoreSetup(msgspec.Struct, frozen=True):
    """The object store of a mover."""

    bucket: str
    prefix: str
    options: S3Options


class ReadRange(MoverMessage, frozen=True):
    """Reads a range of an object into the buffer of the descriptor, from *buffer_offset* on."""

    key: str
    offset: int
    size_bytes: int
    etag: str | None
    buffer_offset: int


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
        execute_orders(channel, _ORDERS, self._execute)

    def _execute(self, order: ReadRange | PutPart, fd: int) -> MoverMessage:
        try:
            if isinstance(order, ReadRange):
                windows = map_windows(fd, order.buffer_offset, order.size_bytes)
                self._store.read_range(
                    order.key, order.offset, order.size_bytes, order.etag, windows
                )
                return StoreResult()
            body = FileBody(fd, order.offset, order.size_bytes, order.expected)
            etag = self._store.put_part(order.key, order.upload_id, order.number, body)
            return StoreResult(etag, body.digest())
        except StoreError as error:
            return StoreFailure([kind.__name__ for kind in type(error).__mro__], str(error)[:4000])


def start_program(setup: bytes) -> StoreProgram:
    wanted = msgspec.msgpack.decode(setup, type=StoreSetup)
    return StoreProgram(S3Store(wanted.bucket, wanted.prefix, wanted.options))
