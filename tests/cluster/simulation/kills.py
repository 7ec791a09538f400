"""The benchmark of kills on the virtual clock: a job dies at any system call, and restarts at once.

python -m tests.cluster.simulation.kills FIRST_SEED LAST_SEED; with one seed, it prints the events.
"""

import itertools
import math
import random
import sys

import trio

from tests.benchmarks.kills.job import LAYOUTS, step_in
from tests.cluster.simulation.ledger import report
from tests.replicator.saves.recovery.simulated.test_first_looks import look
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process

FILE_BYTES, SAFE_SAVES = 80_000, 2
START = b"\x80\x04\x95"  # of a pickle, whose end a format check finds


class Job:
    """Saves with a rank on each of *nodes*. *calls*: how many system calls it may still make."""

    def __init__(self, cluster, layout, nodes, rng):
        self.ranks, self.calls = list(map(Process, nodes)), math.inf
        self._cluster, self._layout, self._rng = cluster, layout, rng
        self._attempt, self._seen = rng.randrange(10**6), set()

    async def _call(self, call, *args):
        if self.calls <= 0:
            raise InterruptedError
        self.calls -= 1
        await self._cluster.sleep(self._rng.choice([0.001, 0.001, 0.03]))
        self._cluster.trace(call.__name__, *(each for each in args if isinstance(each, str)))
        return await call(*args)

    async def save(self, step):
        layout, first = self._layout, self.ranks[0]
        keys, suffix = ["run/" + name for name in layout.files(step)], ".tmp" * layout.staged
        data = (START + b"%d %d " % (step, self._attempt)).ljust(FILE_BYTES, b"\1") + b"."
        await self._cluster.sleep(0.15)
        files = []
        for rank, key in zip(self.ranks, keys, strict=False):
            await self._call(rank.makedirs, key.rpartition("/")[0])
            if not files:  # a new directory alone is no proof, and stays as without ckptfs
                self.calls = max(self.calls, 1)
            files.append((rank, key, await self._call(rank.begin, key + suffix, data[:1000])))
        for rank, key, fh in files:
            rank.node.append(fh, data[1000:])
            await self._call(rank.close, fh)
            if layout.staged:
                await self._call(rank.rename, key + suffix, key)
        name = keys[0].split("/")[1]
        if layout.pointer == "text":
            fh = await self._call(first.open, "run/latest")
            await self._call(self._append, fh, name.encode())
            await self._call(first.close, fh)
        elif layout.pointer:
            await self._call(first.symlink, name, link := f"run/latest.{self._attempt}.tmp")
            await self._call(first.rename, link, "run/latest")
        for key, number in reversed((await self._numbered()).items()):
            if number <= step - layout.keep:
                await self._call(first.remove, key)

    async def _append(self, fh, data):
        self.ranks[0].node.append(fh, data)

    async def _numbered(self):
        keys = await self.ranks[0].node.walk("run/")
        return {
            key: step_in(key.partition("step")[2])
            for key in keys
            if "step" in key and not key.endswith(".tmp")
        }

    async def _enter(self, node, directory):
        if (node, directory) not in self._seen:
            self._seen.add((node, directory))
            await look(self._cluster, node, directory)

    async def load(self):
        """Returns the step of the newest checkpoint, after reading all of it. Raises OSError, ValueError."""
        layout, first = self._layout, self.ranks[0].node
        await self._enter(first, "run/")
        if layout.pointer:
            step = step_in((await first.read("run/latest")).decode() or "0")
        else:
            for name in await first.listdir("run"):
                if name.startswith("rank_"):
                    await self._enter(first, "run/" + name)
            step = max((await self._numbered()).values(), default=0)
        saves = set()
        for rank, name in zip(self.ranks, layout.files(step), strict=False):
            await self._enter(rank.node, "run/")
            await self._enter(rank.node, f"run/{name}".rpartition("/")[0] + "/")
            data = await rank.read("run/" + name)
            if not data.endswith(b"\1."):
                raise ValueError(f"{name} is cut off")
            saves.add(tuple(map(int, data[len(START) :].split()[:2])))
        if len(saves) > 1:
            raise ValueError(f"a mixture of saves: {sorted(saves)}")
        return min(saves)[0]

    async def kill(self, pause_s):
        while self.ranks:
            self._cluster.nursery.start_soon(self.ranks.pop(0).kill)
        await self._cluster.sleep(pause_s)


async def stall(cluster, rng):
    """Freezes one node after another for a moment, as a busy machine does."""
    while True:
        await cluster.sleep(rng.uniform(0, 0.3))
        (node := rng.choice(cluster.reachable())).freeze()
        await cluster.sleep(rng.uniform(0, 0.15))
        node.worker.thaw()


def run_kill(seed, *, is_traced=False):
    """Returns why the job has not resumed at its first start; nothing if it has."""
    rng, layout = random.Random(seed), list(LAYOUTS.values())[seed % len(LAYOUTS)]
    fault, variant = rng.choice(["", "kill", "kill", "power_off"]), random.Random(f"variant {seed}")

    async def story(cluster):
        nodes = [await cluster.add() for _ in range(3)]
        await cluster.elected()
        rng.shuffle(nodes)
        spare = nodes.pop()
        job = Job(cluster, layout, nodes, rng)
        for step in range(1, SAFE_SAVES + 1):
            await job.save(step)
        for rank in job.ranks:
            await rank.exit()
        await spare.ask("wait", "run", until="durable" if has_store else "replicated")
        await cluster.sleep(rng.choice([1, 5]))
        job = Job(cluster, layout, nodes, rng)
        await job.load()
        if variant.random() < 1 / 2:
            cluster.nursery.start_soon(stall, cluster, variant)
        job.calls = rng.randrange(1, rng.choice([14, 40]))
        try:
            for step in itertools.count(SAFE_SAVES + 1):
                await job.save(step)
        except InterruptedError:
            await cluster.sleep(rng.choice([0.001, 0.02, 0.15]))
        rank = rng.randrange(len(layout.files(0)))
        cluster.trace("fault", fault or "of the job", nodes[rank].name)
        if fault and variant.random() < 1 / 2:  # a machine that shuts down kills the job first
            await job.kill(variant.choice([0.003, 0.03, 0.06]))
        if fault:
            getattr(nodes[rank], fault)()
            nodes[rank] = spare
        await job.kill(rng.choice([0.02, 0.3]))
        job = Job(cluster, layout, nodes, rng)
        try:
            if (step := await job.load()) < SAFE_SAVES:
                return [f"it resumes from step {step}"]
            await job.save(step + 1)
            await cluster.sleep(3)
            if (again := await Job(cluster, layout, nodes, rng).load()) != step + 1:
                return [f"it has saved step {step + 1}, and finds {again}"]
        except (OSError, ValueError) as error:
            return [repr(error), *await spare.walk()]
        return []

    async def timed(cluster):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.keep_timers_exact)
            result = await story(cluster)
            nursery.cancel_scope.cancel()
        return result

    has_store, bytes_per_s = rng.random() < 1 / 2, rng.choice([math.inf, FILE_BYTES * 1.5])
    return run(
        timed,
        seed=seed,
        has_store=has_store,
        bytes_per_s=bytes_per_s,
        is_traced=is_traced,
        has_weather=True,
    )


if __name__ == "__main__":
    sys.exit(report(run_kill, *map(int, sys.argv[1:])))
