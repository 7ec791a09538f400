"""HTTP server for Amazon's client for HyperPod checkpoints (amzn-sagemaker-checkpointing).

    GET, POST, DELETE /v1/cp/namespaces/NAMESPACE
    GET, POST, DELETE /v1/cp/checkpoints/NAMESPACE/RANK/STEP
    GET               /v1/cp/checkpoints/NAMESPACE/latest?limit=N
    POST              /v1/cp/cluster/reset

Each connection has its own thread. There are at most `CONNECTIONS`.
"""

import itertools
import logging
import os
import re
import socket
import threading
from collections import deque
from collections.abc import Iterator
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Literal
from urllib.parse import parse_qs, unquote, urlsplit

import msgspec
import xxhash

from fs import presence
from fs.errors import CkptfsError
from mount.gateway import dcp_metadata
from mount.gateway.retention import StepRetention
from mount.gateway.shards import ABANDONED_S, BadName, NamespaceSettings, Shards, write_all

log = logging.getLogger("ckptfs.gateway")

CONNECTIONS = 512
IDLE_S = 600.0  # between reading the metadata and the data, a client can be busy planning
BUFFER_BYTES = 1 << 20  # stays in the processor's cache between receiving, hashing and writing
_ROUTES = (
    (re.compile(r"/v1/cp/namespaces/([^/]+)"), "namespace"),
    (re.compile(r"/v1/cp/checkpoints/([^/]+)/latest"), "latest"),
    (re.compile(r"/v1/cp/checkpoints/([^/]+)/([^/]+)/([^/]+)"), "checkpoint"),
    (re.compile(r"/v1/cp/cluster/reset"), "reset"),
)


class HttpError(Exception):
    """A request that is answered with an error."""

    def __init__(self, status: HTTPStatus, why: str) -> None:
        super().__init__(why)
        self.status = status


class ShardMeta(msgspec.Struct):
    """The header Shard-Meta. In JSON, the checksum is in base64."""

    checksum: bytes
    algorithm: Literal["xxh3_128"] = "xxh3_128"


