"""etcd client: requests, transactions and watches, with failover between endpoints.

Invariants:
- Every request ends within its time limit. Unavailable means that the outcome is unknown: a transaction may or may not
  have committed. Its compares must make it safe to find out (replicator.cluster.names.requests.transactions).
- Nothing blocks the event loop: requests and watches wait in it (replicator.cluster.etcd_connections).
- A watch delivers every change since a revision, in order, or ends with an exception that says why.
- A watch stays open, and never resumes from an old revision. For that, etcd would read all later changes of all keys
  while it blocks every write.
- `follow` misses nothing: after any failure (a broken watch, compacted history, etcd restored from a backup) it reads
  the whole range again. So only one node follows large ranges, such as all names.
"""

import contextlib
import copy
import logging
import math
import random
import re
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import trio
import urllib3

from fs.errors import CkptfsError
from fs.threads import run_in_thread
from replicator.cluster.etcd_connections import CallFailed, Connection, Connections
from replicator.cluster.etcd_messages import METHODS, WATCH, InvalidMessage
from replicator.cluster.transport.tls import etcd_context

log = logging.getLogger("ckptfs.etcd")

REQUEST_S = 1.5
WATCH_CONNECT_S = 2.0
RETRY_S = 0.3  # pause after an error
GIVE_UP_S = 3.0  # a new leader takes 1 to 2 s
HASH_S = 60.0  # it reads the whole database
REQUESTS_AT_ONCE = 32
# A watch is tested after a random time in this range: a broken link may not report an error, and nginx ends a stream
# after 60 s without data in either direction.
WATCH_TEST_S = (15.0, 45.0)
WATCH_ANSWER_S = 10.0
RECENT_REVISIONS = 1000
PAGE_KEYS = 2000
DELIVERED_AT_ONCE = 128  # changed keys; a larger message of etcd is not divided
ENDPOINTS = "etcd.json"  # beside the certificates, if ckptfs runs etcd: its current endpoints
# gRPC codes after which the same request can succeed: no answer, cancelled, unknown, deadline, exhausted, aborted,
# unavailable
_TRANSIENT_CODES = {0, 1, 2, 4, 8, 10, 14}
_LOGIN_ERRORS = ("user name is empty", "etcdserver: permission denied")
# etcd and its proxy refuse a watch of an empty range at once, and keep the stream. A PING would end at a proxy, and
# that of etcd 3.4 allows one in five minutes. That proxy does not answer a request for progress either.
_WATCH_TEST = WATCH.request.encode({"create_request": {"key": b"/", "range_end": b"/"}})

Endpoint = tuple[str, int]


class EtcdError(CkptfsError):
    """etcd rejects a request, and would reject it again."""


class Unavailable(EtcdError):
    """No endpoint answers, or etcd has no quorum."""


class NoAnswer(Unavailable):
    """A request has used up its time. Unlike a refusal, that may be only a pause."""


class OutOfSpace(Unavailable):
    """etcd answers, but refuses every write until an operator frees space and clears the NOSPACE alarm."""

    def __init__(self) -> None:
        super().__init__("etcd is out of space and refuses all changes")


class NeedsLogin(Unavailable):
    """etcd answers, but only to its own users."""

    def __init__(self) -> None:
        super().__init__(
            "etcd has authentication with users and roles (RBAC) enabled, which ckptfs does not support: "
            "use an etcd that admits clients by their certificate alone (docs/security.md)"
        )


class WentBack(Unavailable):
    """etcd answers with an older revision than before: it was restored from a backup, or has lost its data."""

    def __init__(self) -> None:
        super().__init__("etcd has reverted to an earlier state")


class Compacted(EtcdError):
    """The requested revisions were compacted; *revision* is the oldest that is left (0: unknown)."""

    def __init__(self, revision: int) -> None:
        super().__init__(f"etcd has compacted its history before revision {revision}")
        self.revision = revision


class Kv(NamedTuple):
    """A key, its value (None: it does not exist) and the revision of its last change."""

    key: bytes
    value: bytes | None
    revision: int


# Delays changes that have just arrived. The function that it gets reads further ones, without waiting.
Gather = Callable[[list[Kv], Callable[[], list[Kv]]], Awaitable[None]]


