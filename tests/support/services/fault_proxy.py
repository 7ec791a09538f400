"""A proxy between an S3 client and a real store that injects faults.

    with FaultProxy(rgw.port) as proxy:
        store = S3Store(bucket, "", S3Options(endpoint_url=proxy.url))
        proxy.inject(slow_down(), operation="upload_part", nth=2, times=3)
        ...
        assert proxy.count("upload_part") == 5

Invariants: a request without a fault reaches the store unchanged, including the Host header, so the store checks its
signature. `requests` contains every request in order of arrival, with its result.
Writes are ordered as by Amazon S3 (tests.support.services.amazon); `proxy.amazon = None` leaves that to Ceph.
Faults are functions of an Exchange. Tests can use those in tests.support.services.s3_faults or write their own.
"""

import contextlib
import socket
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from types import TracebackType
from typing import Any

from tests.support.services.amazon import WriteOrder
from tests.support.services.exchange import LINGER_S, Ended, Exchange, Fault
from tests.support.services.http_wire import Head, Stream
from tests.support.services.s3_requests import Request, request_of
from tests.support.waiting import DEADLINE_S

When = Callable[[Request], bool]


@dataclass
class Rule:
    """A fault and the requests to which it applies. Created by FaultProxy.inject."""

    proxy: FaultProxy
    fault: Fault
    when: When
    nth: int
    times: int | None
    until_s: float
    matches: int = 0
    hits: int = 0

    def remove(self) -> None:
        """Removes the fault."""
        with contextlib.suppress(ValueError):
            self.proxy._rules.remove(self)

    def __enter__(self) -> Rule:
        return self

    def __exit__(self, *_: Any) -> None:
        self.remove()

    def _fires(self, request: Request) -> bool:
        if time.monotonic() > self.until_s or not self.when(request):
            return False
        self.matches += 1
        if self.matches < self.nth or (self.times is not None and self.hits >= self.times):
            return False
        self.hits += 1
        return True


class FaultProxy:
    """Listens on *host* until `close`. *port*: the store's port on loopback.

    *tls*: serve https with the certificate of tests.support.services.certificates. The store is always accessed by
    http.
    """

    def __init__(
        self, port: int, *, host: str = "127.0.0.1", tls: ssl.SSLContext | None = None
    ) -> None:
        self.tls = tls
        self.upstream = ("127.0.0.1", port)
        self.amazon: WriteOrder | None = WriteOrder()
        self.requests: list[Request] = []
        self.errors: list[str] = []  # errors of the proxy itself; tests check that there are none
        # called after each visible change of the bucket, while no other change runs
        self.on_change: Callable[[Request], None] | None = None
        self._one_change = threading.Lock()
        self._rules: list[Rule] = []
        self._lock = threading.Lock()
        self._healed = threading.Event()
        self._connections: set[Connection] = set()
        self._closing = False
        self._address = (host, 0)
        self.listen()

    @property
    def port(self) -> int:
        return self._address[1]

    @property
    def url(self) -> str:
        """The endpoint URL for clients."""
        scheme = "https" if self.tls else "http"
        return f"{scheme}://{self._address[0]}:{self._address[1]}"

    # faults

    def inject(
        self,
        fault: Fault,
        *,
        operation: str | tuple[str, ...] = (),
        when: When | None = None,
        nth: int = 1,
        times: int | None = 1,
        for_s: float | None = None,
    ) -> Rule:
        """Applies *fault* to requests of *operation* (boto3's name; empty: any) for which *when* returns True.

        Starts with the *nth* matching request and applies *times* times (None: forever), for at most *for_s* seconds.
        If several rules match, only the first one applies, and the others do not count the request.
        """
        wanted = (operation,) if isinstance(operation, str) else operation

        def matches(request: Request) -> bool:
            return (not wanted or request.operation in wanted) and (when is None or when(request))

        until_s = float("inf") if for_s is None else time.monotonic() + for_s
        rule = Rule(self, fault, matches, nth, times, until_s)
        with self._lock:
            self._rules.append(rule)
        return rule

    def heal(self) -> None:
        """Removes all faults and resets the requests that hang."""
        with self._lock:
            self._rules.clear()
            self._healed.set()
            self._healed = threading.Event()

    def refuse(self) -> None:
        """Stops listening and closes all connections, as if the store's process had died."""
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._thread.join()
        self.drop_connections()

    def listen(self) -> None:
        """Listens again at the same address."""
        self._listener = socket.socket()
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._listener.bind(self._address)
        self._listener.listen(256)
        self._address = self._listener.getsockname()
        self._thread = threading.Thread(target=self._accept, args=(self._listener,), daemon=True)
        self._thread.start()

    def drop_connections(self) -> None:
        """Closes all connections, including those with running requests."""
        with self._lock:
            connections = list(self._connections)
        for connection in connections:
            connection.abort()

    # recorded requests

    def seen(self, operation: str, **fields: Any) -> list[Request]:
        """Returns the requests of *operation* with these values."""
        return [
            request
            for request in self.requests.copy()
            if request.operation == operation
            and all(getattr(request, name) == value for name, value in fields.items())
        ]

    def count(self, operation: str) -> int:
        """Returns the number of requests of *operation*."""
        return len(self.seen(operation))

    @property
    def counts(self) -> Counter[str]:
        """Returns the number of requests by operation."""
        return Counter(request.operation for request in self.requests.copy())

    # shutdown

    def close(self) -> None:
        """Closes all connections and ends all threads."""
        self._closing = True
        self.refuse()
        self.heal()
        for connection in list(self._connections):
            connection.thread.join(LINGER_S * 2)

    def __enter__(self) -> FaultProxy:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def is_delaying(self, client_port: int) -> bool:
        """Returns whether a fault has stalled the current request of a client."""
        with self._lock:
            return any(each.is_delayed and each.port == client_port for each in self._connections)

    def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                sock, address = listener.accept()
            except OSError:
                return
            Connection(self, sock, address[1]).thread.start()

    def _take(self, head: Head) -> tuple[Request, Rule | None]:
        with self._lock:
            request = request_of(head, len(self.requests) + 1, time.monotonic())
            self.requests.append(request)
            rule = next((rule for rule in self._rules if rule._fires(request)), None)
        if rule is not None:
            request.fault = getattr(rule.fault, "__qualname__", repr(rule.fault)).split(".")[0]
        return request, rule


