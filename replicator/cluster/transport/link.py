"""The server's end of a connection to another node.

Invariants:
- Both sides authenticate each other: by certificates or, without TLS, by a secret that all mounts of one user on one
  machine share (replicator.cluster.transport.loopback).
- After Hello, a connection with TLS continues with records (replicator.cluster.transport.records). Their keys are the
  last bytes that TLS carries, and the client sends nothing until it has them. So TLS never reads a record.
- Without TLS, file contents are sent with sendfile(2).
- If a client accepts no data for STALL_S, the connection ends. The server does not wait forever or keep files open.
- After a send that was cancelled or failed, the connection must be closed.
"""

import os

import trio

from replicator.cluster.transport.loopback import LoopbackSecret
from replicator.cluster.transport.messages import (
    RECEIVE_BYTES,
    AnyMessage,
    Hello,
    ProtocolError,
    Refusal,
    encode,
    take_message,
)
from replicator.cluster.transport.record_streams import RecordStream
from replicator.cluster.transport.records import KEYS_BYTES
from replicator.cluster.transport.tls import TlsContexts, names_of, require_records

STALL_S = 60.0

Credentials = TlsContexts | LoopbackSecret


class Link:
    """A connection to the authenticated node *peer*. Create it with `Link.accept`.

    All methods raise EOFError, OSError, trio.BrokenResourceError, or trio.TooSlowError if the connection breaks.
    """

    def __init__(
        self, stream: trio.SocketStream | trio.SSLStream[trio.SocketStream] | RecordStream
    ) -> None:
        self._stream = stream
        self._received = bytearray()
        self.peer = ""

    @classmethod
    async def accept(
        cls,
        credentials: Credentials,
        ours: Hello,
        connection: trio.SocketStream,
        *,
        senders: trio.CapacityLimiter | None = None,
    ) -> Link:
        """Checks that a client is the node that it claims to be. Raises ProtocolError.

        *senders* limits the threads that send files.
        """
        if not isinstance(credentials, TlsContexts):
            await credentials.check_client(connection)
            return await cls(connection)._greet(ours, None)
        stream = trio.SSLStream(connection, credentials.server, server_side=True)
        await stream.do_handshake()
        require_records(stream.selected_alpn_protocol())
        link = await cls(stream)._greet(ours, names_of(stream.getpeercert()))
        keys = os.urandom(KEYS_BYTES)
        await stream.send_all(keys)
        link._stream = RecordStream(connection, keys, senders)
        return link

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
        while count:
            with trio.fail_after(STALL_S):
                sent = await self._send_some(fd, offset, count)
            if not sent:
                raise EOFError(f"the file ends {count} bytes early")
            offset, count = offset + sent, count - sent

    async def _send_some(self, fd: int, offset: int, count: int) -> int:
        if isinstance(self._stream, RecordStream):
            return await self._stream.send_range(fd, offset, count)
        assert isinstance(self._stream, trio.SocketStream)  # TLS carries only Hello
        await trio.lowlevel.checkpoint()
        while True:
            try:
                return os.sendfile(self._stream.socket.fileno(), fd, offset, count)
            except BlockingIOError:
                await trio.lowlevel.wait_writable(self._stream.socket)
