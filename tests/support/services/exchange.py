"""One request and its response, which a fault of `s3_faults` can change."""

import contextlib
import socket
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from tests.support.services.http_wire import Head, Stream
from tests.support.services.s3_requests import Request

if TYPE_CHECKING:
    from tests.support.services.fault_proxy import Connection, FaultProxy

LINGER_S = 2.0
POLL_S = 0.02
# operations that change what other readers of the bucket see
CHANGES = ("put_object", "complete_multipart_upload", "copy_object", "delete_object")


class Ended(Exception):
    """Raised when a fault has closed the connection."""


@dataclass
class Exchange:
    """One request with the connections to the client and the store. Faults call its methods."""

    proxy: FaultProxy
    request: Request
    head: Head
    client: Stream
    connection: Connection
    _body: Iterator[bytes] | None = field(default=None, repr=False)
    _answer: bytes | None = field(default=None, repr=False)  # replaces the body of the response

    def body(self) -> Iterator[bytes]:
        """Reads the request's body from the last position. Sends "100 Continue" if the client waits for it."""
        if self._body is None:
            if self.head.get("expect").lower() == "100-continue":
                self.client.send(b"HTTP/1.1 100 Continue\r\n\r\n")
            self._body = self._counted(self.client.body(self.head.body_bytes()))
        return self._body

    def drain(self) -> None:
        """Reads and discards the rest of the request's body."""
        for _ in self.body():
            pass

    def forward(self, head: Head | None = None, body: Iterable[bytes] | None = None) -> Head:
        """Sends the request to the store, optionally with another head or body; returns the head of the response.

        Raises ConnectionError if the store closes the connection.
        """
        if self.proxy.on_change is None or self.request.operation not in CHANGES:
            return self._forward(head, body)
        with self.proxy._one_change:
            answer = self._forward(head, body)
            self.proxy.on_change(self.request)
        return answer

    def _forward(self, head: Head | None, body: Iterable[bytes] | None) -> Head:
        if self.proxy.amazon is None:
            return self.send_upstream(head or self.head, body)
        return self.proxy.amazon.forward(self, head or self.head, body)

    def send_upstream(self, head: Head, body: Iterable[bytes] | None) -> Head:
        """Like `forward`, without Amazon's rules."""
        upstream = self.connection.upstream()
        # the store may have answered without reading the whole body
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            upstream.send(head.without("expect").encode())
            for piece in self.body() if body is None else body:
                upstream.send(piece)
        return self.answer_of_store()

    def answer_of_store(self) -> Head:
        """Reads the head of the response. Raises ConnectionError."""
        answer = self.connection.upstream().head()
        if answer is None:
            raise ConnectionError("the store closed the connection instead of answering")
        self.request.upstream_status = answer.status()
        return answer

    def answer_body(self, answer: Head) -> Iterator[bytes]:
        """Reads the body of the store's response."""
        if self.head.first.startswith("HEAD ") or answer.status() in (204, 304):
            return iter(())
        if self._answer is not None:
            return iter([self._answer])
        return self.connection.upstream().body(answer.body_bytes())

    def read_answer(self, answer: Head) -> bytes:
        """Reads the whole body of the response, without the framing of chunks."""
        raw, text = b"".join(self.answer_body(answer)), b""
        while answer.body_bytes() is None and (size := int(raw.partition(b"\r\n")[0], 16)):
            rest = raw.partition(b"\r\n")[2]
            text, raw = text + rest[:size], rest[size + 2 :]
        return text if answer.body_bytes() is None else raw

    def replace_answer(self, answer: Head, body: bytes) -> Head:
        """Gives the response another body. Returns its head."""
        self._answer = body
        return answer.without("transfer-encoding").plus(Content_Length=str(len(body)))

    def relay(self, answer: Head, body: Iterable[bytes] | None = None) -> None:
        """Sends the store's response to the client, optionally with another body."""
        self.request.status = answer.status()
        self.client.send(answer.encode())
        for piece in self.answer_body(answer) if body is None else body:
            self.client.send(piece)

    def answer(
        self, status: int, body: bytes = b"", *, early: bool = False, **headers: str
    ) -> None:
        """Answers instead of the store. *early*: answer before the request's body is read, then close."""
        if not early:
            self.drain()
        head = Head(
            f"HTTP/1.1 {status} Injected",
            [("Content-Length", str(len(body))), ("Content-Type", "application/xml")],
        ).plus(**headers)
        if early:
            head = head.plus(Connection="close")
        self.request.status = status
        self.client.send(head.encode() + (b"" if self.request.method == "HEAD" else body))
        if early:
            self._linger()
            raise Ended

    def close_upstream(self) -> None:
        """Closes the connection to the store."""
        self.connection.close_upstream()

    def end(self) -> None:
        """Closes the client's connection (FIN)."""
        raise Ended

    def reset(self) -> None:
        """Resets the client's connection (RST)."""
        self.client.reset()
        raise Ended

    def pause(self, duration_s: float) -> None:
        """Waits *duration_s*, or until the proxy heals or closes."""
        self.connection.is_delayed = True
        self.proxy._healed.wait(duration_s)

    def hang(self) -> None:
        """Hangs until the client disconnects, or the proxy heals or closes; then resets the connection."""
        healed, self.connection.is_delayed = self.proxy._healed, True
        while not healed.wait(POLL_S):
            # do not read the rest of the request
            if self.client.is_closed_by_peer():
                break
        self.reset()

    def _counted(self, body: Iterator[bytes]) -> Iterator[bytes]:
        for piece in body:
            self.request.body_bytes += len(piece)
            yield piece

    def _linger(self) -> None:
        # closing with unread data sends a reset, and the client might not see the answer
        self.client.sock.shutdown(socket.SHUT_WR)
        self.client.sock.settimeout(LINGER_S)
        with contextlib.suppress(OSError):
            while self.client.sock.recv(1 << 16):
                pass


Fault = Callable[[Exchange], None]
