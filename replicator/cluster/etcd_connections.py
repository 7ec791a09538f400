"""Makes gRPC calls to etcd from the event loop, over connections of HTTP/2 (RFC 9113) that stay open.

Each open(2) and close(2) waits for a call. grpcio needs a thread for it, and about twice the CPU time.

Invariants:
- Only connecting runs in a thread.
- A connection serves one call at a time. It is used again only after a complete answer.
- If a connection fails, the idle ones to its endpoint are closed: a load balancer or a firewall drops them together.
- After GOAWAY, a call gets its answer if the server has accepted it, and otherwise another connection.
- A timeout means that etcd was silent, not that the event loop was busy: the socket is tried once more.
"""

import contextlib
import functools
import socket
import ssl
import struct
import weakref
from collections.abc import Awaitable, Callable, Iterator
from typing import Any
from urllib.parse import unquote

import hpack
import trio

from fs.threads import run_in_thread

Endpoint = tuple[str, int]

READ_BYTES = 128 << 10  # in one turn of the event loop
MAX_FRAME_BYTES, FIRST_WINDOW_BYTES = 16_384, 65_535  # the defaults of HTTP/2
WINDOW_BYTES = 1 << 30  # TCP alone slows etcd down
MAX_HEADER_BYTES = 64 << 10
MAX_STREAM = (1 << 31) - 1
CLOSED = "closed connection without response"
NOT_GRPC = "the answer is not gRPC; is this etcd's client port?"
WATCH, RENEWAL = "Watch/Watch", "Lease/LeaseKeepAlive"  # the methods with streams
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS = 0, 1, 3, 4
PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = 6, 7, 8, 9
ACK, END_STREAM, END_HEADERS, PADDED, PRIORITY = 0x1, 0x1, 0x4, 0x8, 0x20
ENABLE_PUSH, INITIAL_WINDOW_SIZE = 2, 4
_FRAME = struct.Struct(">IBI")  # length and type, flags, stream
_SETTING = struct.Struct(">HI")
_MESSAGE = struct.Struct(">BI")  # compression, length
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class CallFailed(Exception):
    """etcd has ended a call with the gRPC status *code*."""

    def __init__(self, code: int, reason: str) -> None:
        super().__init__(reason)
        self.code = code


class _GoneAway(ConnectionError):
    """The server closes the connection, and the call can be repeated on another one."""


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return _FRAME.pack(len(payload) << 8 | kind, flags, stream) + payload


@functools.lru_cache(128)
def _request_headers(scheme: str, endpoint: Endpoint, method: str) -> bytes:
    host, port = endpoint
    headers = {
        ":method": "POST",
        ":scheme": scheme,
        ":authority": f"[{host}]:{port}" if ":" in host else f"{host}:{port}",
        ":path": f"/etcdserverpb.{method}",
        "content-type": "application/grpc",
        "te": "trailers",
    }
    if method == WATCH:
        # A member that is cut off from the others ends such a watch. Any other one would stay open, without changes.
        headers["hasleader"] = "true"
    # without indexing, the same bytes serve every connection
    fields = [hpack.NeverIndexedHeaderTuple(*header) for header in headers.items()]
    return hpack.Encoder().encode(fields, huffman=False)


