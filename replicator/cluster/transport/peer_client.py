"""Sends requests to other nodes over pooled connections, and reads copies from them or the object store.

Invariants:
- Each call has a time limit; when it is exceeded the connection is closed. File contents may take longer while data
  keeps arriving (slow link, bandwidth limit), unless another node has the file too.
- A call ends when its node is no longer alive.
- A connection serves one call at a time and then returns to the pool.
- After a failure a node is not called for some time, so a dead node delays one reader, not all of them. A node that did
  not answer is then called by one reader at a time.
- A transfer that a node cuts short is repeated once before that node counts as failed. A node can only close the
  connection if a writer truncates the file in the middle of its answer.
- A node counts as late long before its calls time out (replicator.cluster.transport.lateness).
- Messages from peers are validated (replicator.cluster.transport.messages). Callers verify file contents with
  checksums.

Keys of replicas have the form NODE/INODE/VERSION after a NUL byte, with which keys of objects never begin.
"""

import contextlib
import functools
import socket
import ssl
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol, cast

import msgspec

from fs.cache.replica_reader import StillHashing
from fs.metadata.object_table import StoredObject
from fs.storage.base import (
    ObjectInfo,
    ObjectMissing,
    RangeReader,
    StoreError,
    StoreFailed,
    StoreRefused,
)
from fs.storage.checksums import MIN_BLOCK_BYTES, Digests, digest
from fs.storage.object_metadata import digests_as_metadata
from fs.storage.piece_tables import REPLICA_PREFIX
from fs.storage.range_sink import RangeSink, RangeStreamer
from fs.types import InodeNumber
from replicator.cluster.transport import messages
from replicator.cluster.transport.lateness import Lateness
from replicator.cluster.transport.link import Credentials
from replicator.cluster.transport.messages import (
    RECEIVE_BYTES,
    AnyMessage,
    Hello,
    ProtocolError,
    RefusalKind,
    encode,
    take_message,
)
from replicator.cluster.transport.record_streams import RecordSocket
from replicator.cluster.transport.records import KEYS_BYTES
from replicator.cluster.transport.tls import TlsContexts, names_of, require_records

CALL_S = 10.0  # time limit for an answer, and for the next bytes of a body
# a node answers AwaitBlock after this time, if it is still downloading the block
BLOCK_WAIT_S = 2.0
HASH_WAIT_S = 5.0  # for checksums that are being computed; less than CALL_S
MIN_BYTES_PER_S = 32 << 10  # for a whole body that no other node has
TCP_CONNECT_S = 2.0  # the kernel tries again after 1 s, and then only after 3 s
CONNECT_S = 3.0  # for each step of the handshake
POOL_PER_NODE = 128  # the most transfers by default
PAUSE_S = 2.0  # after a failure
MAX_PAUSE_S = 16.0  # after repeated timeouts
FAILURE_SHOWN_S = 120.0  # copies are retried at least every 30 s
MAX_FAILURES_SHOWN = 5

_Answered = tuple[AnyMessage, memoryview]  # a message, and the bytes that it announces
_ERRORS: dict[RefusalKind, type[StoreError]] = {
    RefusalKind.MISSING: ObjectMissing,
    RefusalKind.TEMPORARY: StoreFailed,
    RefusalKind.HASHING: StillHashing,
    RefusalKind.STORE: StoreRefused,
}


class PeerKey(NamedTuple):
    """A version of a file on a node."""

    node: str
    ino: InodeNumber
    version: int

    @classmethod
    def parse(cls, key: str) -> PeerKey:
        """Parses a key that `text` made."""
        node, ino, version = key.removeprefix(REPLICA_PREFIX).rsplit("/", 2)
        return cls(node, InodeNumber(int(ino)), int(version))

    @staticmethod
    def is_peer_key(key: str) -> bool:
        """Returns whether a key is that of a replica, not of an object."""
        return key.startswith(REPLICA_PREFIX)

    def text(self) -> str:
        return f"{REPLICA_PREFIX}{self.node}/{self.ino}/{self.version}"

    def as_copy(self, ino: int, size: int) -> StoredObject:
        """Describes the replica like an object in the store. *ino*: node id of the file on this node."""
        return StoredObject(self.text(), ino, self.version, size, str(self.version), 0)


