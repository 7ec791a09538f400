"""Runs the real workers of a cluster in one process, so that a seed decides everything.

    async def story(cluster):
        a, b = await cluster.add("a"), await cluster.add("b")
        await a.write("run/step_1.pt", data)
        a.power_off()
        await cluster.sleep(30)

    run(story, seed=7, has_store=True)

Replaced are the clock, threads, random numbers, sockets and the kernel. etcd is EtcdModel, and the object store is
MemoryStore. Arenas are real directories. The order in sets of strings follows PYTHONHASHSEED, which tests/run.sh sets.
"""

import contextlib
import functools
import itertools
import logging
import math
import os
import random
import sys
import tempfile
import time
import uuid
import zlib
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import msgspec
import trio

from fs.types import SpaceUse
from mount.config import active
from mount.config.loader import LoadedSettings
from mount.config.settings import Settings
from mount.node.builder import import_stages
from mount.system.run_dir import RunDir
from replicator.cluster.transport.lateness import Lateness
from replicator.cluster.transport.loopback import LoopbackSecret
from replicator.saves.book import KeptSeries
from tests.support.nodes.memory_store import MemoryStore
from tests.support.nodes.simulation import SimulatedArena
from tests.support.virtual import processes
from tests.support.virtual.clock import MAX_SLACK_S, VirtualClock
from tests.support.virtual.network import (
    ClientEnd,
    CoveredStore,
    Listener,
    Network,
    RemoteStore,
    VirtualEtcd,
    knock,
)
from tests.support.virtual.node import Node
from tests.support.virtual.weather import AmazonWeather

LEASE_S = Settings().lease_s
ARENA_BYTES = 1 << 30
PATIENCE_S = 3600.0  # of virtual time


class Cluster:
    """Starts nodes. *errors*: the tracebacks that they have logged. *alarms*: their errors. *log*: all their lines."""

    def __init__(
        self,
        directory: Path,
        network: Network,
        rng: random.Random,
        settings: dict[str, Any],
        *,
        is_traced: bool,
    ) -> None:
        self.network, self.clock, self.etcd, self.rng = network, network.clock, network.etcd, rng
        self.store = MemoryStore(now_ns=self.clock.time_ns)
        self.on_store_request: Callable[[], None] = lambda: None
        self.has_spare_cores = True
        self.is_job = False  # whether `ckptfs run` makes the next mounts
        self.covers_store = False  # as under `ckptfs run --over`
        self.jobs_outlive_mounts = False
        self.nodes: list[Node] = []
        self.errors: list[str] = []
        self.alarms: list[str] = []
        self.log: list[str] = []
        self.nursery: trio.Nursery
        self.sleep = self.clock.sleep
        self._directory = directory
        self._settings = settings
        self._is_traced = is_traced

    async def add(self, name: str = "", **settings: Any) -> Node:
        """Mounts another node."""
        name = name or f"n{len(self.nodes):02}"
        settings = self._settings | settings
        settings |= {"node": name} if settings["cluster"] else {"insecure_loopback": False}
        run_dir = self._directory / str(len(self.nodes))
        node = Node(name, run_dir, msgspec.convert(settings, Settings), self.network, self.nursery)
        mount = RunDir(run_dir.name, run_dir.parent)
        run_dir.mkdir()
        if self.is_job:
            mount.job_mark.touch()
        origins = dict.fromkeys(settings, "the test")
        active.save_for_mount(mount, LoadedSettings(node._settings, origins, None, []))
        self.nodes.append(node)
        self.trace("mount", name)
        await node.mount()
        return node

    def reachable(self) -> list[Node]:
        return [node for node in self.nodes if node.is_reachable and hasattr(node, "parts")]

    async def elected(self) -> Node:
        """Returns the node that keeps the checkpoints, as soon as there is one."""
        nodes = await self.until(lambda: [each for each in self.reachable() if each.is_elected])
        return nodes[0]

    async def until(self, condition: Callable[[], Any]) -> Any:
        """Waits until `condition()` is true, and returns its value."""
        with trio.fail_after(PATIENCE_S):
            while not (value := condition()):  # noqa: ASYNC110
                await trio.sleep(0.1)
        return value

    async def keep_timers_exact(self) -> None:
        """Keeps the clock from merging timers while no node is used, until cancelled."""
        while True:
            self.clock.touch()
            await self.sleep(0.02)

    def trace(self, *words: object) -> None:
        line = " ".join(map(str, (f"{self.clock.current_time():9.3f}", *words)))
        self.log.append(line)
        if self._is_traced:
            print(line)

    def on_log(self, record: logging.LogRecord) -> None:
        worker = processes.current.get(None)
        if worker is not None and worker.is_alive:
            text = logging.Formatter().format(record)
            self.trace(f"[{worker.host.name}]", text)
            if record.levelno >= logging.ERROR:
                self.alarms.append(text)
            if record.exc_info:
                self.errors.append(text)


class _Arena(SimulatedArena):
    """Always has room."""

    def __init__(self, clock: VirtualClock, root: Path, **sizes: object) -> None:
        super().__init__(root, clock, {})

    def stat(self, ino: int) -> os.stat_result:
        self._times_ns.setdefault(ino, self.now_ns())  # a held version has come back
        return super().stat(ino)

    def space(self) -> SpaceUse:
        return SpaceUse(ARENA_BYTES, 0, self.reserved_bytes)


class _Time:
    """The module `time`, with the functions of *clock*."""

    def __init__(self, clock: VirtualClock) -> None:
        for name in ("time", "time_ns", "monotonic", "perf_counter", "clock_gettime"):
            setattr(self, name, getattr(clock, name))

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)