class Connection:
    """One call after the other on a socket. *timeout_s* applies to each wait. Methods raise OSError, CallFailed."""

    def __init__(self, connected: socket.socket, endpoint: Endpoint) -> None:
        connected.setblocking(False)
        self._socket = connected
        self._origin = "https" if isinstance(connected, ssl.SSLSocket) else "http", endpoint
        settings = _SETTING.pack(ENABLE_PUSH, 0) + _SETTING.pack(INITIAL_WINDOW_SIZE, WINDOW_BYTES)
        self._unsent = bytearray(PREFACE + frame(SETTINGS, 0, 0, settings))
        self._unsent += frame(WINDOW_UPDATE, 0, 0, WINDOW_BYTES.to_bytes(4))
        self._unparsed = self._header_block = b""
        self._decoder = hpack.Decoder(MAX_HEADER_BYTES)
        self._first_window = self._window = self._stream_window = FIRST_WINDOW_BYTES
        self._received_bytes = 0  # since the last WINDOW_UPDATE
        self._is_closing = self._has_settings = False
        self._stream = -1
        self._method = ""
        self._body = bytearray()
        self._is_last_block = False
        self._trailers: tuple[bytes | None, dict[Any, Any]] = (
            None,
            {},
        )  # each call ends with the same
        self._ending: Exception | None = None  # why the call gets no further message

    def close(self) -> None:
        self._socket.close()
        self._ending = None  # its traceback refers to this object

    def is_usable(self) -> bool:
        """Returns whether etcd takes another call on this idle connection."""
        try:
            self._read()
        except OSError:
            return False
        return not self._is_closing and self._stream < MAX_STREAM

    async def call(self, method: str, request: bytes, timeout_s: float) -> bytes:
        """Returns the answer to one request."""
        # etcd's proxy cancels a renewal when its stream ends, and repeats it by itself until then
        is_stream = method == RENEWAL
        self.begin(method)
        await self.send(request, timeout_s, is_last=not is_stream)
        answers = await self.receive(timeout_s)
        if is_stream:
            await self._finish(timeout_s)
        return answers[0]

    async def _finish(self, timeout_s: float) -> None:
        """Ends the stream of an answered call, and waits until the server has done so too."""
        self._unsent += frame(DATA, END_STREAM, self._stream)
        with contextlib.suppress(OSError, CallFailed):
            await self.receive(timeout_s)
        self._is_closing |= not isinstance(self._ending, CallFailed)
        self._ending = None

    def begin(self, method: str) -> None:
        """Begins a call."""
        self._stream += 2
        self._method = method
        self._stream_window, self._body, self._ending = self._first_window, bytearray(), None
        headers = _request_headers(*self._origin, method)
        self._unsent += frame(HEADERS, END_HEADERS, self._stream, headers)

    async def send(self, message: bytes, timeout_s: float, *, is_last: bool = False) -> None:
        """Sends a message of the call. Its last bytes leave with `receive`."""
        rest = memoryview(_MESSAGE.pack(0, len(message)) + message)
        while rest:
            size = min(len(rest), MAX_FRAME_BYTES, self._window, self._stream_window)
            if size <= 0:
                await self._read_more(timeout_s)
                continue
            flags = END_STREAM if size == len(rest) and is_last else 0
            self._unsent += frame(DATA, flags, self._stream, bytes(rest[:size]))
            self._window -= size
            self._stream_window -= size
            rest = rest[size:]

    async def receive(self, timeout_s: float) -> list[bytes]:
        """Waits for the next messages of the call."""
        while not (messages := self._take_messages()):
            await self._read_more(timeout_s)
        return messages

    def poll(self) -> list[bytes]:
        """Returns the next messages of the call, if any have arrived."""
        self._read()
        return self._take_messages()

    def _take_messages(self) -> list[bytes]:
        messages, body = [], self._body
        while len(body) >= (end := _MESSAGE.size + int.from_bytes(body[1 : _MESSAGE.size])):
            messages.append(bytes(body[_MESSAGE.size : end]))
            del body[:end]
        return messages

    # the socket

    async def _read_more(self, timeout_s: float) -> None:
        if self._ending is not None:
            raise self._ending
        while self._unsent:
            if not self._write():
                await self._when_ready(self._write, trio.lowlevel.wait_writable, timeout_s)
        await self._when_ready(self._read, trio.lowlevel.wait_readable, timeout_s)

    async def _when_ready(
        self,
        attempt: Callable[[], bool],
        wait: Callable[[socket.socket], Awaitable[None]],
        timeout_s: float,
    ) -> None:
        while True:
            with trio.move_on_after(timeout_s) as waiting:
                await wait(self._socket)
            if attempt():
                return
            if waiting.cancelled_caught:
                raise TimeoutError("timed out")

    def _write(self) -> bool:
        try:
            del self._unsent[: self._socket.send(self._unsent)]
        except _WOULD_BLOCK:
            return False
        return True

    def _read(self) -> bool:
        """Handles the frames that have arrived. Returns False if the socket has nothing new."""
        data, is_open = self._unparsed, True
        try:
            while is_open and len(data) < READ_BYTES:
                more = self._socket.recv(4 * MAX_FRAME_BYTES)  # with TLS: one whole record
                data, is_open = data + more, bool(more)
        except _WOULD_BLOCK:
            if len(data) == len(self._unparsed):
                return False
        except ConnectionResetError:  # the answer may have come just before
            is_open = False
        try:
            self._unparsed = self._parse(data)
        except hpack.HPACKError, struct.error, IndexError, ValueError:
            raise ConnectionError(NOT_GRPC) from None
        if not is_open:
            self._is_closing = True
            self._end(ConnectionError("connection lost" if self._has_settings else CLOSED))
        return True

    # frames

    def _end(self, reason: Exception) -> None:
        self._ending = self._ending or reason

    def _parse(self, data: bytes) -> bytes:
        """Handles all whole frames, and returns the rest."""
        at = 0
        while len(data) >= (start := at + _FRAME.size):
            head, flags, stream = _FRAME.unpack_from(data, at)
            size, kind = divmod(head, 256)
            if size > MAX_FRAME_BYTES:
                raise ConnectionError(NOT_GRPC)
            if len(data) < start + size:
                break
            at = start + size
            if stream:
                self._on_stream_frame(kind, flags, data[start:at], stream == self._stream)
            else:
                self._on_connection_frame(kind, flags, data[start:at])
        if self._received_bytes > WINDOW_BYTES // 4:
            for stream in (0, self._stream):
                self._unsent += frame(WINDOW_UPDATE, 0, stream, self._received_bytes.to_bytes(4))
            self._received_bytes = 0
        return data[at:]

    def _on_connection_frame(self, kind: int, flags: int, payload: bytes) -> None:
        if kind == WINDOW_UPDATE:
            self._window += int.from_bytes(payload)
        elif kind == PING and not flags & ACK:
            self._unsent += frame(PING, ACK, 0, payload)
        elif kind == SETTINGS and not flags & ACK:
            settings = dict(_SETTING.iter_unpack(payload))
            window = settings.get(INITIAL_WINDOW_SIZE, self._first_window)
            self._stream_window += window - self._first_window
            self._first_window, self._has_settings = window, True
            self._unsent += frame(SETTINGS, ACK, 0)
        elif kind == GOAWAY:
            self._is_closing = True
            last_accepted = int.from_bytes(payload[:4]) & MAX_STREAM
            # a watch would delay the shutdown of etcd
            if self._stream > last_accepted or self._method == WATCH:
                self._end(_GoneAway("etcd closes the connection"))

    def _on_stream_frame(self, kind: int, flags: int, payload: bytes, is_current: bool) -> None:
        """*is_current*: the frame belongs to this call. No call waits for the trailers after its answer."""
        if kind == DATA:
            self._received_bytes += len(payload)
        if kind in (DATA, HEADERS) and flags & PADDED:
            payload = payload[1 : len(payload) - payload[0]]
        if kind == HEADERS:
            self._header_block = payload[5:] if flags & PRIORITY else payload
            self._is_last_block = bool(flags & END_STREAM)
        elif kind == CONTINUATION:
            self._header_block += payload
            if len(self._header_block) > MAX_HEADER_BYTES:
                raise ConnectionError(NOT_GRPC)
        if kind in (HEADERS, CONTINUATION) and flags & END_HEADERS:
            self._on_headers(ends_call=is_current and self._is_last_block)
        elif kind == DATA and is_current:
            self._body += payload
            if flags & END_STREAM:  # such as the error page of a proxy
                self._end(ConnectionError(NOT_GRPC))
        elif kind == WINDOW_UPDATE and is_current:
            self._stream_window += int.from_bytes(payload)
        elif kind == RST_STREAM and is_current:
            self._end(ConnectionError("etcd has cancelled the call"))

    def _on_headers(self, *, ends_call: bool) -> None:
        block = self._header_block
        only_refers = (
            min(block, default=0x80) >= 0x80
        )  # to earlier headers, so the decoder stays as it is
        if only_refers and not ends_call:
            return
        if block != self._trailers[0]:
            decoded = dict(self._decoder.decode(block, raw=True))
            self._trailers = block if only_refers else None, decoded
        headers = self._trailers[1]
        if ends_call and b"grpc-status" in headers:
            reason = unquote(bytes(headers.get(b"grpc-message") or b"etcd has ended the call"))
            self._end(CallFailed(int(headers[b"grpc-status"]), reason))
        elif ends_call:
            self._end(ConnectionError(NOT_GRPC))


