"""The worker's ends of connections in a mover: a blocking one for clients, and one for the tasks of the server."""

from __future__ import annotations

import socket
from typing import Any

import msgspec
import trio

from fs.storage.movers.buffers import place_of
from fs.storage.movers.channel import MESSAGE_BYTES, MoverCrash
from fs.storage.movers.pool import MoverChannel, MoverKind
from replicator.transport.mover_program import (
    BytesMoved,
    BytesReceived,
    FillBuffer,
    Handshake,
    PeerNamed,
    ReceiveBytes,
    SendBytes,
    SendRange,
    TlsFailure,
)
from replicator.transport.tls import TlsContexts

START_BYTES = 32 << 20  # the start of a mover costs as much CPU time as receiving that
_SEND_BYTES = MESSAGE_BYTES // 2
_RESULTS = msgspec.msgpack.Decoder(PeerNamed | BytesReceived | BytesMoved | TlsFailure | MoverCrash)


def tls_movers(contexts: TlsContexts) -> MoverKind:
    """Describes the movers of a node."""
    return MoverKind(Handshake.__module__, msgspec.msgpack.encode(contexts.files), START_BYTES)


def _require_success(result: Any) -> Any:
    if isinstance(result, TlsFailure):
        raise (ConnectionResetError if result.is_closed else OSError)(result.reason)
    return result


class MovedSocket:
    """A client's connection, with the methods of a blocking socket that PeerConnection uses. Raises OSError."""

    def __init__(self, channel: MoverChannel) -> None:
        self._channel = channel

    def shake_hands(self, connection: socket.socket) -> set[str]:
        """Passes a connection to the mover. Returns the names in the server's certificate."""
        self._channel.send(Handshake(is_server=False), connection.fileno())
        names: set[str] = self._result().names
        return names

    def settimeout(self, timeout_s: float) -> None:
        self._channel.set_timeout(timeout_s)

    def sendall(self, message: bytes) -> None:
        self._channel.send(SendBytes(message))

    def recv_into(self, view: memoryview) -> int:
        with self._channel.working():
            if place := place_of(view):
                self._channel.send(FillBuffer(place.offset, len(view)), place.fd)
                count: int = self._result().size_bytes
                return count
            self._channel.send(ReceiveBytes(min(len(view), _SEND_BYTES)))
            data = self._result().data
        view[: len(data)] = data
        return len(data)

    def _result(self) -> Any:
        return _require_success(self._channel.receive(_RESULTS))

    def close(self) -> None:
        self._channel.close()


class MovedStream:
    """A server's connection, with the methods of a trio stream that Link uses. Raises OSError."""

    def __init__(self, channel: MoverChannel) -> None:
        self._channel = channel
        channel.set_timeout(0)

    async def shake_hands(self, connection: trio.SocketStream) -> set[str]:
        """Passes a connection to the mover. Returns the names in the client's certificate."""
        await self._channel.send_in_task(Handshake(is_server=True), connection.socket.fileno())
        names: set[str] = (await self._result()).names
        return names

    async def send_all(self, data: bytes) -> None:
        for start in range(0, len(data), _SEND_BYTES):
            await self._channel.send_in_task(SendBytes(data[start : start + _SEND_BYTES]))

    async def receive_some(self, max_bytes: int) -> bytes:
        """Returns b"" if the peer has closed the connection, or the mover has ended."""
        try:
            await self._channel.send_in_task(ReceiveBytes(max_bytes))
            data: bytes = (await self._result()).data
        except ConnectionError:
            return b""
        return data

    async def send_range(self, fd: int, offset: int, size_bytes: int) -> int:
        """Sends a range of a file. Returns the number of bytes; fewer if the file is too short."""
        with self._channel.working():
            await self._channel.send_in_task(SendRange(offset, size_bytes), fd)
            count: int = (await self._result()).size_bytes
        return count

    async def _result(self) -> Any:
        return _require_success(await self._channel.receive_in_task(_RESULTS))
