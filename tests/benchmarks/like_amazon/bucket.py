"""Serves a bucket on loopback with the timing of Amazon S3: each request is slow, and the total has no limit.

The times are those of Amazon's performance guidelines, and of the documentation of its client aws-c-s3.
"""

import contextlib
import ctypes
import math
import multiprocessing
import signal
import socket
import socketserver
import threading
import time
from collections.abc import Iterator
from email.utils import formatdate
from multiprocessing.managers import BaseManager

from tests.benchmarks.like_amazon.objects import (
    Answer,
    Contents,
    Objects,
    Refusal,
    size_of,
    xml,
    xml_answer,
)
from tests.benchmarks.like_amazon.traffic import Served
from tests.support.services import certificates
from tests.support.services.http_wire import Head, Stream
from tests.support.services.s3_requests import Request, request_of

FIRST_BYTE_S = 0.075
PART_S = 0.2  # from the last byte of a part to its answer
STALL_S, PARTS_PER_STALL = 5.0, 1000
BYTES_PER_S = 85e6  # of one connection, and of one copy
PIECE_BYTES = 1 << 20
PR_SET_PDEATHSIG = 1


class SlowBucket:
    """Answers for any name of a bucket, with and without TLS. It takes no time until `set_slowdown` is called."""

    def __init__(self) -> None:
        self._objects, self._remembered = Objects({}), {}
        self._log: list[Served] = []
        self._lock = threading.Lock()
        self._slowdown, self._parts, self._bytes_until_stall = 0.0, 0, math.inf
        self._urls = {has_tls: self._listen(has_tls) for has_tls in (False, True)}

    def url(self, has_tls: bool) -> str:
        return self._urls[has_tls]

    def set_slowdown(self, factor: float) -> None:
        """Multiplies all of Amazon's times."""
        self._slowdown = factor

    def stall_after(self, size_bytes: float) -> None:
        """Stalls the one request with which this many further bytes have been uploaded."""
        self._bytes_until_stall = size_bytes

    def log_since(self, time_s: float) -> list[Served]:
        """Returns the requests that have begun or ended since then, or still run."""
        return [request for request in self._log if request.ended_s >= time_s]

    def fill(self, keys: list[str]) -> None:
        """Adds small objects."""
        with self._lock:
            self._objects.fill(keys)

    def remember(self) -> None:
        with self._lock:
            self._remembered = dict(self._objects.blobs)

    def restore(self) -> None:
        """Returns to the objects that the bucket had at `remember`."""
        with self._lock:
            self._objects = Objects(dict(self._remembered))

    def erase(self) -> None:
        with self._lock:
            self._objects, self._remembered = Objects({}), {}

    def _listen(self, has_tls: bool) -> str:
        def serve(connection: socket.socket, *_: object) -> None:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with contextlib.suppress(OSError):  # clients close connections at any time
                if has_tls:
                    connection = context.wrap_socket(connection, server_side=True)
                with connection:
                    stream = Stream(connection)
                    while head := stream.head():
                        self._serve(stream, head)

        context, server = certificates.server_context(), _Server(("127.0.0.1", 0), serve)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        return f"{'https' if has_tls else 'http'}://127.0.0.1:{server.server_address[1]}"

    def _serve(self, stream: Stream, head: Head) -> None:
        request = request_of(head, len(self._log) + 1, time.monotonic())
        key = request.key or request.query.get("prefix", "")
        self._log.append(served := Served(request.operation, key, request.at_s))
        try:
            answer = self._execute(stream, request, _read_body(stream, head), served)
            served.status = answer.status
            if request.operation == "get_object":
                served.size_bytes = size_of(answer.contents)
            self._send(stream, request, answer)
        finally:
            served.ended_s = time.monotonic()

    def _execute(
        self, stream: Stream, request: Request, contents: Contents, served: Served
    ) -> Answer:
        """Waits as long as Amazon would, and then executes the request."""
        try:
            if "x-amz-copy-source" in request.headers:
                contents = self._objects.source_of_copy(request)
            served.size_bytes = size_of(contents)
            _sleep_until(request.at_s + self._slowdown * served.size_bytes / BYTES_PER_S)
            answer_s = time.monotonic() + self._slowdown * self._latency_s(served)
            while (rest_s := answer_s - time.monotonic()) > 0:
                time.sleep(min(rest_s, PART_S))
                if stream.is_closed_by_peer():
                    raise ConnectionError("the client has given up")
            with self._lock:
                return self._objects.execute(request, contents)
        except Refusal as refusal:
            status, code = refusal.args
            return xml_answer(xml("Error", Code=code, Message=code), status)

    def _latency_s(self, served: Served) -> float:
        with self._lock:
            if served.operation in ("put_object", "upload_part"):
                self._bytes_until_stall -= served.size_bytes
                if self._bytes_until_stall <= 0:
                    self._bytes_until_stall = math.inf
                    return STALL_S
            if served.operation != "upload_part":
                return FIRST_BYTE_S
            self._parts += 1
            return PART_S if self._parts % PARTS_PER_STALL else STALL_S

    def _send(self, stream: Stream, request: Request, answer: Answer) -> None:
        headers = answer.headers | {
            "Content-Length": str(size_of(answer.contents)),
            "Date": formatdate(usegmt=True),
            "Server": "AmazonS3",
        }
        if checksum := request.headers.get("x-amz-checksum-crc32"):
            headers["x-amz-checksum-crc32"] = checksum
        stream.send(Head(f"HTTP/1.1 {answer.status} -", list(headers.items())).encode())
        due_s = time.monotonic()
        for view in answer.contents if request.method != "HEAD" else ():
            for offset in range(0, len(view), PIECE_BYTES):
                piece = view[offset : offset + PIECE_BYTES]
                due_s += self._slowdown * len(piece) / BYTES_PER_S
                _sleep_until(due_s)
                stream.send(piece)


class _Server(socketserver.ThreadingTCPServer):
    request_queue_size, daemon_threads = 1024, True


class _BucketProcess(BaseManager):
    pass


_BucketProcess.register("SlowBucket", SlowBucket)


@contextlib.contextmanager
def start_bucket() -> Iterator[SlowBucket]:
    """Runs the bucket in its own process, so that the caller has no threads when it forks. Yields a proxy."""
    process = _BucketProcess(ctx=multiprocessing.get_context("fork"))
    process.start(ctypes.CDLL(None).prctl, (PR_SET_PDEATHSIG, signal.SIGKILL))
    with process:
        yield process.SlowBucket()


def _sleep_until(time_s: float) -> None:
    if (rest_s := time_s - time.monotonic()) > 0:
        time.sleep(rest_s)


def _read_body(stream: Stream, head: Head) -> Contents:
    if head.get("expect"):
        stream.send(b"HTTP/1.1 100 Continue\r\n\r\n")
    body = b"".join(stream.body(head.body_bytes()))
    if "aws-chunked" not in head.get("content-encoding"):
        return [memoryview(body)]
    # Each chunk is "SIZE[;SIGNATURE]\r\nDATA\r\n". The last has no data.
    chunks, offset = [], 0
    while True:
        data_at = body.index(b"\r\n", offset) + 2
        if not (size := int(body[offset:data_at].partition(b";")[0], 16)):
            return chunks
        chunks.append(memoryview(body)[data_at : data_at + size])
        offset = data_at + size + 2
