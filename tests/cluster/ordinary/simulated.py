"""Plays a program on the virtual clock, with real workers, and loses one node or all."""

import bisect
import math
import random
import tempfile
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import trio

from fs.storage.directory.store import DirectoryStore
from fs.upload.switch import Switch
from tests.cluster.generated.trees import UNREADABLE, read_directory
from tests.cluster.ordinary.bare import after_calls
from tests.cluster.ordinary.limits import judge_with_limits
from tests.cluster.ordinary.oracle import SyncOracle
from tests.cluster.ordinary.programs import PROCESSES
from tests.support.virtual import network
from tests.support.virtual.cluster import run
from tests.support.virtual.descriptors import Descriptors
from tests.support.virtual.writer import Process

FLOOR_S = 100.0  # and the time of the transfers
FLOOR_REQUESTS = 150
PEERS_FASTER = 10  # than the store
BUSY_S, RECOVERY_S, HANG_S = 2, 20, 900


class Circumstances(NamedTuple):
    """*upload_s*: for all bytes of the program. *delay_s*: on each way to the store."""

    lose: str
    nodes: int
    mount: str
    store: str
    lane: str
    upload_s: float
    delay_s: float

    @classmethod
    def of(cls, seed, **given):
        choice = random.Random(f"circumstances {seed}").choice
        chosen = cls(
            *choice(
                [("all", 1)] * 8 + [("all", 3), ("one", 3)]
            ),  # a cluster costs four times as much
            choice(("job", "job", "service")),
            choice(("directory", "directory", "s3")),
            choice(("plain", "plain", "passthrough")),
            choice((0, 1, 15)),
            choice((0, 0, 0, 0.1)),
        )._replace(**given)
        return chosen._replace(nodes=3) if chosen.lose == "one" else chosen


def simulate(program, site, *, is_traced=False):
    """Returns the violations, by the place in which the restarted program looks."""
    interrupted, run_switch = [], Switch.run

    async def watched(switch, *arguments):
        worker = network.current.get()
        try:
            return await run_switch(switch, *arguments)
        finally:
            interrupted.append(bool(worker.host.cut))

    with (
        tempfile.TemporaryDirectory(dir="/dev/shm") as top,
        mock.patch.object(Switch, "run", watched),
    ):
        views, floor = run(
            lambda cluster: _ProgramPlay(cluster, program, site, Path(top)).run(),
            seed=program.seed,
            has_store=True,
            is_traced=is_traced,
            **({"cluster": ""} if site.nodes == 1 else {}),
        )
    oracle = SyncOracle(program.calls, floor)
    for place, found in views.items() if is_traced else ():
        sizes = {key: len(one) if isinstance(one, bytes) else one for key, one in found.items()}
        print(f"{place}:", {key: one for key, one in sorted(sizes.items()) if key[-1] != "/"})
    violations = {
        place: judge_with_limits(
            program, oracle, found, is_in_switch=place == "store" and any(interrupted)
        )
        for place, found in views.items()
    }
    return {place: one for place, one in violations.items() if one}


