"""Plays a program on the virtual clock, with real workers, and loses one node or all.

All are lost at the first wrong state of the store, or else at the time that the program has chosen. An orderly stop
comes after any call, and must keep all that was written, except for a save that it interrupts.
"""

import bisect
import math
import os
import random
import tempfile
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import trio

from fs.storage.directory.store import DirectoryStore
from fs.types import Change, Op
from mount.control.handlers.drain import drain_before_exit
from replicator.writeback.switching.switch import Switch
from tests.cluster.generated.trees import UNREADABLE, read_directory
from tests.cluster.ordinary.bare import after_calls
from tests.cluster.ordinary.limits import LIMITS, judge_returns, judge_with_limits
from tests.cluster.ordinary.oracle import SyncOracle
from tests.cluster.ordinary.programs import PROCESSES, STOPPING_SEEDS
from tests.support.virtual import network
from tests.support.virtual.cluster import run
from tests.support.virtual.descriptors import Descriptors
from tests.support.virtual.writer import Process

FLOOR_S = 100.0  # and the time of the transfers
FLOOR_REQUESTS = 150
LOSS_AT_LIMIT = 0.1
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
    spare_switches: bool = False
    ending: str = "power"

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
        )
        if seed >= STOPPING_SEEDS:
            lose, nodes = choice([("all", 1), ("all", 1), ("all", 3), ("one", 3)])
            chosen = chosen._replace(lose=lose, nodes=nodes, ending=choice(("power", "stop")))
        chosen = chosen._replace(**given)
        return chosen._replace(nodes=3) if chosen.lose == "one" else chosen


def simulate(program, site, *, is_traced=False, order=None):
    """Returns the violations, by the place in which the restarted program looks. *order*: the seed of the events."""
    seed = program.seed if order is None else order

    async def story(cluster):
        play = _ProgramPlay(cluster, program, site, Path(top))
        with play.watching_switches():
            return await play.run()

    alone = {"cluster": ""} if site.nodes == 1 else {}
    with tempfile.TemporaryDirectory(dir="/dev/shm") as top:
        return run(story, seed=seed, has_store=True, is_traced=is_traced, has_weather=True, **alone)


