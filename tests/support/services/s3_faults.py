"""Faults between an S3 client and its store for tests.support.services.fault_proxy. Each is a function of one
exchange.

After a "stored" fault, the store has executed the request and only the response is damaged. Other faults block or
damage the request.
"""

import calendar
import time
from collections.abc import Callable, Iterable, Iterator
from email.utils import formatdate

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from tests.support.services.exchange import Exchange, Fault
from tests.support.services.http_wire import Head
from tests.support.services.s3_requests import Request

SKEW_ALLOWED_S = 15 * 60  # like S3 and Ceph


def error_xml(code: str, message: str) -> bytes:
    """Builds the XML body of an error response."""
    text = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"
    return b'<?xml version="1.0" encoding="UTF-8"?>\n' + text.encode()


# refusals


def answer(
    status: int, code: str, message: str = "Injected", *, early: bool = False, **headers: str
) -> Fault:
    """Answers instead of the store. *early*: answer before the request's body is sent, and close the connection."""

    def answered(exchange: Exchange) -> None:
        exchange.answer(status, error_xml(code, message), early=early, **headers)

    return _named(answered, code)


def slow_down(*, early: bool = False) -> Fault:
    """Answers 503 SlowDown, like an overloaded store."""
    return answer(503, "SlowDown", "Please reduce your request rate.", early=early)


def internal_error() -> Fault:
    """Answers 500 InternalError."""
    return answer(500, "InternalError", "We encountered an internal error. Please try again.")


def access_denied() -> Fault:
    """Answers 403 AccessDenied, as a policy of the user or bucket would."""
    return answer(403, "AccessDenied", "Access Denied")


def no_such_bucket() -> Fault:
    """Answers 404 NoSuchBucket."""
    return answer(404, "NoSuchBucket", "The specified bucket does not exist")


def expired_token() -> Fault:
    """Answers 400 ExpiredToken. To refuse until the credentials change: `when=signed_by(KEY), times=None`."""
    return answer(400, "ExpiredToken", "The provided token has expired.")


def signed_by(access_key: str) -> Callable[[Request], bool]:
    """Returns a condition for `when`: requests signed with these credentials."""
    return lambda request: request.access_key == access_key


def error_in_success(*, stored: bool, keepalive: bool = False) -> Fault:
    """Answers 200 with an <Error> in the body, as S3 does if an error occurs after it has sent the head.

    *stored*: the store has executed the request. *keepalive*: send white space in chunks before the error, as S3 does
    while it works.
    """

    def error_inside_success(exchange: Exchange) -> None:
        if stored:
            _swallow(exchange)
        else:
            exchange.drain()
        body = error_xml("InternalError", "We encountered an internal error. Please try again.")
        if not keepalive:
            exchange.answer(200, body)
            return
        declaration, _, rest = body.partition(b"\n")
        pieces = [declaration + b"\n", b"\n", b"      ", rest]
        framed = [b"%x\r\n%s\r\n" % (len(piece), piece) for piece in pieces] + [b"0\r\n\r\n"]
        chunked = [("Transfer-Encoding", "chunked"), ("Content-Type", "application/xml")]
        exchange.relay(Head("HTTP/1.1 200 OK", chunked), framed)

    return error_inside_success


def stored_then(status: int = 503, code: str = "SlowDown") -> Fault:
    """Lets the store execute the request, but reports a failure to the client."""

    def stored_but_refused(exchange: Exchange) -> None:
        _swallow(exchange)
        exchange.answer(status, error_xml(code, "Injected"))

    return stored_but_refused


# connections


def reset_before_body() -> Fault:
    """Resets the connection after the head of the request."""
    return lambda exchange: exchange.reset()


def reset_in_body(after_bytes: int) -> Fault:
    """Resets the connection in the middle of the request's body, for the client and the store."""

    def reset_within_body(exchange: Exchange) -> None:
        exchange.connection.upstream().send(exchange.head.without("expect").encode())
        for piece in first_bytes(exchange.body(), after_bytes):
            exchange.connection.upstream().send(piece)
        exchange.reset()

    return reset_within_body