class DatabaseStatus(NamedTuple):
    """Size of the database of one etcd member, including its history. *is_full*: the NOSPACE alarm is raised."""

    revision: int
    used_bytes: int
    is_full: bool


class HistoryHash(msgspec.Struct):
    """The checksum of all keys and values of one member, from its last compaction up to some revision."""

    hash: int = 0
    compact_revision: int = 0


class TxnResult(NamedTuple):
    """Result of a transaction. *found*, *counts*: the keys found by each read of the executed branch."""

    succeeded: bool
    revision: int
    found: list[list[Kv]]
    counts: tuple[int, ...] = ()


class Txn:
    """Builds a transaction: requirements, and operations that run if all of them hold."""

    def __init__(self) -> None:
        self._compare: list[dict[str, Any]] = []
        self._success: list[tuple[str, dict[str, Any]]] = []
        self._failure: list[tuple[str, dict[str, Any]]] = []

    def _require(
        self,
        target: str,
        key: bytes,
        range_end: bytes | None = None,
        result: str = "EQUAL",
        **operand: str | bytes,
    ) -> Txn:
        self._compare.append(
            _range(key, range_end) | {"target": target, "result": result} | operand
        )
        return self

    def require_absent(self, key: bytes, range_end: bytes | None = None) -> Txn:
        """Requires that *key* does not exist; with *range_end*, that no key of the range exists."""
        return self._require("CREATE", key, range_end, create_revision="0")

    def require_present(self, key: bytes) -> Txn:
        return self._require("CREATE", key, result="GREATER", create_revision="0")

    def require_value(self, key: bytes, value: bytes) -> Txn:
        return self._require("VALUE", key, value=value)

    def require_lease(self, key: bytes, lease: int) -> Txn:
        """Requires that the key exists, and ends with this lease."""
        return self.require_present(key)._require("LEASE", key, lease=str(lease))

    def require_revision(self, key: bytes, revision: int) -> Txn:
        """Requires that the key was last changed at this revision (0: it does not exist)."""
        return self._require("MOD", key, mod_revision=str(revision))

    def put(self, key: bytes, value: bytes, lease: int = 0) -> Txn:
        """Sets a key. It is deleted when *lease* ends."""
        request: dict[str, Any] = {"key": key, "value": value}
        if lease:
            request["lease"] = str(lease)
        self._success.append(("request_put", request))
        return self

    def delete(self, key: bytes, range_end: bytes | None = None) -> Txn:
        """Deletes a key, or all keys from *key* up to *range_end* (exclusive)."""
        self._success.append(("request_delete_range", _range(key, range_end)))
        return self

    def get(
        self,
        key: bytes,
        range_end: bytes | None = None,
        *,
        on_failure: bool = False,
        limit: int = 0,
        count_only: bool = False,
        after_revision: int = 0,
    ) -> Txn:
        """Reads a key or a range if all requirements hold; with *on_failure*, if one does not.

        *limit*: maximum number of keys (0: all). *count_only*: return only how many there are. *after_revision*:
        return only keys that were changed later. The count is always that of the whole range.
        """
        request = _range(key, range_end)
        if limit:
            request["limit"] = str(limit)
        if count_only:
            request["count_only"] = True
        if after_revision:
            request["min_mod_revision"] = str(after_revision + 1)
        (self._failure if on_failure else self._success).append(("request_range", request))
        return self

    def as_request(self, prefix: bytes = b"") -> dict[str, Any]:
        """Returns the request, with *prefix* before each key."""
        success, failure = (
            [{kind: _add_prefix(prefix, request)} for kind, request in branch]
            for branch in (self._success, self._failure)
        )
        compare = [_add_prefix(prefix, request) for request in self._compare]
        return {"compare": compare, "success": success, "failure": failure}