class _ProgramPlay:
    def __init__(self, cluster, program, site, top):
        self._cluster, self._program, self._site, self._top = cluster, program, site, top
        self._total_bytes = sum(len(call.data) for call in program.calls) + 1
        self._is_slow = self._was_in_switch = False
        self._begun, self._switches, self._state = program.earlier, 0, None
        self._until_loss = trio.CancelScope()
        self._called_s, self._promised = -math.inf, 0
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
        cluster, program, site = self._cluster, self._program, self._site
        nodes = [await cluster.add() for _ in range(site.nodes)]
        if site.nodes > 1:
            cluster.trace("elected:", (await cluster.elected()).name)
        random.Random(program.seed).shuffle(nodes)
        processes = [Process(nodes[number % site.nodes]) for number in range(PROCESSES)]
        files = [Descriptors(one, has_passthrough=site.lane == "passthrough") for one in processes]
        self._is_slow, ended_s = True, [-math.inf] * program.earlier
        floor_s = FLOOR_S + 4 * site.upload_s + 2 * FLOOR_REQUESTS * site.delay_s
        calls, is_stop = program.calls[program.earlier :], site.ending == "stop"
        if is_stop:
            calls = calls[: random.Random(program.seed).randint(0, len(calls)) + 1]
        elif site.lose == "all":
            cluster.on_store_request = self._lose_if_store_is_wrong
        with self._until_loss:
            for call in calls:
                await cluster.sleep(call.pause_s)
                self._called_s, self._begun = trio.current_time(), self._begun + 1
                cluster.trace(f"#{self._begun} on {processes[call.process].node.name}: {call}")
                with trio.fail_after(HANG_S):
                    await self._make(call, processes[call.process], files[call.process])
                if self._is_promise(call) and (site.lose, site.nodes) != ("all", 3):
                    self._promised = self._begun
                ended_s.append(trio.current_time())
            await cluster.sleep(min(program.last_pause_s, 2 if is_stop else floor_s + 1))
            writer = processes[random.Random(program.seed).choice(program.calls).process]
            ending = nodes if site.lose == "all" else [writer.node]
            if is_stop:
                await self._stop(ending, dict(zip(processes, files, strict=True)))
            self._lose(ending)
        floor = bisect.bisect(ended_s, trio.current_time() - floor_s)
        if is_stop:
            floor = max(floor, program.before_open_save(self._begun))
        await cluster.sleep(1)
        with trio.fail_after(HANG_S):
            async with trio.open_nursery() as deaths:
                for process, descriptors in zip(processes, files, strict=True):
                    if process.node.is_alive or not is_stop:
                        deaths.start_soon(self._kill, process, descriptors)
            views = await self._look()
        violations = {}
        for place, found in views.items():
            cluster.trace(f"{place}:", _sizes(found))
            is_in_switch = place == "store" and self._was_in_switch
            violation = self._judge(found, floor, is_in_switch=is_in_switch)
            if not (violation or place.startswith("store")):
                violation = judge_returns(self._oracle(floor), found)
            if violation:
                violations[place] = violation
        return violations

    def _is_promise(self, call):
        """Returns whether a call waits until its bytes survive their node. Passthrough hides an msync."""
        opens = (one for one in self._program.calls if one.kind == "open" and one.fd == call.fd)
        if call.kind == "write":
            return bool(next(opens).flags & os.O_DSYNC)
        return call.kind in ("fsync", "arrive") or (call.kind, self._site.lane) == (
            "msync",
            "plain",
        )

    def _oracle(self, floor):
        return SyncOracle(self._program.calls[: self._begun], floor, self._promised)

    def _judge(self, found, floor, *, is_in_switch):
        oracle = self._oracle(floor)
        return judge_with_limits(self._program, oracle, found, is_in_switch=is_in_switch)

    async def _stop(self, nodes, files):
        """Ends the processes of some nodes, and then their mounts, as a shutdown does."""

        async def stop(node):
            for process, descriptors in files.items():
                if process.node is node:
                    await self._kill(process, descriptors)
            answer = await node.worker.call(lambda: drain_before_exit(node.parts, None))
            self._cluster.trace("STOPPED:", node.name, answer.unsaved)
            await node.worker.call(node.parts.leave)
            node.power_off()

        with trio.fail_after(HANG_S):
            async with trio.open_nursery() as stops:
                for node in nodes:
                    stops.start_soon(stop, node)

    def watching_switches(self):
        run_switch = Switch.run

        async def watched(*arguments):
            self._switches += 1
            try:
                return await run_switch(*arguments)
            finally:
                self._switches -= 1
                self._cluster.on_store_request()

        return mock.patch.object(Switch, "run", watched)

    def _lose_if_store_is_wrong(self):
        """Tries each state of the store. Some programs also end at a limit, which the new mount must mend."""
        state = self._stamp_store(), bool(self._switches)
        if state == self._state or (self._switches and self._site.spare_switches):
            return
        self._state, found = state, self._read_store()
        self._cluster.trace("the store has" + ", in a switch" * state[1], _sizes(found))
        wrong = self._judge(found, self._program.earlier, is_in_switch=state[1])
        if wrong and (wrong.rule not in LIMITS or self._cluster.rng.random() < LOSS_AT_LIMIT):
            self._lose(self._cluster.nodes)

    def _lose(self, nodes):
        self._cluster.on_store_request = lambda: None
        self._is_slow, self._was_in_switch = False, bool(self._switches)
        self._until_loss.cancel()
        for node in nodes:
            self._cluster.trace("LOST:", node.name)
            node.power_off()

    async def _kill(self, process, descriptors):
        if (
            self._cluster.is_job and self._site.nodes > 1 and process.node.is_alive
        ):  # as its launcher does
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
                await process.rename(call.path, call.target, Op(0, 0, self._begun))
            case "arrive":
                node, change = process.node, Change(mtime_ns=1)
                ino, op = (await node.stat(call.path)).ino, Op(0, 0, self._begun)
                if call.target == "shutil":
                    await files.close(call.fd)
                await node._call(lambda: node.parts.vfs.setattr(ino, change, op))
                if call.target == "mv":
                    await files.close(call.fd)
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

    def _stamp_store(self):
        return _stamps(self._top) if self._site.store == "directory" else self._read_store()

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


def _stamps(top):
    with os.scandir(top) as entries:
        return {
            one.name: _stamps(one) if one.is_dir() else (one.stat().st_size, one.stat().st_mtime_ns)
            for one in entries
            if not one.name.startswith(".ckptfs-")
        }


def _sizes(found):
    files = sorted(item for item in found.items() if not item[0].endswith("/"))
    return {path: len(data) if isinstance(data, bytes) else data for path, data in files}