@functools.cache
def _modules_with_time() -> list[Any]:
    import_stages({"cluster": True, "durable": ""})
    names = (name for name in sys.modules if name.startswith(("fs.", "replicator.", "mount.")))
    return [sys.modules[name] for name in names if vars(sys.modules[name]).get("time") is time]


@contextlib.contextmanager
def _replacing(cluster: Cluster) -> Iterator[None]:
    clock, rng, numbers = cluster.clock, cluster.rng, itertools.count(1)
    joining = "mount.node.cluster.joining"
    replacements = {
        "fs.fuse.exits.is_running": lambda writer: cluster.jobs_outlive_mounts,
        # chance
        "trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING": True,
        "trio._core._run._r": random.Random(rng.random()),
        "fs.storage.retry.random": SimpleNamespace(Random=lambda: random.Random(rng.random())),
        "uuid.uuid4": lambda: uuid.UUID(int=next(numbers) << 96),
        "fs.threads.gc": SimpleNamespace(collect=lambda generation: None),
        "replicator.cluster.transport.peer_client.Lateness": lambda: Lateness(clock.monotonic),
        "mount.system.cores.SpareCores.exist": lambda cores: cluster.has_spare_cores,
        # threads
        "trio.run": processes.block_on,
        "trio.to_thread.run_sync": processes.run_sync,
        "trio.from_thread.run": processes.block_on,
        "trio.from_thread.check_cancelled": lambda: None,
        "trio.from_thread.run_sync": lambda function, *args: function(*args),
        "replicator.writeback.others.object_check.ThreadPoolExecutor": lambda *args: (
            contextlib.nullcontext(SimpleNamespace(map=map))
        ),
        "fs.storage.intents.ThreadPoolExecutor": lambda *args: contextlib.nullcontext(
            SimpleNamespace(map=map)
        ),
        # sockets
        "trio.SocketListener": lambda listener: listener,
        "trio.socket.from_stdlib_socket": lambda listener: listener,
        f"{joining}.Etcd": VirtualEtcd,
        f"{joining}._listen": lambda *args, **options: Listener(),
        f"{joining}._credentials": lambda settings: LoopbackSecret(b""),
        f"{joining}.advertised_address": lambda listener, _: "{}:{}".format(*listener.address),
        "replicator.cluster.transport.peer_client.PeerConnection": ClientEnd,
        "replicator.cluster.probes.knock": knock,
        "replicator.replicas.peer_server.PeerServer._authenticate": (
            lambda server, link: link.authenticate()
        ),
        # storage
        "mount.node.opening.Arena": functools.partial(_Arena, clock),
        "mount.node.opening.open_moved_store": lambda *args: (
            CoveredStore if cluster.covers_store else RemoteStore
        )(cluster.store, lambda: cluster.on_store_request()),
    }
    logger, handler, virtual_time = logging.getLogger("ckptfs"), logging.Handler(), _Time(clock)
    handler.emit = cluster.on_log
    with contextlib.ExitStack() as stack:
        for module in _modules_with_time():
            stack.enter_context(mock.patch.object(module, "time", virtual_time))
        for name, value in replacements.items():
            stack.enter_context(mock.patch(name, value))
        stack.enter_context(
            mock.patch.object(
                KeptSeries, "__hash__", lambda own: zlib.crc32(own.record.name.encode())
            )
        )
        stack.enter_context(mock.patch.multiple(logger, handlers=[handler], propagate=False))
        stack.callback(random.setstate, random.getstate())
        random.seed(rng.random())
        yield


def run(
    story: Callable[[Cluster], Awaitable[Any]],
    *,
    seed: object = 0,
    has_store: bool = False,
    bytes_per_s: float = math.inf,
    is_traced: bool = True,
    has_weather: bool = False,
    **settings: Any,
) -> Any:
    """Runs *story* with an empty cluster, and returns its result. Fails if a node has logged a traceback.

    *settings*: of all nodes. With `cluster=""`, each is a single mount. *has_weather*: see AmazonWeather.
    """
    defaults = {"cluster": "etcd://127.0.0.1/virtual", "insecure_loopback": True, "scrub_mib_s": 0}
    settings = defaults | ({"durable": "s3://bucket"} if has_store else {}) | settings
    clock = VirtualClock(MAX_SLACK_S * settings.get("lease_s", LEASE_S) / LEASE_S)
    rng, run_loop = random.Random(str(seed)), trio.run

    async def main() -> Any:
        async with trio.open_nursery() as cluster.nursery:
            cluster.nursery.start_soon(cluster.etcd.run)
            try:
                return await story(cluster)
            finally:
                for node in cluster.nodes:
                    node.kill()
                cluster.nursery.cancel_scope.cancel()

    with tempfile.TemporaryDirectory(dir="/dev/shm" if os.path.isdir("/dev/shm") else None) as top:
        network = Network(clock, rng, bytes_per_s)
        network.weather = AmazonWeather(seed, clock.current_time) if has_weather else None
        cluster = Cluster(Path(top), network, rng, settings, is_traced=is_traced)
        try:
            with _replacing(cluster):
                result = run_loop(main, clock=clock, instruments=[processes.Freezer()])
        except ExceptionGroup as group:
            raise (group.exceptions[0] if len(group.exceptions) == 1 else group) from None
        finally:
            for node in cluster.nodes:
                node.close()
    assert not cluster.errors, f"seed {seed}: a node has logged a traceback:\n{cluster.errors[0]}"
    return result