class _ProgramPlay:
    def __init__(self, cluster, program, site, top):
        self._cluster, self._program, self._site, self._top = cluster, program, site, top
        self._total_bytes = sum(len(call.data) for call in program.calls) + 1
        self._is_slow = False
        self._called_s = -math.inf
        cluster.network.transfer, cluster.network.travel = self._transfer, self._travel
        cluster.is_job = site.mount == "job"
        if site.store == "directory":
            cluster.store = DirectoryStore(str(top))
            cluster.covers_store = cluster.is_job
        for path, data in after_calls(program.calls[: program.earlier]).items():
            if site.store == "directory":
                (top / path).parent.mkdir(parents=True, exist_ok=True)
                (top / path).write_bytes(data)
            else:
                cluster.store.put(path, data, {})

    async def _travel(self):
        """Takes no time long after a call. Then the polls of all nodes share their steps of the clock."""
        if trio.current_time() < self._called_s + BUSY_S:
            await network.Network.travel(self._cluster.network)
        else:
            await trio.lowlevel.checkpoint()

    async def _transfer(self, link, size):
        cluster, site = self._cluster, self._site
        length_s = site.upload_s * min(1, size / self._total_bytes)
        if self._is_slow and size > network.UNMETERED_BYTES:
            async with cluster.network._in_use[link]:
                faster = PEERS_FASTER if link == network.PEERS else 1
                await cluster.sleep(length_s / faster * self._is_slow)
        if self._is_slow and site.delay_s and link == network.STORE:
            await cluster.sleep(site.delay_s)
        else:
            await cluster.network.travel()

    async def run(self):
        """Returns the files in each place, and the number of calls that were made long before the loss."""
        cluster, program, site = self._cluster, self._program, self._site
        nodes = [await cluster.add() for _ in range(site.nodes)]
        if site.nodes > 1:
            cluster.trace("elected:", (await cluster.elected()).name)
        random.Random(program.seed).shuffle(nodes)
        processes = [Process(nodes[number % site.nodes]) for number in range(PROCESSES)]
        files = [Descriptors(one, has_passthrough=site.lane == "passthrough") for one in processes]
        self._is_slow, ended_s = True, [-math.inf] * program.earlier
        for number, call in list(enumerate(program.calls, 1))[program.earlier :]:
            await cluster.sleep(call.pause_s)
            self._called_s = trio.current_time()
            cluster.trace(f"#{number} on {processes[call.process].node.name}: {call}")
            with trio.fail_after(HANG_S):
                await self._make(call, processes[call.process], files[call.process])
            ended_s.append(trio.current_time())
        floor_s = FLOOR_S + 4 * site.upload_s + 2 * FLOOR_REQUESTS * site.delay_s
        await cluster.sleep(min(program.last_pause_s, floor_s + 1))
        floor = bisect.bisect(ended_s, trio.current_time() - floor_s)

        writer = processes[random.Random(program.seed).choice(program.calls).process]
        for node in nodes if site.lose == "all" else [writer.node]:
            cluster.trace("LOST:", node.name)
            node.power_off()
        self._is_slow = False
        await cluster.sleep(1)
        with trio.fail_after(HANG_S):
            async with trio.open_nursery() as deaths:
                for process, descriptors in zip(processes, files, strict=True):
                    deaths.start_soon(self._kill, process, descriptors)
            return await self._look(), floor

    async def _kill(self, process, descriptors):
        if self._cluster.is_job and process.node.is_alive:  # as its launcher does
            process.node.parts.cluster.replicas.job_failures.given_up_s = trio.current_time()
        await descriptors.close_by_death()
        await process.kill()

    async def _make(self, call, process, files):
        match call.kind:
            case "open":
                await files.open(call.fd, call.path, call.flags)
            case "write" | "store":
                await getattr(files, call.kind)(call.fd, call.offset, call.data)
            case "truncate":
                await files.truncate(call.fd, call.offset)
            case "rename":
                await process.rename(call.path, call.target)
            case "unlink" | "rmdir":
                await process.remove(call.path)
            case _:
                await getattr(files, call.kind)(call.fd)

    async def _look(self):
        cluster = self._cluster
        if self._site.lose == "all":
            stored = self._read_store()
            return {"store": stored, "new mount": await self._read(await cluster.add(cluster=""))}
        await cluster.sleep(RECOVERY_S)
        found = await self._read(cluster.reachable()[0])
        for node in cluster.reachable():
            await node.ask("drain", timeout_s=FLOOR_S)
        return {"survivor": found, "store of survivors": self._read_store()}

    def _read_store(self):
        if self._site.store == "directory":
            return read_directory(self._top)
        objects = self._cluster.store._objects.items()
        return {key: one.data for key, one in objects if not key.startswith(".ckptfs-")}

    async def _read(self, node):
        await node.walk()  # starts recoveries
        await self._cluster.sleep(RECOVERY_S)
        found = {}
        for path in await node.walk():
            try:
                if not path.endswith("/"):
                    found[path] = await node.read(path)
            except OSError:
                found[path] = UNREADABLE
        return found