class _Failover:
    """Chooses the endpoint for all requests and watches of a client. *watches*: the endpoint of each that waits.

    *directory*: its file ENDPOINTS, if there is one, replaces *endpoints*, and is read again after each failure.
    """

    def __init__(self, endpoints: Sequence[Endpoint], directory: Path | None) -> None:
        self._directory = directory
        self.endpoints = self._read() or list(endpoints)
        self.preferred = self.endpoints[0]
        self.watches: dict[trio.CancelScope, Endpoint] = {}
        self._served_s = -math.inf  # the last answer of the preferred endpoint that needed a quorum

    def _read(self) -> list[Endpoint]:
        return [] if self._directory is None else read_endpoints(self._directory)

    def failed(self, endpoint: Endpoint, reason: str) -> None:
        """Stays with a member that has only lost a request in an election: the next one may be the dead leader."""
        is_serving = reason == _TIMED_OUT and trio.current_time() < self._served_s + REQUEST_S / 2
        if endpoint == self.preferred and not is_serving and "leader changed" not in reason:
            known = self.endpoints = self._read() or self.endpoints
            after = known.index(endpoint) + 1 if endpoint in known else 0
            self.preferred = known[after % len(known)]

    def answered(self, endpoint: Endpoint, path: str) -> None:
        """Ends the watches on endpoints that have failed: a silent member would leave them waiting."""
        if endpoint == self.preferred:
            if path.startswith("/kv/"):
                self._served_s = trio.current_time()
            for scope, watched in self.watches.items():
                if watched != endpoint:
                    scope.cancel()


def read_endpoints(directory: Path) -> list[Endpoint]:
    """Reads the file ENDPOINTS in a directory of certificates. Returns nothing if that fails."""
    try:
        return msgspec.json.decode((directory / ENDPOINTS).read_bytes(), type=list[Endpoint])
    except OSError, msgspec.DecodeError:
        return []