class Connection:
    """One connection of a client and its own connection to the store."""

    def __init__(self, proxy: FaultProxy, sock: socket.socket, port: int) -> None:
        self.proxy = proxy
        self.port = port
        self.is_delayed = False
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.client = Stream(sock)
        self._upstream: Stream | None = None
        self.thread = threading.Thread(target=self._run, daemon=True)
        with proxy._lock:
            proxy._connections.add(self)

    def upstream(self) -> Stream:
        """Returns the connection to the store."""
        if self._upstream is None:
            sock = socket.create_connection(self.proxy.upstream, DEADLINE_S)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._upstream = Stream(sock)
        return self._upstream

    def close_upstream(self) -> None:
        if self._upstream is not None:
            self._upstream.sock.close()
            self._upstream = None

    def abort(self) -> None:
        """Shuts the sockets down from another thread, so that the serving thread ends."""
        for stream in (self.client, self._upstream):
            with contextlib.suppress(OSError, AttributeError):
                stream.sock.shutdown(socket.SHUT_RDWR)  # type: ignore[union-attr]

    def _run(self) -> None:
        try:
            if self.proxy.tls is not None:
                self.client.sock = self.proxy.tls.wrap_socket(self.client.sock, server_side=True)
            while (head := self.client.head()) is not None:
                self._serve(head)
        except Ended, ConnectionError, ssl.SSLError:
            pass
        except Exception as error:
            if not self.proxy._closing:
                self.proxy.errors.append(repr(error))
        finally:
            self.client.sock.close()
            self.close_upstream()
            with self.proxy._lock:
                self.proxy._connections.discard(self)

    def _serve(self, head: Head) -> None:
        if self._upstream is not None and self._upstream.is_closed_by_peer():
            self.close_upstream()  # the store closed an idle connection
        self.is_delayed = False
        request, rule = self.proxy._take(head)
        exchange = Exchange(self.proxy, request, head, self.client, self)
        try:
            if rule is None:
                exchange.relay(exchange.forward())
            else:
                rule.fault(exchange)
        finally:
            request.done = True