def reset_after_body() -> Fault:
    """Resets the connection after the whole request, without sending it to the store."""

    def reset_unstored(exchange: Exchange) -> None:
        exchange.drain()
        exchange.reset()

    return reset_unstored


def reset_when_stored() -> Fault:
    """Lets the store execute the request, then resets the connection instead of answering."""

    def reset_stored(exchange: Exchange) -> None:
        _swallow(exchange)
        exchange.reset()

    return reset_stored


def reset_in_answer(after_bytes: int) -> Fault:
    """Resets the connection in the middle of the response's body."""

    def reset_within_answer(exchange: Exchange) -> None:
        reply = exchange.forward()
        exchange.relay(reply, first_bytes(exchange.answer_body(reply), after_bytes))
        time.sleep(0.05)  # a reset discards data that was sent just before
        exchange.reset()

    return reset_within_answer


def black_hole() -> Fault:
    """Keeps the connection open without reading or answering, until the client disconnects or the proxy heals."""
    return lambda exchange: exchange.hang()


def black_hole_when_stored() -> Fault:
    """Lets the store execute the request, but never answers the client."""

    def hang_stored(exchange: Exchange) -> None:
        _swallow(exchange)
        exchange.hang()

    return hang_stored


def stall_in_answer(after_bytes: int) -> Fault:
    """Sends the beginning of the response's body, then hangs."""

    def stall_within_answer(exchange: Exchange) -> None:
        reply = exchange.forward()
        exchange.relay(reply, first_bytes(exchange.answer_body(reply), after_bytes))
        exchange.hang()

    return stall_within_answer


def slow(delay_s: float = 0.0, bytes_per_s: float | None = None) -> Fault:
    """Delays the request by *delay_s* and limits bodies in both directions to *bytes_per_s*."""

    def slowed(exchange: Exchange) -> None:
        exchange.pause(delay_s)
        reply = exchange.forward(body=_paced(exchange, exchange.body(), bytes_per_s))
        exchange.relay(reply, _paced(exchange, exchange.answer_body(reply), bytes_per_s))

    return slowed


# bytes


def truncate_request(after_bytes: int, *, consistent: bool = False) -> Fault:
    """Sends only the beginning of the body to the store, then closes both connections.

    *consistent*: adjust Content-Length, so that the store may accept the body as complete.
    """

    def truncated_request(exchange: Exchange) -> None:
        body = first_bytes(exchange.body(), after_bytes)
        if consistent:
            length = min(after_bytes, exchange.head.body_bytes() or 0)
            reply = exchange.forward(exchange.head.plus(Content_Length=str(length)), body)
            exchange.drain()
            exchange.relay(reply)
            return
        exchange.connection.upstream().send(exchange.head.without("expect").encode())
        for piece in body:
            exchange.connection.upstream().send(piece)
        exchange.close_upstream()
        exchange.drain()
        exchange.end()

    return truncated_request


def truncate_answer(after_bytes: int, *, consistent: bool = False) -> Fault:
    """Sends only the beginning of the response's body to the client, then closes the connection.

    *consistent*: adjust Content-Length, like a proxy that caches an incomplete response.
    """

    def truncated_answer(exchange: Exchange) -> None:
        reply = exchange.forward()
        body = first_bytes(exchange.answer_body(reply), after_bytes)
        length = min(after_bytes, reply.body_bytes() or 0)
        # announce the close; otherwise the client may already send its next request over this connection
        head = reply.plus(Content_Length=str(length), Connection="close") if consistent else reply
        exchange.relay(head, body)
        exchange.end()

    return truncated_answer


def flip_byte_of_request(offset: int) -> Fault:
    """Corrupts one byte of the request's body."""

    def damaged_request(exchange: Exchange) -> None:
        exchange.relay(exchange.forward(body=flipped(exchange.body(), offset)))

    return damaged_request