class Etcd:
    """Sends requests to one of the *endpoints* (host, port), and to the next one if it fails.

    *prefix*: all keys begin with it in etcd. Callers neither pass nor get it.
    *certificates*: directory with the TLS certificates (replicator.cluster.transport.tls); None: no TLS. *is_checked*:
    after each lost connection, `check_needed` is set, and requests wait for `trust`. replicator.cluster.names.restoring
    calls it when it has checked whether etcd has lost data. *is_pinned*: ignore the file ENDPOINTS.
    """

    def __init__(
        self,
        endpoints: Sequence[tuple[str, int]],
        prefix: bytes = b"",
        *,
        certificates: Path | None = None,
        is_checked: bool = False,
        is_pinned: bool = False,
        give_up_s: float = GIVE_UP_S,
        retry_s: float = RETRY_S,
    ) -> None:
        self._retry_s = retry_s
        self._prefix = prefix
        self._certificates = certificates
        self.load_certificate()
        self._failover = _Failover(endpoints, None if is_pinned else certificates)
        self._election_s = give_up_s
        self._limiter = trio.CapacityLimiter(REQUESTS_AT_ONCE)
        self.requests = self.transactions = self.sent_bytes = 0
        self.watched_bytes = 0  # received by watches
        self.seen_revision = 0  # the latest one in any answer
        self.went_back = False  # an answer was older than an earlier one
        self._restores = 0
        self._is_checked = is_checked
        self.check_needed = trio.Event()  # set: check whether etcd has lost data
        self._trusted = trio.Event()
        self._trusted.set()
        self.distrust()

    @property
    def _give_up_s(self) -> float:
        """After an election, a request may still meet each silent member that the quorum can spare."""
        return self._election_s + REQUEST_S * ((len(self._failover.endpoints) - 1) // 2)

    def load_certificate(self) -> None:
        """Uses new connections from now on, with the current certificate."""
        directory = self._certificates
        self._connections = Connections(None if directory is None else etcd_context(directory))
        context = None if directory is None else etcd_context(directory)  # offers another protocol
        self._http = urllib3.PoolManager(maxsize=REQUESTS_AT_ONCE, ssl_context=context)

    def disconnect(self) -> None:
        """Closes the idle connections. An etcd that stops would wait for them for a second."""
        self._connections.close_idle()

    @property
    def names(self) -> str:
        """The endpoints, for messages."""
        return ", ".join(map(_name, self._failover.endpoints))

    @property
    def urls(self) -> list[str]:
        return list(map(self._url, self._failover.endpoints))

    def _url(self, endpoint: Endpoint) -> str:
        host, port = endpoint
        scheme = "http" if self._certificates is None else "https"
        return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"

    def untrusted(self) -> Etcd:
        """Returns a client that accepts all answers, to check whether etcd has lost data."""
        client = copy.copy(self)
        client.seen_revision = 0
        client._is_checked = client.went_back = False
        client._trusted = trio.Event()
        client._trusted.set()
        return client

    def distrust(self) -> None:
        """Makes requests wait until etcd has been checked for lost data."""
        if self._is_checked and self._trusted.is_set():
            self._trusted = trio.Event()
            self.check_needed.set()

    def trust(self) -> None:
        """Lets requests continue, because etcd has lost nothing, or its data is restored."""
        self.went_back = False
        self._trusted.set()
        if self.check_needed.is_set():
            self.check_needed = trio.Event()

    def end_watches(self) -> None:
        """Lets all watches raise Compacted. After a restore, etcd's proxy continues them at their old revisions."""
        self._restores += 1
        for scope in self._failover.watches:
            scope.cancel()

    # requests

    async def txn(self, txn: Txn) -> TxnResult:
        """Executes a transaction.

        A retry can execute it a second time, unless its requirements prevent that.
        """
        self.transactions += 1
        answer = await self._ask_linearizable("/kv/txn", txn.as_request(self._prefix))
        reads = [
            each["response_range"]
            for each in answer.get("responses", [])
            if "response_range" in each
        ]
        return TxnResult(
            bool(answer.get("succeeded")),
            int(answer["header"]["revision"]),
            [list(map(self._kv, read.get("kvs", []))) for read in reads],
            tuple(int(read.get("count", 0)) for read in reads),
        )

    def _kv(self, kv: dict[str, Any]) -> Kv:
        return Kv(kv["key"][len(self._prefix) :], kv.get("value", b""), kv.get("mod_revision", 0))

    async def get(self, key: bytes) -> tuple[Kv, int]:
        """Reads a key (linearizable). Also returns etcd's current revision."""
        found, revision = await self.get_range(key, key + b"\0")
        return (found[0] if found else Kv(key, None, 0)), revision

    async def get_range(self, start: bytes, end: bytes, revision: int = 0) -> tuple[list[Kv], int]:
        """Reads all keys from *start* up to *end* at one revision. Also returns that revision."""
        found: list[Kv] = []
        while True:
            page = _range(self._prefix + start, self._prefix + end) | {"limit": PAGE_KEYS}
            answer = await self._ask_linearizable("/kv/range", page | {"revision": revision})
            revision = revision or int(answer["header"]["revision"])
            found += map(self._kv, kvs := answer.get("kvs", []))
            if not (kvs and answer.get("more")):
                return found, revision
            start = found[-1].key + b"\0"

    async def grant(self, ttl_s: int) -> int:
        """Creates a lease and returns its id."""
        answer = await self._ask("/lease/grant", {"TTL": str(ttl_s)})
        return int(answer["ID"])

    async def keep_alive(self, lease: int) -> bool:
        """Renews a lease; False if it has expired."""
        answer = await self._ask("/lease/keepalive", {"ID": str(lease)})
        return 0 < int(answer.get("TTL", 0)) < 1 << 63  # numbers are decoded without a sign

    async def revoke(self, lease: int) -> None:
        """Ends a lease; etcd deletes its keys."""
        await self._ask("/lease/revoke", {"ID": str(lease)})

    async def compact(self, revision: int) -> None:
        """Compacts the history before a revision, and returns when the space is free.

        Raises Compacted: it was compacted already.
        """
        await self._ask("/kv/compaction", {"revision": str(revision), "physical": True})

    async def status(self) -> DatabaseStatus:
        """Reads the size of the database."""
        answer = await self._ask("/maintenance/status", {})
        used_bytes = int(answer.get("dbSizeInUse") or answer.get("dbSize", 0))
        is_full = any("NOSPACE" in error for error in answer.get("errors", []))
        return DatabaseStatus(int(answer["header"]["revision"]), used_bytes, is_full)

    async def has_keys_outside(self, head: bytes) -> bool:
        """Returns whether any key of etcd does not begin with *head*. Ignores the prefix, and reads no values."""
        start, end = below(head)
        for outside in (_range(b"\0", start), _range(end, b"\0")):
            if (await self._ask("/kv/range", outside | {"count_only": True})).get("count"):
                return True
        return False

    async def peer_urls(self) -> list[str]:
        """Reads the URLs at which the members of etcd reach each other."""
        answer = await self._ask("/cluster/member/list", {})
        return [url for member in answer.get("members", []) for url in member.get("peerURLs", [])]

    async def manage(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        """Sends a request about the members of etcd, such as /cluster/member/add. A retry can repeat it."""
        return await self._ask(path, body)

    async def quota_bytes(self) -> int | None:
        """Reads the size limit of the database from etcd's metrics: before version 3.6 it is nowhere else.

        Returns None if etcd does not report it.
        """
        found = re.search(rb"(?m)^etcd_server_quota_backend_bytes (\S+)$", await self.metrics())
        return None if found is None else int(float(found[1]))

    async def metrics(self) -> bytes:
        """Reads the metrics of one member. Returns nothing if that fails."""
        url = self._url(self._failover.preferred) + "/metrics"

        def read() -> bytes:
            with contextlib.suppress(urllib3.exceptions.HTTPError, OSError):
                return self._http.request("GET", url, timeout=self._give_up_s, retries=False).data
            return b""

        with trio.move_on_after(2 * self._give_up_s):
            return await run_in_thread(read, limiter=self._limiter, abandon_on_cancel=True)
        return b""

    async def history_hash(self, revision: int) -> HistoryHash:
        """Asks a member as etcd's own check for corruption does. The endpoint must be its port for other members.

        On the port for clients, a learner refuses the request for a hash.
        """
        url = self._url(self._failover.preferred) + "/members/hashkv"
        body = msgspec.json.encode({"revision": revision})

        def read() -> HistoryHash:
            with _converting_errors():
                answer = self._http.request("GET", url, body=body, timeout=HASH_S, retries=False)
                if answer.status != 200:
                    raise _EndpointFailed(answer.data[:100].decode(errors="replace").strip())
                return msgspec.json.decode(answer.data, type=HistoryHash)

        try:
            return await run_in_thread(read, limiter=self._limiter, abandon_on_cancel=True)
        except _EndpointFailed as error:
            raise Unavailable(f"{url}: {error}") from None

    async def _ask_linearizable(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        """Sends a linearizable request. Raises WentBack."""
        if not self._trusted.is_set():
            with trio.move_on_after(self._give_up_s):
                await self._trusted.wait()
        if not self._trusted.is_set():
            raise NoAnswer("etcd was unreachable, and may have lost data")
        seen = self.seen_revision
        answer = await self._ask(path, body)
        revision = int(answer["header"]["revision"])
        if revision < seen <= self.seen_revision:
            self.went_back = True
            self.distrust()
            raise WentBack
        self.seen_revision = max(self.seen_revision, revision)
        return answer

    async def _ask(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        deadline_s = trio.current_time() + self._give_up_s
        data = METHODS[path].request.encode(body)
        tried = 0
        while True:
            endpoint = self._failover.preferred
            timeout_s = max(0.05, min(REQUEST_S, deadline_s - trio.current_time()))
            reason = _TIMED_OUT
            try:
                # connecting and each read can take timeout_s; add time to wait for a turn
                with trio.move_on_after(2 * timeout_s + 1.0):
                    answer = await self._post(endpoint, path, data, timeout_s)
                    self._failover.answered(endpoint, path)
                    return answer
            except _EndpointFailed as error:
                reason = str(error)
            self._failover.failed(endpoint, reason)
            tried += 1
            if tried % len(self._failover.endpoints) == 0:
                await trio.sleep(min(self._retry_s, max(0.0, deadline_s - trio.current_time())))
            if deadline_s - trio.current_time() <= 0.02:
                self.distrust()
                raise NoAnswer(f"etcd ({self.names}) does not answer: {_name(endpoint)}: {reason}")

    async def _post(
        self, endpoint: Endpoint, path: str, data: bytes, timeout_s: float
    ) -> dict[str, Any]:
        """Sends one request to one endpoint. Raises _EndpointFailed, EtcdError."""
        try:
            self._limiter.acquire_nowait()  # without a turn of the event loop
        except trio.WouldBlock:
            await self._limiter.acquire()
        self.requests += 1
        self.sent_bytes += len(data)
        try:
            with _converting_errors():
                method = METHODS[path]
                answer = await self._connections.call(endpoint, method.name, data, timeout_s)
                return method.answer.decode(answer)
        finally:
            self._limiter.release()

    # watching

    async def watch(
        self,
        start: bytes,
        end: bytes,
        from_revision: int,
        on_change: Callable[[list[Kv]], Awaitable[None]],
        gather: Gather | None = None,
    ) -> None:
        """Calls *on_change* with the changed keys of one or more whole revisions, in order.

        Returns when the endpoint is silent, or when requests have moved to another endpoint. Raises Compacted,
        Unavailable. The next watch must begin after the last revision that *on_change* has got.
        """
        wanted = _range(self._prefix + start, self._prefix + end)
        request = {"create_request": wanted | {"start_revision": from_revision}}
        endpoint, restores = self._failover.preferred, self._restores
        waiting: deque[list[Kv]] = deque()

        def take(messages: list[bytes]) -> list[Kv]:
            kvs = []
            for message in messages:
                self.watched_bytes += len(message)
                if changes := list(map(self._changed, stream.events_of(message))):
                    waiting.append(changes)
                    kvs += changes
            return kvs

        with contextlib.suppress(_WatchEnded), contextlib.ExitStack() as stack:
            with self._reading_watch(endpoint):
                connection = await self._open_watch(endpoint, WATCH.request.encode(request))
            stack.callback(connection.close)
            stream = _WatchStream(connection)
            while (endpoint, restores) == (self._failover.preferred, self._restores):
                # while the listener is busy, further changes wait in the socket
                with self._reading_watch(endpoint):
                    kvs = take(await stream.receive())
                    if kvs and gather is not None:
                        await gather(kvs, lambda: take(connection.poll()))
                while waiting:
                    kvs = []
                    while waiting and len(kvs) < DELIVERED_AT_ONCE:
                        kvs += waiting.popleft()
                    await on_change(kvs)
                    if waiting:
                        await trio.lowlevel.checkpoint()
                if stream.has_reached_only_proxy:
                    stream.has_reached_only_proxy = False
                    await self.get(start)  # notices a restore, which the proxy hides
        if restores != self._restores:
            raise Compacted(0)

    async def _open_watch(self, endpoint: Endpoint, request: bytes) -> Connection:
        connection = await self._connections.connect(endpoint, WATCH_CONNECT_S)
        connection.begin(WATCH.name)
        await connection.send(request, WATCH_CONNECT_S)
        return connection

    @contextlib.contextmanager
    def _reading_watch(self, endpoint: Endpoint) -> Iterator[None]:
        """Raises _WatchEnded after a timeout, or when requests move to another endpoint; else EtcdError."""
        scope = trio.CancelScope()
        self._failover.watches[scope] = endpoint
        try:
            with scope, _converting_errors():
                yield
                return
        except Compacted:
            self.distrust()  # a restore can mark all revisions as compacted
            raise
        except _EndpointFailed as error:
            if str(error) != _TIMED_OUT:
                self._failover.failed(endpoint, str(error))
                self.distrust()
                raise Unavailable(f"etcd ({_name(endpoint)}): {error}") from None
        finally:
            del self._failover.watches[scope]
        raise _WatchEnded

    def _changed(self, event: dict[str, Any]) -> Kv:
        kv = self._kv(event["kv"])
        return kv._replace(value=None) if event.get("type") == "DELETE" else kv


class _WatchStream:
    """Reads the messages of a watch, and tests its *connection* from time to time."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._test_s = trio.current_time() + random.uniform(*WATCH_TEST_S)
        self._is_testing = False
        self.has_reached_only_proxy = False  # the last test

    async def receive(self) -> list[bytes]:
        """Waits for the next messages. Raises TimeoutError if a test gets no answer."""
        if not self._is_testing:
            if (left_s := self._test_s - trio.current_time()) > 0:
                with contextlib.suppress(TimeoutError):
                    return await self._connection.receive(left_s)
            self._is_testing = True
            self._test_s = trio.current_time() + random.uniform(*WATCH_TEST_S)
            await self._connection.send(_WATCH_TEST, WATCH_ANSWER_S)
        return await self._connection.receive(WATCH_ANSWER_S)

    def events_of(self, message: bytes) -> list[dict[str, Any]]:
        """Raises Compacted or _EndpointFailed if the message ends the watch."""
        result = WATCH.answer.decode(message)
        if result.get("compact_revision"):
            raise Compacted(result["compact_revision"])
        if result.get("canceled"):
            if not (self._is_testing and result.get("created")):
                raise _EndpointFailed(result.get("cancel_reason") or "etcd ended the watch")
            self._is_testing = False
            self.has_reached_only_proxy = not result.get("header")
        return list(result.get("events", []))


async def follow(
    etcd: Etcd,
    head: bytes,
    on_change: Callable[[list[Kv], int], Awaitable[None]],
    revision: int = 0,
    gather: Gather | None = None,
) -> None:
    """Calls *on_change* with all keys that begin with *head*, and then with each change, until cancelled.

    Its arguments are all keys and the revision at which they were read, or changed keys and 0. *revision*: the caller
    already has the keys as they were at this revision (0: it has none).
    """
    was_connected = True
    while True:
        try:
            if not revision:
                found, revision = await etcd.get_range(*below(head))
                await on_change(found, revision)
                del found  # all names of a cluster can take hundreds of MiB
                was_connected = True

            async def changed(kvs: list[Kv]) -> None:
                nonlocal revision
                revision = max(revision, kvs[-1].revision)
                await on_change(kvs, 0)

            await etcd.watch(*below(head), revision + 1, changed, gather)
            _, now = await etcd.get(head)
            if now < revision:
                raise Unavailable("etcd was restored from an older state")
            if now > revision + RECENT_REVISIONS:
                revision = 0
        except Compacted:
            revision = 0
        except EtcdError as error:
            if was_connected:
                log.warning("cannot follow etcd, will retry: %s", error)
            was_connected = False
            revision = 0
            await trio.sleep(RETRY_S)


class _EndpointFailed(Exception):
    """This endpoint cannot serve the request now; another one might."""


class _WatchEnded(Exception):
    """A watch has ended without an error."""


def _error_of(failure: CallFailed) -> Exception:
    reason = str(failure)
    if any(text in reason for text in _LOGIN_ERRORS):
        return NeedsLogin()
    if failure.code == 11 and "compacted" in reason:
        return Compacted(0)
    if "database space exceeded" in reason:
        return OutOfSpace()
    if failure.code in _TRANSIENT_CODES or "not supported for learner" in reason:
        return _EndpointFailed(reason)
    return EtcdError(f"etcd rejected a request: {reason}")


_TIMED_OUT = "timed out"
_WANTS_TLS = "connection closed by server; if etcd uses TLS, write etcds://"
_REASONS = {
    "timed out": _TIMED_OUT,
    "Connection refused": "connection refused",
    "Failed to resolve": "host name not found",
    "No route to host": "host unreachable",
    "Network is unreachable": "host unreachable",
    "WRONG_VERSION_NUMBER": "server does not use TLS: start etcd with certificates (docs/security.md), or use etcd://",
    "closed connection without response": _WANTS_TLS,
    "Connection aborted": _WANTS_TLS,
    "Connection reset": _WANTS_TLS,
    "Broken pipe": _WANTS_TLS,
}


@contextlib.contextmanager
def _converting_errors() -> Iterator[None]:
    """Converts errors to _EndpointFailed, or to EtcdError if no other endpoint would do better."""
    try:
        yield
    except CallFailed as failure:
        raise _error_of(failure) from None
    except (urllib3.exceptions.HTTPError, OSError, msgspec.DecodeError, InvalidMessage) as error:
        text = str(error)
        reason = next((reason for part, reason in _REASONS.items() if part in text), text)
        if "CERTIFICATE_VERIFY_FAILED" in text:
            why = text.partition("CERTIFICATE_VERIFY_FAILED]")[2].partition(" (_ssl")[0].strip()
            reason = f"certificate rejected: {why}"
        raise _EndpointFailed(reason or type(error).__name__) from None


def _name(endpoint: Endpoint) -> str:
    return f"{endpoint[0]}:{endpoint[1]}"


def below(head: bytes) -> tuple[bytes, bytes]:
    """Returns the range of all keys that begin with *head*."""
    return head, head[:-1] + bytes([head[-1] + 1])


def _range(key: bytes, end: bytes | None = None) -> dict[str, Any]:
    """Returns the fields that name a key, or all keys from *key* up to *end* (exclusive)."""
    return {"key": key} if end is None else {"key": key, "range_end": end}


def _add_prefix(prefix: bytes, request: dict[str, Any]) -> dict[str, Any]:
    return request | {
        field: prefix + request[field] for field in ("key", "range_end") if field in request
    }