class PeerConnection:
    """Blocking connection to one node. Raises OSError, ProtocolError.

    *on_bytes* is called whenever bytes have arrived.
    """

    def __init__(
        self,
        address: tuple[str, int],
        ours: Hello,
        node: str,
        credentials: Credentials,
        on_bytes: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_bytes = on_bytes
        self.address = address
        self.body_bytes = 0  # received in the running call
        self._received = bytearray()
        self._buffer = memoryview(bytearray(RECEIVE_BYTES))
        self._records: RecordSocket | None = None
        with contextlib.ExitStack() as on_error:
            plain = self._socket = socket.create_connection(address, timeout=TCP_CONNECT_S)
            on_error.callback(self.close)
            plain.settimeout(CONNECT_S)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if not isinstance(credentials, TlsContexts):
                credentials.check_server(plain)
            elif node not in self._start_tls(plain, credentials):
                raise ProtocolError(f"its certificate is not for node {node}")
            try:
                peer = ours.check(self.call(ours, CONNECT_S)[0])
            except ConnectionError:
                raise ProtocolError("refused the connection; its log says why") from None
            if peer.node != node:
                raise ProtocolError(f"node {peer.node} answers at the address of {node}")
            self._start_records()
            on_error.pop_all()

    def _start_tls(self, plain: socket.socket, contexts: TlsContexts) -> set[str]:
        """Returns the names in the server's certificate. Refuses a server without records."""
        encrypted = self._socket = contexts.client.wrap_socket(plain)
        require_records(encrypted.selected_alpn_protocol())
        return names_of(encrypted.getpeercert())

    def _start_records(self) -> None:
        """Receives the keys of the records, and leaves TLS."""
        tls = self._socket
        if isinstance(tls, ssl.SSLSocket):
            keys = memoryview(bytearray(KEYS_BYTES))
            self._receive_body(RangeSink(KEYS_BYTES, keys), time.monotonic() + CONNECT_S)
            self._socket = socket.socket(fileno=tls.detach())
            self._records = RecordSocket(self._socket, bytes(keys))

    def call(
        self,
        request: AnyMessage,
        timeout_s: float,
        sink: RangeSink | None = None,
        may_be_late: Callable[[], bool] = lambda: False,
    ) -> _Answered:
        """Sends a request. Returns the answer, and the bytes that it announces unless *sink* takes them.

        After *timeout_s*, *may_be_late* decides whether to continue while data keeps arriving.
        """
        deadline_s = time.monotonic() + timeout_s
        if self._records is None:
            self._socket.settimeout(timeout_s)
            self._socket.sendall(encode(request))
        else:
            self._records.send(encode(request))
        while (answer := take_message(self._received)) is None:
            self._received += self._buffer[: self._receive(self._buffer, deadline_s)]
        if not isinstance(answer, messages.Chunk):
            if sink is not None and not isinstance(answer, messages.Rejection):
                raise ProtocolError(f"unexpected answer: {type(answer).__name__}")
            return answer, memoryview(b"")
        if sink is None and isinstance(answer, messages.LongChunk):
            raise ProtocolError("unexpected answer: LongChunk")
        body = memoryview(bytearray(answer.size_bytes if sink is None else 0))
        sink = sink or RangeSink(len(body), body)
        if sink.size_bytes != answer.size_bytes:
            raise ProtocolError(f"sent {answer.size_bytes} bytes instead of {sink.size_bytes}")
        self._receive_body(sink, deadline_s, may_be_late)
        return answer, body

    def _receive_body(
        self, sink: RangeSink, deadline_s: float, may_be_late: Callable[[], bool] = lambda: False
    ) -> None:
        patience_s = min(sink.size_bytes, max(len(sink.window), MIN_BLOCK_BYTES)) / MIN_BYTES_PER_S
        last_s = deadline_s + patience_s
        for position in range(0, sink.size_bytes, len(sink.window)):
            if position and not position % MIN_BLOCK_BYTES:  # each block has its own time limits
                deadline_s = time.monotonic() + CALL_S
                last_s = deadline_s + patience_s
            window = sink.window[: sink.size_bytes - position]
            if filled := min(len(window), len(self._received)):
                window[:filled] = self._received[:filled]
                del self._received[:filled]
            while filled < len(window):
                if time.monotonic() >= deadline_s:
                    if not may_be_late():
                        raise TimeoutError("too slow")
                    deadline_s = last_s
                filled += self._receive(window[filled:], min(last_s, time.monotonic() + CALL_S))
                self.body_bytes = position + filled
            sink.take(position, window)
        self.body_bytes = sink.size_bytes

    def _receive(self, view: memoryview, deadline_s: float) -> int:
        left_s = deadline_s - time.monotonic()
        if left_s <= 0:
            raise TimeoutError("timed out")
        if self._records is None:
            self._socket.settimeout(left_s)
            if not (count := self._socket.recv_into(view)):
                raise ConnectionError("connection closed by peer")
        else:
            count = self._records.receive_into(view, left_s, is_due=view is not self._buffer)
        self._on_bytes()
        return count

    def abort(self) -> None:
        """Aborts a call that runs in another thread."""
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        self._socket.close()


_Call = Callable[[PeerConnection], _Answered]


class _Failure(NamedTuple):
    """The last failure of a node that has not answered since. *is_silent*: the time limit was exceeded.

    *life*: see `PeerDirectory.life_of`.
    """

    at_s: float
    pause_s: float
    reason: str
    is_silent: bool
    life: object


class PeerDirectory(Protocol):
    """Knows the other nodes. The client calls it from threads."""

    def address_of(self, node: str) -> tuple[str, int] | None:
        """Returns the address of a node; None if it is not alive."""

    def life_of(self, node: str) -> object:
        """Returns a value that changes when a node leaves, mounts again or gets a new lease."""

    def has_other(self, key: PeerKey) -> bool:
        """Returns whether another node holds a file too."""


class PeerClient:
    """Calls other nodes over pooled connections. Threads can share it. All requests raise StoreError.

    *store*: the object store, if there is one; `read_into` reads objects from it.
    """

    def __init__(
        self,
        ours: Hello,
        credentials: Credentials,
        directory: PeerDirectory,
        store: RangeReader | None = None,
    ) -> None:
        self._store = store
        self._ours = ours
        self._credentials = credentials
        self._directory = directory
        self._lock = threading.Lock()
        self._idle: defaultdict[str, list[PeerConnection]] = defaultdict(list)
        self._calling: dict[PeerConnection, str] = {}
        self._reading: set[PeerConnection] = set()  # those calls that receive file contents
        self._failures: dict[str, _Failure] = {}
        self._probing: set[str] = set()  # silent nodes that are being called now
        self._lateness = Lateness()
        self._received_bytes = 0

    @property
    def received_bytes(self) -> int:
        """The file contents that have arrived from other nodes, also in running calls."""
        with self._lock:
            running = (connection.body_bytes for connection in self._reading)
            return self._received_bytes + sum(running)

    def is_failing(self, node: str) -> bool:
        """Returns whether a node failed recently."""
        failure = self._failures.get(node)
        if failure is None:
            return False
        return time.monotonic() < failure.at_s + failure.pause_s or node in self._probing

    def is_late(self, node: str) -> bool:
        """Returns whether a node failed recently, or has stopped answering the running calls."""
        return self.is_failing(node) or self._lateness.is_late(node)

    def failures(self) -> dict[str, str]:
        """Returns some of the nodes that could not be read recently and have not rejoined since, with the reasons."""
        since_s = time.monotonic() - FAILURE_SHOWN_S
        with self._lock:
            failures = sorted(self._failures.items())
        recent = [
            (node, failure.reason)
            for node, failure in failures
            if failure.at_s > since_s and failure.life == self._directory.life_of(node)
        ]
        return dict(recent[:MAX_FAILURES_SHOWN])

    # fs.storage.base.RangeReader

    def url(self, key: str) -> str:
        if self._store is not None and not PeerKey.is_peer_key(key):
            return self._store.url(key)
        node, ino, version = PeerKey.parse(key)
        return f"version {version} of inode {ino} on node {node}"

    def head(self, key: str) -> ObjectInfo:
        if self._store is not None and not PeerKey.is_peer_key(key):
            return self._store.head(key)
        wanted = PeerKey.parse(key)
        digests = self.describe(wanted)
        meta = digests_as_metadata(digests)
        return ObjectInfo(key, digests.size, str(wanted.version), 0, meta)

    def read_into(self, key: str, offset: int, buffer: memoryview, etag: str | None) -> None:
        """Fills *buffer* with bytes of the file from *offset* on."""
        if self._store is not None and not PeerKey.is_peer_key(key):
            self._store.read_into(key, offset, buffer, etag)
        else:
            self.stream(key, offset, RangeSink(len(buffer), buffer), etag)

    def stream(self, key: str, offset: int, sink: RangeSink, etag: str | None) -> None:
        """Passes bytes of the file from *offset* on to *sink*."""
        if self._store is not None and not PeerKey.is_peer_key(key):
            cast(RangeStreamer, self._store).stream(key, offset, sink, etag)
            return
        wanted = PeerKey.parse(key)
        step_bytes = messages.MAX_RANGE_BYTES
        for start in range(0, sink.size_bytes, step_bytes):
            self._fetch(wanted, offset + start, sink.part(start, step_bytes))

    def _fetch(self, wanted: PeerKey, offset: int, sink: RangeSink) -> None:
        kind = messages.FetchRange if sink.size_bytes > messages.MAX_CHUNK_BYTES else messages.Fetch
        request = kind(*wanted[1:], offset, sink.size_bytes)

        def is_only_source() -> bool:
            return not self._directory.has_other(wanted)

        def fetch(connection: PeerConnection) -> _Answered:
            connection.body_bytes = 0
            with self._lock:
                self._reading.add(connection)
            try:
                return connection.call(request, CALL_S, sink, is_only_source)
            except OSError as error:
                if wanted.version == messages.GROWING and connection.body_bytes:
                    # the node has not failed if a writer there has truncated the file
                    raise StoreError(f"node {wanted.node}: {_explain(error)}") from None
                raise
            finally:
                with self._lock:
                    self._reading.remove(connection)
                    self._received_bytes += connection.body_bytes

        self._send(wanted.node, fetch, is_transfer=True)

    # other requests

    def describe(self, wanted: PeerKey) -> Digests:
        """Asks a node for the checksums of a file. Raises StillHashing after HASH_WAIT_S."""
        request, deadline_s = messages.Describe(*wanted[1:]), time.monotonic() + HASH_WAIT_S
        while True:
            try:
                found = self._ask(wanted.node, request, messages.Description)
                return Digests(found.size_bytes, found.block_bytes, found.blocks)
            except StillHashing:
                if time.monotonic() >= deadline_s:
                    raise

    def fetch_small(self, node: str, files: list[tuple[InodeNumber, int]]) -> list[bytes | None]:
        """Returns the verified contents of small files, by inode and version.

        None stands for a file that was not sent, or is damaged. `describe` and `read_into` then find the reason.
        """
        request = messages.FetchSmall(files)
        _, body = self._send(node, lambda connection: connection.call(request, CALL_S))
        try:
            sent = messages.decode_small_files(body, len(files))
        except ProtocolError as error:
            raise StoreError(f"node {node}: {error}") from None
        with self._lock:
            self._received_bytes += sum(len(file.data) for file in sent if file)
        return [file.data if file and digest(file.data) == file.whole else None for file in sent]

    def report_damage(self, wanted: PeerKey) -> None:
        """Notifies a node that its copy of a file is damaged."""
        self._ask(wanted.node, messages.ReportDamage(*wanted[1:]), messages.Done)

    def who_has_blocks(
        self, broker: str, ino: InodeNumber, version: int, offset: int, count: int
    ) -> tuple[str | None, int]:
        """Asks a broker which node has neighbouring blocks, and how many of them. None: read them from the source."""
        request = messages.WhoHasBlocks(ino, version, offset, count)
        answer = self._ask(broker, request, messages.ReadBlocksFrom)
        return answer.node, min(count, answer.count)

    def await_block(self, wanted: PeerKey, offset: int) -> bool:
        """Waits until a node has a block. False: it is still downloading it."""
        request = messages.AwaitBlock(*wanted[1:], offset)
        return self._ask(wanted.node, request, messages.Done, work_s=BLOCK_WAIT_S).is_complete

    def has_file(self, wanted: PeerKey, size: int) -> bool:
        """Returns whether a node has cached all *size* bytes of a file."""
        try:
            # only a node with the whole file confirms the block that begins at its end
            self._ask(wanted.node, messages.AwaitBlock(*wanted[1:], size), messages.Done)
        except ObjectMissing:
            return False
        return True

    def run_command(
        self, node: str, command: bytes, uid: int, groups: tuple[int, ...], timeout_s: float
    ) -> bytes:
        """Asks a node to run a command, and returns its answer."""
        request = messages.RunCommand(command, uid, groups)
        _, output = self._send(
            node, lambda connection: connection.call(request, timeout_s), work_s=timeout_s
        )
        return bytes(output)

    def ask(
        self, node: str, question: messages.Question, answer_type: object, work_s: float = 0.0
    ) -> Any:
        """Returns the answer of a node. *work_s*: the time limit, if a healthy node may not answer at once."""
        _, body = self._send(
            node, lambda connection: connection.call(question, work_s or CALL_S), work_s=work_s
        )
        try:
            return msgspec.msgpack.decode(body, type=answer_type)
        except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
            name = type(question).__name__
            raise StoreError(f"node {node}: invalid answer to {name}: {error}") from None

    def is_member(self, node: str) -> bool:
        """Returns whether a node is alive."""
        return self._directory.address_of(node) is not None

    def is_reachable(self, node: str, address: tuple[str, int]) -> bool:
        """Returns whether a node accepts a new connection. It need not be a member."""
        try:
            PeerConnection(address, self._ours, node, self._credentials).close()
        except OSError, ProtocolError:
            return False
        return True

    # connections

    def _ask[Answer: messages.Message](
        self,
        node: str,
        request: AnyMessage,
        kind: type[Answer],
        timeout_s: float = CALL_S,
        *,
        work_s: float = 0.0,
    ) -> Answer:
        """Sends a request and returns its answer, a *kind*."""
        answer, _ = self._send(
            node, lambda connection: connection.call(request, timeout_s), work_s=work_s
        )
        if not isinstance(answer, kind):
            raise StoreError(f"node {node}: unexpected answer: {type(answer).__name__}")
        return answer

    def _send(
        self, node: str, call: _Call, *, work_s: float = 0.0, is_transfer: bool = False
    ) -> _Answered:
        """Runs *call* with a connection to a node, unless it failed recently.

        *work_s*: how long a healthy node may need before it answers.
        """
        if node == self._ours.node:
            raise StoreError(f"node {node} is this node")
        life, address = self._directory.life_of(node), self._directory.address_of(node)
        if address is None:
            raise StoreError(f"node {node} is not alive")
        with self._lock:
            last = self._failures.get(node)
            if last is not None and self.is_failing(node):
                raise StoreError(f"node {node}: {last.reason}")
            is_probe = last is not None and last.is_silent
            if is_probe:
                self._probing.add(node)
        try:
            with self._lateness.expect_answer(node, work_s):
                answer, body = self._call(node, address, call, is_transfer=is_transfer)
            self._failures.pop(node, None)
        except (OSError, ProtocolError) as error:
            is_silent = isinstance(error, TimeoutError)
            pause_s = PAUSE_S
            if is_silent and is_probe and last is not None:
                pause_s = min(MAX_PAUSE_S, 2 * last.pause_s)
            reason = _explain(error)
            self._failures[node] = _Failure(time.monotonic(), pause_s, reason, is_silent, life)
            raise StoreError(f"node {node}: {reason}") from None
        finally:
            if is_probe:
                self._probing.discard(node)
        if isinstance(answer, messages.Rejection):
            raise _ERRORS[answer.kind](answer.reason)
        return answer, body

    def _call(
        self, node: str, address: tuple[str, int], call: _Call, *, is_transfer: bool
    ) -> _Answered:
        """Tries an idle connection, which the peer may have closed, and then a new one."""
        with self._lock:
            idle = self._idle[node].pop() if self._idle[node] else None
        if idle is not None:
            try:
                return self._use(node, idle, call)
            except (OSError, ProtocolError) as error:
                with self._lock:  # a firewall forgets them together
                    others = self._idle.pop(node, [])
                for other in others:
                    other.close()
                if isinstance(error, TimeoutError) or self._directory.address_of(node) is None:
                    raise
        on_bytes = functools.partial(self._lateness.note_bytes, node)
        connect = functools.partial(
            PeerConnection, address, self._ours, node, self._credentials, on_bytes
        )
        connection = connect()
        try:
            return self._use(node, connection, call)
        except ConnectionError:
            if not is_transfer or self._directory.address_of(node) != address:
                raise
        # if the file was truncated meanwhile, a healthy node now says that it no longer has this version
        return self._use(node, connect(), call)

    def _use(self, node: str, connection: PeerConnection, call: _Call) -> _Answered:
        """Runs *call*, and keeps the connection if that succeeds."""
        has_answered = False
        with self._lock:
            self._calling[connection] = node
        try:
            answered = call(connection)
            has_answered = True
            return answered
        finally:
            with self._lock:
                del self._calling[connection]
                idle = self._idle[node]
                is_kept = has_answered and len(idle) < POOL_PER_NODE
                if is_kept:
                    idle.append(connection)
            if not is_kept:
                connection.close()

    def members_changed(self) -> None:
        """Ends the calls to nodes that have died or restarted. They would wait until their time limit."""
        with self._lock:
            calling = list(self._calling.items())
            for node, idle in self._idle.items():
                while idle and idle[0].address != self._directory.address_of(node):
                    idle.pop(0).close()
        for connection, node in calling:
            if self._directory.address_of(node) != connection.address:
                connection.abort()

    def close(self) -> None:
        with self._lock:
            idle, self._idle = self._idle, defaultdict(list)
        for connections in idle.values():
            for connection in connections:
                connection.close()


def _explain(error: BaseException) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not accepted ({error.verify_message}): all nodes need certificates of the same CA"
    if isinstance(error, ssl.SSLError):
        if error.reason == "WRONG_VERSION_NUMBER":
            return "does not use TLS: all nodes need --tls"
        return f"TLS: {error.reason or error}"
    return str(error) or type(error).__name__