class Gateway(ThreadingHTTPServer):
    """Serves *shards*. Without *may_reset*, namespaces cannot be deleted."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, address: tuple[str, int], shards: Shards, *, may_reset: bool) -> None:
        self.shards = shards
        self.retention = StepRetention(shards)
        self.may_reset = may_reset
        self._connection_slots = threading.Semaphore(CONNECTIONS)
        if ":" in address[0]:
            self.address_family = socket.AF_INET6
        super().__init__(address, Handler)

    def server_close(self) -> None:
        super().server_close()
        self.retention.close()

    def process_request(self, request: Any, client_address: Any) -> None:
        """Starts a thread for a connection; refuses it if there are too many."""
        if not self._connection_slots.acquire(blocking=False):
            log.warning("%s: refused: %d connections are open", client_address[0], CONNECTIONS)
            self.shutdown_request(request)
            return
        super().process_request(request, client_address)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._connection_slots.release()


class Handler(BaseHTTPRequestHandler):
    """Serves the requests of one connection."""

    server: Gateway
    protocol_version = "HTTP/1.1"
    server_version = "ckptfs"
    timeout = IDLE_S
    rbufsize = 0  # the body is read directly from the socket
    disable_nagle_algorithm = True

    def setup(self) -> None:
        super().setup()
        self._steps_read: set[tuple[str, str]] = set()
        self._body_bytes = 0  # bytes of the request's body that have not been received yet

    def _answer(self) -> None:
        path = urlsplit(self.path).path
        try:
            self._body_bytes = self._content_length()
            for pattern, name in _ROUTES:
                if match := pattern.fullmatch(path):
                    handle = getattr(self, f"_{self.command.lower()}_{name}", None)
                    if handle is None:
                        raise HttpError(
                            HTTPStatus.METHOD_NOT_ALLOWED,
                            f"{path}: {self.command} is not supported",
                        )
                    handle(*map(unquote, match.groups()))
                    return
            raise HttpError(HTTPStatus.NOT_FOUND, f"{path}: no such resource")
        except HttpError as error:
            self._refuse(error.status, str(error))
        except BadName as error:
            self._refuse(HTTPStatus.BAD_REQUEST, str(error))
        except (ConnectionError, TimeoutError) as error:
            log.warning("%s %s: connection lost: %s", self.command, path, error)
            self.close_connection = True
        except (CkptfsError, OSError) as error:
            log.error("%s %s: %s", self.command, path, error)
            self._refuse(HTTPStatus.INTERNAL_SERVER_ERROR, str(error))

    do_GET = do_POST = do_DELETE = _answer  # noqa: N815  (the names are http.server's)

    def _content_length(self) -> int:
        """Returns the length of the body. If it is unknown, so is the start of the next request."""
        if "Transfer-Encoding" in self.headers:
            self.close_connection = True
            raise HttpError(HTTPStatus.LENGTH_REQUIRED, "send the body with a Content-Length")
        text = self.headers.get("Content-Length", "0")
        if not text.isascii() or not text.isdigit():
            self.close_connection = True
            raise HttpError(HTTPStatus.BAD_REQUEST, f"Content-Length {text!r}: not a number")
        return int(text)

    def _query(self, name: str, default: int) -> int:
        text = parse_qs(urlsplit(self.path).query).get(name, [str(default)])[0]
        if not re.fullmatch(r"\d{1,9}", text):
            raise HttpError(HTTPStatus.BAD_REQUEST, f"{name}={text!r}: not a number")
        return int(text)

    # answers

    def _refuse(self, status: HTTPStatus, why: str) -> None:
        try:
            deque(self._pieces(), 0)  # the client reads the answer after it has sent everything
        except ConnectionError, TimeoutError:
            self.close_connection = True
            return
        self._reply(why.encode(), status, "text/plain; charset=utf-8")

    def _reply(
        self,
        body: bytes = b"{}",
        status: HTTPStatus = HTTPStatus.OK,
        kind: str = "application/json",
    ) -> None:
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        if self.close_connection:
            self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Logs one line for each request, at level debug."""
        log.debug("%s %s: %s", self.command, self.path, int(code) if code != "-" else code)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002  (the name is http.server's)
        log.warning(format, *args)

    # namespaces

    def _get_namespace(self, name: str) -> None:
        settings = self.server.shards.namespace(name)
        if settings is None:
            raise HttpError(HTTPStatus.NOT_FOUND, f"namespace {name!r} does not exist")
        self._reply(msgspec.json.encode(settings))

    def _post_namespace(self, name: str) -> None:
        settings = NamespaceSettings(self._query("num_ranks", 0), self._query("steps_retained", 3))
        self.server.shards.create_namespace(name, settings)
        self._reply()

    def _delete_namespace(self, name: str) -> None:
        self._require_reset()
        if not self.server.shards.delete_namespace(name):
            raise HttpError(HTTPStatus.NOT_FOUND, f"namespace {name!r} does not exist")
        log.warning("namespace %r deleted by a client", name)
        self._reply()

    def _post_reset(self) -> None:
        self._require_reset()
        self.server.shards.delete_all()
        log.warning("all namespaces deleted by a client")
        self._reply()

    def _require_reset(self) -> None:
        if not self.server.may_reset:
            why = "deleting namespaces is disabled; start the gateway without --no-reset"
            raise HttpError(HTTPStatus.FORBIDDEN, why)

    # checkpoints

    def _get_latest(self, name: str) -> None:
        steps = self.server.shards.latest(name, self._query("limit", 5))
        if not steps:
            raise HttpError(HTTPStatus.NOT_FOUND, f"namespace {name!r} has no complete checkpoint")
        self._reply(msgspec.json.encode(steps))

    def _post_checkpoint(self, name: str, rank: str, step: str) -> None:
        shards = self.server.shards
        path = shards.unfinished_path(name, rank, step)  # validates the names before receiving data
        if "Content-Length" not in self.headers:
            raise HttpError(HTTPStatus.LENGTH_REQUIRED, "send the body with a Content-Length")
        expected = self._expected_checksum()
        head = self._receive_head()
        is_metadata = dcp_metadata.is_metadata(head)
        metadata = shards.metadata_path(name, step)
        if is_metadata:
            unfinished = shards.unfinished_path(name, "0", step)
            path = unfinished.with_name(metadata.name) if presence.exists(unfinished) else metadata
        with shards.writing(path, outdated=None if is_metadata else metadata) as fd:
            if self._receive(fd, head) != expected:
                why = f"{name}, rank {rank}, step {step}: the data does not match its checksum; send it again"
                raise HttpError(HTTPStatus.BAD_REQUEST, why)
        if is_metadata:  # saved last, so the step is complete
            shards.record_sizes(name, step, int(rank), path)  # a job of N ranks saves it as rank N
            shards.finish_step(name, step)
            self.server.retention.apply(name)
        self._reply()

    def _expected_checksum(self) -> bytes:
        try:
            meta = msgspec.json.decode(self.headers.get("Shard-Meta", ""), type=ShardMeta)
        except msgspec.DecodeError as error:
            raise HttpError(HTTPStatus.BAD_REQUEST, f"Shard-Meta: {error}") from None
        return meta.checksum

    def _pieces(self, max_bytes: int = BUFFER_BYTES) -> Iterator[memoryview]:
        """Yields the rest of the request's body in pieces. Raises ConnectionError, TimeoutError."""
        buffer = memoryview(bytearray(min(max_bytes, self._body_bytes)))
        while self._body_bytes:
            count = self.connection.recv_into(buffer[: self._body_bytes])
            if not count:
                raise ConnectionError("closed by the client")
            self._body_bytes -= count
            yield buffer[:count]

    def _receive_head(self) -> bytes:
        head = b""
        while self._body_bytes and (left := dcp_metadata.HEAD_BYTES - len(head)):
            head += next(self._pieces(left))
        return head

    def _receive(self, fd: int, head: bytes) -> bytes:
        """Writes *head* and the rest of the body to a file; returns the checksum."""
        checksum = xxhash.xxh3_128()
        for piece in itertools.chain([memoryview(head)], self._pieces()):
            checksum.update(piece)
            write_all(fd, piece)
        return checksum.digest()

    def _get_checkpoint(self, name: str, rank: str, step: str) -> None:
        is_first = (name, step) not in self._steps_read
        self._steps_read.add((name, step))
        path = self.server.shards.find(name, rank, step, is_first=is_first)
        try:
            file = open(path, "rb")  # noqa: SIM115  (closed below)
        except FileNotFoundError:
            raise HttpError(
                HTTPStatus.NOT_FOUND, f"{name}, rank {rank}, step {step}: no such shard"
            ) from None
        with file:
            size = os.fstat(file.fileno()).st_size
            meta = ShardMeta(_checksum(file.fileno(), size))
            self.send_response(HTTPStatus.OK)
            self.send_header("Content-Type", "application/octet-stream")
            self.send_header("Content-Length", str(size))
            self.send_header("Shard-Meta", msgspec.json.encode(meta).decode())
            self.end_headers()
            if self.connection.sendfile(file, 0, size or None) != size:
                raise ConnectionError(f"{path} became shorter while it was sent")

    def _delete_checkpoint(self, name: str, rank: str, step: str) -> None:
        shards = self.server.shards
        if not shards.delete_shard(shards.find(name, rank, step, is_first=False)):
            raise HttpError(
                HTTPStatus.NOT_FOUND, f"{name}, rank {rank}, step {step}: no such shard"
            )
        self._reply()


def _checksum(fd: int, size: int) -> bytes:
    """Computes a file's checksum. ckptfs itself verifies data that it downloads.

    Reads instead of mapping the file: missing data is an error then, not a signal that kills the gateway.
    """
    checksum = xxhash.xxh3_128()
    buffer = memoryview(bytearray(min(BUFFER_BYTES, size)))
    at = 0
    while at < size:
        count = os.preadv(fd, [buffer[: size - at]], at)
        if not count:
            raise CkptfsError("the shard changed while it was read; try again")
        checksum.update(buffer[:count])
        at += count
    return checksum.digest()


def _sweep(shards: Shards) -> None:
    try:
        shards.sweep()
    except OSError as error:
        log.error("%s: cannot delete incomplete files: %s", shards.root, error)


def serve(directory: Path, address: tuple[str, int], *, may_reset: bool) -> None:
    """Serves until the process is terminated. Raises CkptfsError."""
    shards = Shards(directory)
    # Not now: on a new node, a walk through all steps takes longer than the first ranks wait.
    sweeper = threading.Timer(ABANDONED_S, _sweep, [shards])
    sweeper.daemon = True
    sweeper.start()
    try:
        gateway = Gateway(address, shards, may_reset=may_reset)
    except OSError as error:
        raise CkptfsError(
            f"{address[0]}:{address[1]}: {error.strerror}; choose another --listen"
        ) from error
    with gateway:
        log.info("serving %s at http://%s:%d", directory, *gateway.server_address[:2])
        gateway.serve_forever()
