"""The server's end of a connection to another node.

Invariants:
- Both sides authenticate each other: by certificates or, without TLS, by a secret that all mounts of one user on one
  machine share (replicator.transport.loopback).
- Without TLS, file contents are sent with sendfile(2), and never copied in Python. With TLS, they pass through OpenSSL
  in blocks of BLOCK_BYTES.
- A TLS connection for large transfers runs in a mover if one is ready. The same checks and limits apply to it.
- If a client accepts no data for STALL_S, the connection ends. The server does not wait forever or keep files open.
- After a send that was cancelled or failed, the connection must be closed.
"""

from __future__ import annotations

import os
import socket

import trio

from fs.storage.movers.pool import MoverChannel, MoverPool
from replicator.transport.loopback import LoopbackSecret
from replicator.transport.messages import (
    RECEIVE_BYTES,
    AnyMessage,
    Hello,
    ProtocolError,
    Refusal,
    encode,
    take_message,
)
from replicator.transport.mover_streams import MovedStream
from replicator.transport.tls import BULK_NAME, TlsContexts, names_of

BLOCK_BYTES = 256 << 10
HELLO_BYTES = 4096  # of TLS, in which the server name is searched
STALL_S = 60.0  # time limit for each call of `Link.send` and `Link.send_file`

Credentials = TlsContexts | LoopbackSecret


class Link:
    """A connection to the authenticated node *peer*. Create it with `Link.accept`.

    All methods raise EOFError, OSError, trio.BrokenResourceError, or trio.TooSlowError if the connection breaks.
    *movers*: None unless the connection is for large transfers. *channel*: that of *stream*, if a mover has it.
    """

    def __init__(
        self,
        stream: trio.SocketStream | trio.SSLStream[trio.SocketStream] | MovedStream,
        movers: MoverPool | None = None,
        channel: MoverChannel | None = None,
    ) -> None:
        self._stream = stream
        self._movers = movers
        self._channel = channel
        self._received = bytearray()
        self.peer = ""

    @classmethod
    async def accept(
        cls,
        credentials: Credentials,
        ours: Hello,
        connection: trio.SocketStream,
        *,
        movers: MoverPool | None = None,
    ) -> Link:
        """Checks that a client is the node that it claims to be. Raises ProtocolError."""
        if not isinstance(credentials, TlsContexts):
            await credentials.check_client(connection)
            return await cls(connection)._greet(ours, None)
        if BULK_NAME.encode() not in await connection.socket.recv(HELLO_BYTES, socket.MSG_PEEK):
            movers = None
        channel = None if movers is None else movers.open_channel()
        if channel is None:
            stream = trio.SSLStream(connection, credentials.server, server_side=True)
            await stream.do_handshake()
            return await cls(stream, movers)._greet(ours, names_of(stream.getpeercert()))
        try:
            moved = MovedStream(channel)
            names = await moved.shake_hands(connection)
            return await cls(moved, movers, channel)._greet(ours, names)
        except BaseException:
            channel.close()
            raise

    async def _greet(self, ours: Hello, names: set[str] | None) -> Link:
        """Exchanges Hello. *names*: those in the client's certificate; None without TLS."""
        first = await self.receive()
        if names is not None and isinstance(first, Hello) and first.node not in names:
            reason = f"certificate is not for node {first.node}"
            await self.send(Refusal(f"your {reason}", retry=False))
            raise ProtocolError(f"its {reason}")
        await self.send(ours)  # before the check, which the client repeats: it reports the reason
        self.peer = ours.check(first).node
        return self

    def expect_file(self, size_bytes: int) -> None:
        """Prepares for the transfer of a file, if the connection is for large transfers."""
        if self._movers is not None:
            self._movers.expect(size_bytes)

    def should_reconnect(self) -> bool:
        """Returns whether a new connection of the client would get a mover, or one with less work."""
        return self._movers is not None and self._movers.has_better_place(self._channel)

    def close(self) -> None:
        """Ends the mover's part of the connection. The caller closes the socket."""
        if self._channel is not None:
            self._channel.close()

    async def receive(self) -> AnyMessage:
        """Returns the next message. Raises ProtocolError."""
        while (message := take_message(self._received)) is None:
            data = await self._stream.receive_some(RECEIVE_BYTES)
            if not data:
                raise EOFError("connection closed by peer")
            self._received += data
        return message

    async def send(self, message: AnyMessage, body: bytes = b"") -> None:
        """Sends a message, and the bytes that it announces."""
        with trio.fail_after(STALL_S):
            await self._stream.send_all(encode(message) + body)

    async def send_file(self, fd: int, offset: int, count: int) -> None:
        """Sends *count* bytes of a file from *offset* on. Raises EOFError if the file is too short."""
        if self._channel is None:  # otherwise this waits for the mover
            await trio.lowlevel.checkpoint()
        if self._movers is not None:
            self._movers.count(count)
        with trio.fail_after(STALL_S):
            while count:
                sent = await self._send_some(fd, offset, count)
                if not sent:
                    raise EOFError(f"the file ends {count} bytes early")
                offset, count = offset + sent, count - sent

    async def _send_some(self, fd: int, offset: int, count: int) -> int:
        if isinstance(self._stream, MovedStream):
            return await self._stream.send_range(fd, offset, count)
        if isinstance(self._stream, trio.SSLStream):
            data = os.pread(fd, min(count, BLOCK_BYTES), offset)
            await self._stream.send_all(data)
            return len(data)
        while True:
            try:
                return os.sendfile(self._stream.socket.fileno(), fd, offset, count)
            except BlockingIOError:
                await trio.lowlevel.wait_writable(self._stream.socket)
