"""The program of movers that encrypt and decrypt connections between nodes, and its orders.

Invariants:
- A channel is one TLS connection. The mover verifies the chain of the peer's certificate. The worker checks the names
  in it, reads and writes all messages, and decides which bytes a peer gets.
- The worker enforces all time limits. When it closes the channel, the mover closes the connection.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import ssl
import threading
import time

import msgspec

from fs.storage.movers.buffers import map_windows
from fs.storage.movers.channel import MoverMessage, execute_orders
from fs.syscalls import memfd_create
from replicator.transport.tls import BULK_NAME, make_context, names_of

PIECE_BYTES = 256 << 10  # stays in the CPU cache
REPORT_S = 0.1  # a slow FillBuffer ends early, so that the worker sees the progress


class Handshake(MoverMessage, frozen=True):
    """Starts TLS on the socket of the descriptor. Answered by PeerNamed."""

    is_server: bool


class SendBytes(MoverMessage, frozen=True):
    """Sends bytes. Not answered: if the connection is broken, the next order fails too."""

    data: bytes


class ReceiveBytes(MoverMessage, frozen=True):
    """Receives some bytes. Answered by BytesReceived."""

    max_bytes: int


class SendRange(MoverMessage, frozen=True):
    """Sends a range of the file of the descriptor. Answered by BytesMoved; fewer if the file is too short."""

    offset: int
    size_bytes: int


class FillBuffer(MoverMessage, frozen=True):
    """Receives some bytes into a range of the buffer of the descriptor. Answered by BytesMoved."""

    offset: int
    size_bytes: int


class PeerNamed(MoverMessage, frozen=True):
    """The node names in the verified certificate of the peer."""

    names: set[str]


class BytesReceived(MoverMessage, frozen=True):
    data: bytes


class BytesMoved(MoverMessage, frozen=True):
    size_bytes: int


class TlsFailure(MoverMessage, frozen=True):
    """Answers any order if the connection is broken. *is_closed*: the peer has closed it."""

    reason: str
    is_closed: bool


_Order = Handshake | SendBytes | ReceiveBytes | SendRange | FillBuffer
_ORDERS = msgspec.msgpack.Decoder(_Order)
# Each record of 16 KiB releases the GIL. Threads that take turns with whole pieces do not fight for it.
_decrypting = threading.Lock()


class TlsProgram:
    """Implements fs.storage.movers.channel.MoverProgram."""

    def __init__(self, server: ssl.SSLContext, client: ssl.SSLContext) -> None:
        self._server = server
        self._client = client

    def serve(self, channel: socket.socket) -> None:
        with contextlib.ExitStack() as stack:
            connection = _Connection(self._server, self._client, channel, stack)
            execute_orders(channel, _ORDERS, connection.execute)


class _Connection:
    """TLS in memory, so that one system call transfers many records. *stack* closes the socket."""

    def __init__(
        self,
        server: ssl.SSLContext,
        client: ssl.SSLContext,
        channel: socket.socket,
        stack: contextlib.ExitStack,
    ) -> None:
        self._server = server
        self._client = client
        self._channel = channel
        self._stack = stack
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._socket: socket.socket
        self._tls: ssl.SSLObject

    def execute(self, order: _Order, fd: int) -> MoverMessage | None:
        try:
            if isinstance(order, Handshake):
                return self._shake_hands(fd, is_server=order.is_server)
            if isinstance(order, SendRange):
                return BytesMoved(self._send_range(fd, order.offset, order.size_bytes))
            if isinstance(order, FillBuffer):
                return BytesMoved(self._fill_buffer(fd, order.offset, order.size_bytes))
            if isinstance(order, ReceiveBytes):
                view = memoryview(bytearray(order.max_bytes))
                return BytesReceived(bytes(view[: self._receive_into(view, 0)]))
            self._tls.write(order.data)
            self._flush()
        except (OSError, EOFError) as error:
            if not isinstance(order, SendBytes):
                return TlsFailure(str(error), isinstance(error, EOFError | ConnectionError))
        return None

    def _shake_hands(self, fd: int, *, is_server: bool) -> PeerNamed:
        self._socket = self._stack.enter_context(socket.socket(fileno=os.dup(fd)))
        self._socket.setblocking(False)
        context, name = (self._server, None) if is_server else (self._client, BULK_NAME)
        self._tls = context.wrap_bio(self._incoming, self._outgoing, is_server, name)
        while True:
            try:
                self._tls.do_handshake()
                return PeerNamed(names_of(self._tls.getpeercert()))
            except ssl.SSLWantReadError:
                pass
            finally:
                self._flush()  # also an alert
            self._receive_records()

    def _send_range(self, fd: int, offset: int, size_bytes: int) -> int:
        piece, sent = memoryview(bytearray(PIECE_BYTES)), 0
        while sent < size_bytes:
            count = os.preadv(fd, [piece[: size_bytes - sent]], offset + sent)
            if not count:
                break
            sent += self._tls.write(piece[:count])
            self._flush()
        return sent

    def _fill_buffer(self, fd: int, offset: int, size_bytes: int) -> int:
        filled, until_s = 0, time.monotonic() + REPORT_S
        for window in map_windows(fd, offset, size_bytes):
            filled += self._receive_into(window, until_s)
            if time.monotonic() >= until_s:  # always so if the window is not full
                break
        return filled

    def _receive_into(self, view: memoryview, until_s: float) -> int:
        """Receives at least one byte, and more until *view* is full or the time is over."""
        filled, size_bytes, read = 0, len(view), self._tls.read
        while True:
            with _decrypting, contextlib.suppress(ssl.SSLWantReadError):
                while filled < size_bytes:
                    count: int = read(size_bytes - filled, view[filled:])  # type: ignore[assignment]
                    if not count:
                        raise EOFError("connection closed by peer")
                    filled += count
            if filled == size_bytes or (filled and time.monotonic() >= until_s):
                return filled
            self._receive_records()

    def _receive_records(self) -> None:
        while True:
            try:
                data = self._socket.recv(PIECE_BYTES)
                break
            except BlockingIOError:
                self._wait(select.POLLIN)
        if not data:
            raise EOFError("connection closed by peer")
        self._incoming.write(data)

    def _flush(self) -> None:
        data = memoryview(self._outgoing.read())
        while data:
            try:
                data = data[self._socket.send(data) :]
            except BlockingIOError:
                self._wait(select.POLLOUT)

    def _wait(self, event: int) -> None:
        poll = select.poll()
        poll.register(self._socket, event)
        poll.register(self._channel, 0)  # its end only
        if any(fd == self._channel.fileno() for fd, _ in poll.poll()):
            raise ConnectionError("the worker has closed the connection")


def start_program(setup: bytes) -> TlsProgram:
    """*setup*: the contents of the files that the worker has loaded. They may have been replaced since."""
    with contextlib.ExitStack() as stack:
        paths = []
        for content in msgspec.msgpack.decode(setup, type=list[bytes]):
            file = stack.enter_context(open(memfd_create("ckptfs-tls"), "wb", buffering=0))
            file.write(content)
            paths.append(f"/proc/self/fd/{file.fileno()}")
        return TlsProgram(
            make_context(ssl.PROTOCOL_TLS_SERVER, *paths),
            make_context(ssl.PROTOCOL_TLS_CLIENT, *paths),
        )