def flip_byte_of_answer(offset: int) -> Fault:
    """Corrupts one byte of the response's body."""

    def damaged_answer(exchange: Exchange) -> None:
        reply = exchange.forward()
        exchange.relay(reply, flipped(exchange.answer_body(reply), offset))

    return damaged_answer


# clocks


def clock_skew(skew_s: float, access_key: str, secret_key: str, region: str = "us-east-1") -> Fault:
    """Simulates a store whose clock is *skew_s* ahead of this machine's. Use with `times=None` for every request.

    It refuses requests whose signature is more than 15 minutes off its own time. Others are signed again with this
    machine's time, which the real store uses.
    """
    signer = Credentials(access_key, secret_key)

    def skewed(exchange: Exchange) -> None:
        now_s = time.time() + skew_s
        date = formatdate(now_s, usegmt=True)
        signed_s = _signing_time(exchange.request.headers.get("x-amz-date", ""))
        if abs(now_s - signed_s) > SKEW_ALLOWED_S:
            text = "The difference between the request time and the current time is too large."
            exchange.answer(403, error_xml("RequestTimeTooSkewed", text), Date=date)
            return
        reply = exchange.forward(resigned(exchange.head, signer, region))
        exchange.relay(reply.plus(Date=date))

    return skewed


def resigned(head: Head, signer: Credentials, region: str) -> Head:
    """Signs the request again with *signer* and the current time. Keeps the hash of its body."""
    method, target, _ = head.first.split(" ", 2)
    names = head.get("authorization").partition("SignedHeaders=")[2].split(",")[0].split(";")
    signed = {name: head.get(name) for name in names if name != "x-amz-date"}
    request = AWSRequest(method, f"http://{head.get('host')}{target}", headers=signed)
    request.context["body_hash"] = head.get("x-amz-content-sha256")
    _BelievingAuth(signer, "s3", region).add_auth(request)
    return head.plus(
        Authorization=request.headers["Authorization"], X_Amz_Date=request.headers["X-Amz-Date"]
    )


class _BelievingAuth(S3SigV4Auth):  # type: ignore[misc]
    """A signer that takes the hash of the body from the original request and the time from this machine."""

    def _modify_request_before_signing(self, request: AWSRequest) -> None:
        # do not use botocore's clock, which a test may have changed
        request.context["timestamp"] = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        super()._modify_request_before_signing(request)

    def payload(self, request: AWSRequest) -> str:
        return str(request.context["body_hash"])


def _signing_time(text: str) -> float:
    try:
        return calendar.timegm(time.strptime(text, "%Y%m%dT%H%M%SZ"))
    except ValueError:
        return 0.0


# bodies


def first_bytes(body: Iterable[bytes], count: int) -> Iterator[bytes]:
    """Yields the first *count* bytes of a body."""
    for piece in body:
        yield piece[:count]
        count -= len(piece)
        if count <= 0:
            return


def flipped(body: Iterable[bytes], offset: int) -> Iterator[bytes]:
    """Yields a body with the lowest bit of one byte flipped."""
    for piece in body:
        if 0 <= offset < len(piece):
            piece = piece[:offset] + bytes([piece[offset] ^ 1]) + piece[offset + 1 :]
        offset -= len(piece)
        yield piece


def _paced(exchange: Exchange, body: Iterable[bytes], bytes_per_s: float | None) -> Iterator[bytes]:
    for piece in body:
        for start in range(0, len(piece), 16 << 10):
            part = piece[start : start + (16 << 10)]
            if bytes_per_s:
                exchange.pause(len(part) / bytes_per_s)
            yield part


def _swallow(exchange: Exchange) -> None:
    """Reads and discards the store's response."""
    for _ in exchange.answer_body(exchange.forward()):
        pass


def _named(fault: Fault, name: str) -> Fault:
    fault.__qualname__ = name
    return fault
