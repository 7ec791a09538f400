"""The links of virtual nodes: to etcd, to each other, and to the object store.

Only the sockets are replaced. Clients and servers, with their retries and time limits, are those of ckptfs.
"""

import math
import os
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import trio

from fs.storage.base import ObjectStore, StoreError
from fs.storage.checksums import MIN_BLOCK_BYTES
from fs.threads import run_in_thread
from replicator.cluster import etcd
from replicator.cluster.etcd import Kv
from replicator.cluster.etcd_messages import METHODS, WATCH
from replicator.cluster.probes import SILENCE_S, Knock
from replicator.cluster.transport import messages
from replicator.cluster.transport.peer_client import CONNECT_S, TCP_CONNECT_S
from tests.support.nodes.etcd_model import EtcdModel
from tests.support.nodes.memory_store import MemoryStore
from tests.support.virtual.clock import VirtualClock
from tests.support.virtual.processes import Worker, block_on, current
from tests.support.virtual.timing import AmazonTiming
from tests.support.virtual.weather import COPY_BYTES_PER_S, AmazonWeather

ETCD, PEERS, STORE = LINKS = "etcd", "peers", "store"
STORE_TIMEOUT_S = 5.0
RETRANSMISSION_S = 120.0  # TCP repeats a lost segment at least this often
UNMETERED_BYTES = 96 << 10  # smaller transfers pass larger ones
ADDRESS = "10.0.0.1"


@dataclass(eq=False)
class Host:
    """A machine. *cut*: the links on which its packets vanish."""

    name: str
    network: Network
    cut: set[str] = field(default_factory=set)


class Network:
    """Connects hosts. *bytes_per_s*: of all transfers between nodes together, and of those with the store."""

    def __init__(self, clock: VirtualClock, rng: random.Random, bytes_per_s: float) -> None:
        self.clock = clock
        self.bytes_per_s = bytes_per_s
        self.listeners: dict[tuple[str, int], Listener] = {}
        self.etcd = EtcdServer(clock)
        self.delays_s = dict.fromkeys(LINKS, 0.0)  # of each answer
        self.late_watches_s: dict[bytes, float] = {}  # by their first key
        self.store_hangs_until_s = 0.0  # as a hard mount does: its requests never time out
        self.weather: AmazonWeather | None = None
        self.timing: AmazonTiming | None = None
        self.copy_bytes_per_s = COPY_BYTES_PER_S  # in that weather
        self._rng = rng
        self._in_use = {PEERS: trio.Lock(), STORE: trio.Lock()}

    async def travel(self) -> None:
        await self.clock.sleep(self._rng.uniform(0.0005, 0.005))

    async def transfer(self, link: str, size_bytes: int) -> None:
        """Waits until some bytes have arrived, after those that were sent before."""
        if size_bytes > UNMETERED_BYTES:
            async with self._in_use[link]:
                await self.clock.sleep(size_bytes / self.bytes_per_s)
        await self.delay(link)
        await self.travel()
        self.clock.touch()

    async def delay(self, link: str) -> None:
        if self.delays_s[link]:
            await self.clock.sleep(self.delays_s[link])
        while link == STORE and trio.current_time() < self.store_hangs_until_s:
            await self.clock.sleep_until(self.store_hangs_until_s)


def _is_cut(worker: Worker, link: str) -> bool:
    return link in worker.host.cut or not worker.is_alive


# etcd


class _Watch:
    """The connection of a watch."""

    def __init__(
        self, start: bytes, end: bytes, network: Network, is_connected: Callable[[], bool]
    ) -> None:
        self._network, self._is_connected, self._model = network, is_connected, network.etcd.model
        self.start, self.end = start, end
        self.changes: list[Kv] = []
        self._answers: list[dict[str, Any]] = []
        self.moved = trio.Event()

    def add(self, changes: list[Kv]) -> None:
        self.changes += [kv for kv in changes if self.start <= kv.key < self.end]
        if self.changes:
            self.moved.set()

    async def send(self, test: bytes, timeout_s: float) -> None:
        header = {"revision": self._model.revision}
        self._answers.append({"header": header, "created": True, "canceled": True})
        self.moved.set()

    async def receive(self, timeout_s: float) -> list[bytes]:
        with trio.move_on_after(timeout_s):
            await self.moved.wait()
            await self._network.travel()
            if late_s := self._network.late_watches_s.get(self.start):
                await self._network.clock.sleep(late_s)
            while not self._is_connected():  # noqa: ASYNC110 (TCP sends it again)
                await trio.sleep(1)
            return self.poll()
        raise TimeoutError("timed out")

    def poll(self) -> list[bytes]:
        if not self._is_connected():
            return []
        if self._network.etcd.model is not self._model:
            raise ConnectionError("connection closed")
        events = []
        for key, value, revision in self.changes:
            kv = {"key": key, "value": value or b"", "mod_revision": revision}
            events.append({"type": "DELETE" if value is None else "PUT", "kv": kv})
        answers = [*self._answers, {"events": events}] if events else self._answers
        self.changes, self._answers, self.moved = [], [], trio.Event()
        return list(map(WATCH.answer.encode, answers))

    def close(self) -> None:
        self._network.etcd.watches.remove(self)


