"""The two ends of a connection that carries records (replicator.cluster.transport.records).

Invariants:
- No byte of a record is returned before the whole record is authenticated. After an error, close the connection.
- Threads read, encrypt and send files. The event loop only waits for slow clients.
- A client keeps a sending thread for about TURN_S at a time. So slow clients do not block the others.
- Buffers belong to threads, so an idle connection has none.
"""

import functools
import os
import select
import socket
import struct
import threading
import time

import trio

from fs.threads import run_in_thread, untouched_buffer
from replicator.cluster.transport.records import (
    KEY_BYTES,
    OVERHEAD_BYTES,
    RECORD_BYTES,
    RecordCipher,
    record_bytes,
)

TURN_S = 0.25
STALLED_S = 0.1  # a turn ends sooner if the client takes no whole record in this time
PROGRESS_S = 0.1  # a receiver reports a part of a record after this time
SEND_S = 10.0  # for a request


class _Buffers(threading.local):
    """The buffers of the current thread."""

    @functools.cached_property
    def plaintext(self) -> memoryview:
        return untouched_buffer(RECORD_BYTES)

    @functools.cached_property
    def record(self) -> memoryview:
        return untouched_buffer(RECORD_BYTES + OVERHEAD_BYTES)


_buffers = _Buffers()


def _is_ready(fd: int, event: int, timeout_s: float) -> bool:
    poll = select.poll()
    poll.register(fd, event)
    return bool(poll.poll(max(0.0, timeout_s) * 1000))


def _timeval(time_s: float) -> bytes:
    return struct.pack("ll", *divmod(round(time_s * 1e6), 1_000_000))


class RecordSocket:
    """The client's end, which blocks. One thread reads a whole answer. Raises OSError, ProtocolError."""

    def __init__(self, connection: socket.socket, keys: bytes) -> None:
        self._socket = connection
        self._requests = RecordCipher(keys[:KEY_BYTES])
        self._answers = RecordCipher(keys[KEY_BYTES:])
        self._filled = 0  # bytes of the next record that have arrived
        self._unread = memoryview(b"")
        self._last_bytes = 0  # of the plaintext of the last record
        # With the kernel's timeouts, one system call receives a whole record. Python's need two for each packet.
        connection.settimeout(None)
        for option, timeout_s in ((socket.SO_RCVTIMEO, PROGRESS_S), (socket.SO_SNDTIMEO, SEND_S)):
            connection.setsockopt(socket.SOL_SOCKET, option, _timeval(timeout_s))

    def send(self, request: bytes) -> None:
        self._socket.sendall(self._requests.encrypt(request))

    def receive_into(self, view: memoryview, timeout_s: float, *, is_due: bool = False) -> int:
        """Fills the start of *view*, and returns its length. 0: bytes have arrived, but no whole record yet.

        *is_due*: the answer will fill all of *view*. Then the header of a record needs no system call of its own.
        """
        if not self._unread:
            due_bytes = min(len(view), self._last_bytes) + OVERHEAD_BYTES if is_due else 0
            record = self._receive_record(timeout_s, due_bytes)
            if record is None:
                return 0
            self._last_bytes = len(record) - OVERHEAD_BYTES
            try:
                if self._last_bytes <= len(view):
                    return len(self._answers.decrypt_into(record, view))
                self._unread = self._answers.decrypt(record)
            finally:
                self._filled -= len(record)
                if self._filled:
                    _buffers.record[: self._filled] = _buffers.record[len(record) :][: self._filled]
        count = min(len(view), len(self._unread))
        view[:count] = self._unread[:count]
        self._unread = self._unread[count:] or memoryview(b"")  # an empty slice keeps its buffer
        return count

    def _receive_record(self, timeout_s: float, due_bytes: int) -> memoryview | None:
        buffer = _buffers.record
        while self._filled < (size := record_bytes(buffer[: self._filled])):
            end = size if self._filled else max(size, due_bytes)
            try:
                count = self._socket.recv_into(buffer[self._filled : end], 0, socket.MSG_WAITALL)
            except BlockingIOError:
                if _is_ready(self._socket.fileno(), select.POLLIN, timeout_s - PROGRESS_S):
                    continue
                raise TimeoutError("timed out") from None
            if not count:
                raise ConnectionError("connection closed by peer")
            self._filled += count
            if self._filled < end:
                return None
        return buffer[:size]


class RecordStream:
    """The server's end. *senders* limits the threads of all connections. Raises ProtocolError, and as *stream*."""

    def __init__(
        self, stream: trio.SocketStream, keys: bytes, senders: trio.CapacityLimiter | None
    ) -> None:
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _timeval(STALLED_S))
        self._stream = stream
        self._senders = senders
        self._requests = RecordCipher(keys[:KEY_BYTES])
        self._answers = RecordCipher(keys[KEY_BYTES:])
        self._received = bytearray()

    async def receive_some(self, max_bytes: int) -> bytes:
        """Returns the plaintext of the next record; b"" if the client has closed the connection."""
        while len(self._received) < (size := record_bytes(self._received, max_bytes)):
            if not (data := await self._stream.receive_some(max_bytes)):
                return b""
            self._received += data
        record, self._received = self._received[:size], self._received[size:]
        return bytes(self._requests.decrypt(record))

    async def send_all(self, data: bytes) -> None:
        for start in range(0, len(data), RECORD_BYTES):
            await self._stream.send_all(self._answers.encrypt(data[start : start + RECORD_BYTES]))

    async def send_range(self, fd: int, offset: int, size_bytes: int) -> int:
        """Sends the start of a range of a file, and returns its length; 0 at the end of the file."""
        # not abandoned: the caller closes both descriptors
        count, unsent = await run_in_thread(
            self._send_for_a_turn, fd, offset, size_bytes, limiter=self._senders
        )
        if unsent:
            await self._stream.send_all(unsent)
        return count

    def _send_for_a_turn(self, fd: int, offset: int, size_bytes: int) -> tuple[int, bytes]:
        """Returns how many bytes of the file it has encrypted, and the unsent rest of the last record."""
        socket_fd, end_s = self._stream.socket.fileno(), time.monotonic() + TURN_S
        plaintext, done = _buffers.plaintext, 0
        record, encrypt = _buffers.record, self._answers.encrypt_into
        os.set_blocking(socket_fd, True)  # so that one system call sends a whole record
        try:
            while count := os.preadv(fd, [plaintext[: size_bytes - done]], offset + done):
                done += count
                if unsent := _send(socket_fd, encrypt(plaintext[:count], record)):
                    return done, bytes(unsent)
                if done == size_bytes or time.monotonic() > end_s:
                    break
        finally:
            os.set_blocking(socket_fd, False)
        return done, b""


def _send(socket_fd: int, data: memoryview) -> memoryview:
    """Returns the bytes for which the socket has had no room in time."""
    try:
        return data[os.write(socket_fd, data) :]
    except BlockingIOError:
        return data