class Connections:
    """The idle connections of a client. *context*: for TLS; None: no TLS."""

    def __init__(self, context: ssl.SSLContext | None) -> None:
        self._context = context
        if context is not None:
            context.set_alpn_protocols(["h2"])
        self._idle: dict[Endpoint, list[Connection]] = {}
        weakref.finalize(self, _close_all, self._idle)

    async def call(
        self, endpoint: Endpoint, method: str, request: bytes, timeout_s: float
    ) -> bytes:
        """Returns the answer to a request. Raises OSError, CallFailed."""
        await trio.lowlevel.checkpoint_if_cancelled()
        if (idle := self._take_idle(endpoint)) is not None:
            with contextlib.suppress(_GoneAway), self._using(endpoint, idle):
                return await idle.call(method, request, timeout_s)
        connection = await self.connect(endpoint, timeout_s)
        with self._using(endpoint, connection):
            return await connection.call(method, request, timeout_s)

    @contextlib.contextmanager
    def _using(self, endpoint: Endpoint, connection: Connection) -> Iterator[None]:
        """Keeps a connection for the next call, unless the block fails."""
        try:
            yield
        except BaseException as error:
            connection.close()
            if isinstance(error, OSError):
                for other in self._idle.pop(endpoint, ()):
                    other.close()
            raise
        self._idle.setdefault(endpoint, []).append(connection)

    def close_idle(self) -> None:
        _close_all(self._idle)
        self._idle.clear()

    def _take_idle(self, endpoint: Endpoint) -> Connection | None:
        idle = self._idle.get(endpoint)
        while idle:
            if (connection := idle.pop()).is_usable():
                return connection
            connection.close()
        return None

    async def connect(self, endpoint: Endpoint, timeout_s: float) -> Connection:
        """Opens a connection that the caller closes. Raises OSError."""

        def connect() -> Connection:
            try:
                connected = socket.create_connection(endpoint, timeout_s)
            except socket.gaierror, UnicodeError:
                raise ConnectionError("host name not found") from None
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self._context is not None:
                host = endpoint[0].partition("%")[0].rstrip(".")
                connected = self._context.wrap_socket(connected, server_hostname=host)
            return Connection(connected, endpoint)

        # never waits for a thread that a transfer uses
        return await run_in_thread(connect, limiter=trio.CapacityLimiter(1), abandon_on_cancel=True)


def _close_all(idle: dict[Endpoint, list[Connection]]) -> None:
    for connections in idle.values():
        for connection in connections:
            connection.close()