class EtcdServer:
    """Adds leases and watches to EtcdModel. `run` must be running."""

    def __init__(self, clock: VirtualClock) -> None:
        self.is_up = True
        self.watches: list[_Watch] = []
        self._clock = clock
        self._lease_ids = iter(range(1, 1 << 60))
        self._granted = trio.Event()
        self.lose_data()

    def lose_data(self) -> None:
        self.model = EtcdModel(self._on_changes)
        self._leases: dict[int, tuple[int, float]] = {}  # the length, and the time of the renewal

    def _on_changes(self, changes: list[Kv]) -> None:
        if any(not kv.key.startswith(b"_") for kv in changes):
            self._clock.touch()
        for watch in self.watches:
            watch.add(changes)

    async def run(self) -> None:
        """Ends leases. As in etcd, they begin again after an outage."""
        while True:
            now_s = trio.current_time()
            for lease, (ttl_s, renewed_s) in list(self._leases.items()):
                if not self.is_up:
                    self._leases[lease] = ttl_s, now_s
                elif renewed_s + ttl_s <= now_s:
                    self._revoke(lease)
            next_s, self._granted = (
                min(map(sum, self._leases.values()), default=math.inf),
                trio.Event(),
            )
            async with trio.open_nursery() as nursery:
                if next_s < now_s + 1e6:  # the leases of a job are endless
                    nursery.start_soon(self._wake_at, next_s)
                await self._granted.wait()  # a new lease may be shorter
                nursery.cancel_scope.cancel()

    async def _wake_at(self, time_s: float) -> None:
        await self._clock.sleep_until(time_s)
        self._granted.set()

    def _revoke(self, lease: int) -> None:
        self._leases.pop(lease, None)
        self.model.revoke(lease)

    def answer(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        answer, lease = {}, int(body.get("ID", 0))
        if path == "/kv/txn":
            body = {"compare": [], "success": [], "failure": []} | body
            puts = (each.get("request_put", {}) for each in body["success"])
            if not {int(put["lease"]) for put in puts if "lease" in put} <= self._leases.keys():
                raise etcd.EtcdError("etcd rejected a request: requested lease not found")
            result = self.model.apply(body)
            reads = zip(result.found, result.counts, strict=True)
            ranges = [{"response_range": {"kvs": kvs, "count": count}} for kvs, count in reads]
            answer = {"succeeded": result.succeeded, "responses": ranges}
        elif path == "/kv/range":
            answer = {"kvs": self.model.between(body["key"], body["range_end"])}
        elif path == "/lease/grant":
            answer = {"ID": next(self._lease_ids)}
            self._leases[answer["ID"]] = int(body["TTL"]), trio.current_time()
            self._granted.set()
        elif path == "/lease/keepalive" and lease in self._leases:
            self._leases[lease] = self._leases[lease][0], trio.current_time()
            answer = {"TTL": self._leases[lease][0]}
        elif path == "/maintenance/status":
            answer = {"raftIndex": self.model.revision}
        elif path == "/lease/revoke":
            self._revoke(lease)
        elif path == "/kv/compaction":
            if int(body["revision"]) > self.model.revision:
                raise etcd.EtcdError(
                    "etcd rejected a request: mvcc: required revision is a future revision"
                )
            self.model.compacted = int(body["revision"]) - 1
        return answer | {"header": {"revision": self.model.revision}}


class VirtualEtcd(etcd.Etcd):
    """The client of etcd in the current worker. The model has one cluster, so keys need no prefix."""

    def __init__(self, endpoints: Any, prefix: bytes, **options: Any) -> None:
        super().__init__(endpoints, **options)
        self._worker = current.get()
        self._network: Network = self._worker.host.network

    def _is_connected(self) -> bool:
        return self._network.etcd.is_up and not _is_cut(self._worker, ETCD)

    async def quota_bytes(self) -> int | None:
        return None

    def _kv(self, kv: Any) -> Kv:
        return kv if isinstance(kv, Kv) else super()._kv(kv)

    async def _post(self, endpoint: Any, path: str, data: bytes, timeout_s: float) -> Any:
        async def post() -> dict[str, Any]:
            answer = None
            if self._is_connected():
                answer = self._network.etcd.answer(path, METHODS[path].request.decode(data))
                if self._network.delays_s[ETCD] > timeout_s:
                    answer = None
                else:
                    await self._network.delay(ETCD)
                await self._network.travel()
            if answer is None or not self._is_connected():
                await self._network.clock.sleep(timeout_s)
                raise etcd._EndpointFailed(etcd._TIMED_OUT)
            return answer

        self.requests += 1
        return await run_in_thread(block_on, post, limiter=self._limiter, abandon_on_cancel=True)

    async def _open_watch(self, endpoint: Any, request: bytes) -> Any:
        await trio.lowlevel.checkpoint()
        wanted, server = WATCH.request.decode(request)["create_request"], self._network.etcd
        first, model = wanted["start_revision"], server.model
        if self._is_connected() and first <= model.compacted:
            raise etcd.Compacted(model.compacted)
        watch = _Watch(wanted["key"], wanted["range_end"], self._network, self._is_connected)
        watch.add(
            [kv for changes in model.history[max(first, model.forgotten) :] for kv in changes]
        )
        server.watches.append(watch)
        return watch


# other nodes


class Listener(trio.abc.Listener):
    """The port of the current worker."""

    def __init__(self) -> None:
        self.worker = current.get()
        listeners = self.worker.host.network.listeners
        self.address = ADDRESS, 1024 + len(listeners)
        listeners[self.address] = self
        self.backlog, self._accepted = trio.open_memory_channel(math.inf)

    async def accept(self) -> ServerEnd:
        return await self._accepted.receive()

    async def aclose(self) -> None:
        self._accepted.close()


def knock(address: str) -> Knock:
    """Replaces replicator.cluster.probes.knock. The kernel of a frozen worker answers."""
    worker = current.get()
    network = worker.host.network
    other = network.listeners[ADDRESS, int(address.rpartition(":")[2])].worker

    async def connect() -> Knock:
        with trio.move_on_after(SILENCE_S):
            while _is_cut(worker, PEERS) or PEERS in other.host.cut:
                await network.clock.sleep(1)
            await network.travel()
            return Knock.ANSWERED if other.is_alive else Knock.REFUSED
        return Knock.SILENT

    return block_on(connect)


class ServerEnd:
    """Replaces replicator.cluster.transport.link.Link."""

    def __init__(self, peer: str) -> None:
        self.peer = peer
        self.requests, self._requests = trio.open_memory_channel(math.inf)
        self._answers, self.answers = trio.open_memory_channel(math.inf)

    async def authenticate(self) -> ServerEnd:
        self._answers.send_nowait(messages.Done())
        return self

    async def receive(self) -> Any:
        try:
            return await self._requests.receive()
        except trio.EndOfChannel:
            raise EOFError("connection closed by peer") from None

    async def send(self, message: Any, body: bytes = b"") -> None:
        self._answers.send_nowait(message)
        if body:
            self._answers.send_nowait(body)

    async def send_file(self, fd: int, offset: int, count: int) -> None:
        data = os.pread(fd, count, offset)
        if len(data) < count:
            raise EOFError(f"the file ends {count - len(data)} bytes early")
        for start in range(0, count, MIN_BLOCK_BYTES):
            self._answers.send_nowait(data[start : start + MIN_BLOCK_BYTES])

    async def aclose(self) -> None:
        self._answers.close()


def pour(data: bytes, sink: Any, start: int = 0) -> None:
    """Passes bytes of a range from *start* on to a RangeSink."""
    for position in range(0, len(data), len(sink.window)):
        window = sink.window[: len(data) - position]
        window[:] = data[position : position + len(window)]
        sink.take(start + position, window)


class ClientEnd:
    """Replaces replicator.cluster.transport.peer_client.PeerConnection."""

    def __init__(
        self,
        address: tuple[str, int],
        ours: messages.Hello,
        node: str,
        credentials: object,
        on_bytes: Callable[[], None] = lambda: None,
    ) -> None:
        self.address, self.body_bytes = address, 0
        self._on_bytes = on_bytes
        self._worker = current.get()
        self._network: Network = self._worker.host.network
        self._listener = self._network.listeners[address]
        self._server = ServerEnd(ours.node)
        self._call = trio.CancelScope()
        block_on(self._connect)

    async def _until_connected(self) -> None:
        while _is_cut(self._worker, PEERS) or PEERS in self._listener.worker.host.cut:  # noqa: ASYNC110
            await trio.sleep(1)

    async def _connect(self) -> None:
        with trio.move_on_after(TCP_CONNECT_S) as waiting:
            await self._until_connected()
        if waiting.cancelled_caught:
            raise TimeoutError("timed out")
        if not self._listener.worker.is_alive:
            await self._network.travel()
            raise ConnectionRefusedError("connection refused")
        self._listener.backlog.send_nowait(self._server)
        await self._receive(CONNECT_S)

    async def _receive(self, timeout_s: float) -> Any:
        with trio.move_on_after(timeout_s) as waiting:
            try:
                item = await self._server.answers.receive()
            except trio.EndOfChannel:
                item = None
            waiting.deadline = math.inf  # on a slow link, bytes keep arriving
            size_bytes = len(item) if isinstance(item, bytes) else 0
            await self._network.transfer(PEERS, size_bytes)
            waiting.relative_deadline = timeout_s
            await self._until_connected()
            if item is None or not self._listener.worker.is_alive:
                raise ConnectionError("connection closed by peer")
            self._on_bytes()
            return item
        raise TimeoutError("timed out")

    def call(
        self, request: Any, timeout_s: float, sink: Any = None, *ignored: Any
    ) -> tuple[Any, memoryview]:
        async def exchange() -> tuple[Any, memoryview]:
            with trio.CancelScope() as self._call:
                if _is_cut(self._worker, PEERS) or PEERS in self._listener.worker.host.cut:
                    await trio.sleep(min(timeout_s, RETRANSMISSION_S))
                    with trio.move_on_after(max(0, timeout_s - RETRANSMISSION_S)) as waiting:
                        await self._until_connected()
                    if waiting.cancelled_caught or timeout_s <= RETRANSMISSION_S:
                        raise TimeoutError("timed out")
                self._server.requests.send_nowait(request)
                answer, body = await self._receive(timeout_s), b""
                done = 0
                while isinstance(answer, messages.Chunk) and done + len(body) < answer.size_bytes:
                    body += await self._receive(timeout_s)
                    if sink is not None:
                        self.body_bytes = done + len(body)
                        is_last = self.body_bytes == answer.size_bytes
                        count = len(body) - (0 if is_last else len(body) % len(sink.window))
                        pour(body[:count], sink, done)
                        done, body = done + count, body[count:]
                return answer, memoryview(body)
            raise ConnectionError("connection closed by peer")

        return block_on(exchange)

    def abort(self) -> None:
        self._call.cancel()

    def close(self) -> None:
        self._server.requests.close()


# the object store


class RemoteStore:
    """An object store behind the link of the current worker. *on_request* is called after each request."""

    def __init__(self, store: ObjectStore, on_request: Callable[[], None]) -> None:
        self.describe, self.url = store.describe, store.url
        self._store = store
        self._on_request = on_request
        self._worker = current.get()

    limits = property(lambda store: store._store.limits)
    earlier = property(lambda store: store._store.earlier)  # it is in memory

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method, worker = getattr(self._store, name), self._worker
        network: Network = worker.host.network

        async def travel(size_bytes: int) -> None:
            await network.transfer(STORE, size_bytes)
            if _is_cut(worker, STORE):
                await network.clock.sleep(STORE_TIMEOUT_S)
                raise StoreError(f"{self.describe()}: timed out")

        def request(*args: Any, **options: Any) -> Any:
            if network.timing is not None and not _is_cut(worker, STORE):
                try:
                    return network.timing.execute(worker.host.name, name, method, *args, **options)
                finally:
                    self._on_request()
            body = {"put": 1, "append": 1, "put_part": 3, "read_into": 2}.get(name)
            block_on(travel, 0 if body is None else len(args[body]))
            try:
                if network.weather is None or not isinstance(self._store, MemoryStore):
                    return method(*args, **options)
                network.weather.before(name)
                if name == "copy" and (source := self._store._objects.get(args[0])):
                    block_on(network.clock.sleep, len(source.data) / network.copy_bytes_per_s)
                    block_on(travel, 0)
                elif name == "copy_part":
                    block_on(network.clock.sleep, len(args[-1]) / network.copy_bytes_per_s)
                    block_on(travel, 0)
                result = method(*args, **options)
                network.weather.after(name)
                return result
            finally:
                self._on_request()
                block_on(travel, 0)

        return request


class CoveredStore(RemoteStore):
    """The directory below a job's mount. The arena always has room, so it gets no overflow."""

    is_covered = property(lambda store: True, lambda store, value: None)
