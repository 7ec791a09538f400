"""Users work beside a job, and then something fails. Every file must be as its user has left it.

python -m tests.cluster.simulation.ledger FIRST_SEED LAST_SEED; with one seed, it prints the events.
"""

import contextlib
import random
import sys

import trio

from fs.checkpoints.aside import is_aside
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.writer import Process
from tests.support.workloads.users import LARGE, WORKS, User

OUTLIVED_S = 15  # a death that follows a part of a save sooner is proof against it
FAULTS = []


def fault(function):
    FAULTS.append(function)
    return function


class Shell:
    """The process of a user on a virtual node."""

    def __init__(self, cluster, node):
        self.process, self.sleep, self._trace = Process(node), cluster.sleep, cluster.trace

    async def write(self, key, data):
        self._trace("write", key)
        await self.process.write(key, data)

    async def remove(self, key):
        self._trace("remove", key)
        await self.process.remove(key)

    async def rename(self, old, new):
        self._trace("rename", old, new)
        await self.process.rename(old, new)

    async def restart(self):
        await self.process.exit()
        self.process = Process(self.process.node)


class Stopwatch:
    """A shell that only adds up its pauses."""

    length_s = 0.0

    async def sleep(self, length_s):
        self.length_s += length_s

    async def write(self, *arguments):
        pass

    remove = rename = restart = write


async def perform(work, shell, files, seed):
    user = User(shell, f"{work.__name__}/", files, random.Random(f"{seed} {work.__name__}"))
    await work(user)
    if user.rng.random() < 1 / 2:
        await shell.restart()
    elif user.has_saved_a_part:
        await shell.sleep(OUTLIVED_S)


async def perform_all(cluster, node, files, seed):
    """Lets a user do each work, so that all end together. Returns their shells."""
    shells, lengths_s = {work: Shell(cluster, node) for work in WORKS}, {}
    for work in WORKS:
        await perform(work, watch := Stopwatch(), {}, seed)
        lengths_s[work] = watch.length_s

    async def begin_in_time(work):
        await cluster.sleep(max(lengths_s.values()) - lengths_s[work])
        await perform(work, shells[work], files, seed)

    async with trio.open_nursery() as nursery:
        for work in WORKS:
            nursery.start_soon(begin_in_time, work)
    return list(shells.values())


@fault
async def death(cluster, node):
    node.power_off()


@fault
async def drain(cluster, node):
    await node.umount()


@fault
async def reboot(cluster, node):
    await node.reboot()


@fault
async def partition_or_freeze(cluster, node):
    cluster.rng.choice([node.cut, node.freeze])()
    await cluster.sleep(3 * LEASE_S)
    node.heal()


@fault
async def crash(cluster, node):
    """Only the processes die."""


async def tree_of(node):
    tree = {}
    for key in await node.walk():
        if not key.endswith("/") and not is_aside(key):
            tree[key] = None
            with contextlib.suppress(OSError):
                tree[key] = await node.read(key)
    return tree


def run_ledger(seed, *, is_traced=False):
    """Returns the keys that differ. The job's unfinished save, and nothing else, must have moved aside."""
    rng = random.Random(seed)
    failure = FAULTS[seed % len(FAULTS)]

    async def story(cluster):
        nodes, files = [await cluster.add() for _ in range(3)], {}
        await cluster.elected()
        node = rng.choice(nodes)
        job = User(Shell(cluster, node), "job/", files, rng)
        await job.train([1, 2])
        shells = [job.shell, *await perform_all(cluster, node, files, seed)]
        if (
            failure is partition_or_freeze
        ):  # the job outlives these, so its part of a save must stay
            await job.write("run/step_3/model.pt")
        elif failure is not drain:
            await job.shell.write("job/run/step_3/model.pt", bytes(LARGE))
            await job.shell.process.begin("job/run/step_3/optimizer.pt", bytes(LARGE // 2))
        await cluster.sleep(rng.choice([2, 4]))  # all files get their copies
        cluster.trace("fault", failure.__name__, node.name)
        await failure(cluster, node)
        for shell in shells if failure is crash else ():
            await shell.process.kill()
        await cluster.sleep(5 * LEASE_S)
        found = await tree_of(rng.choice([each for each in nodes if each is not node]))
        return sorted(key for key in files | found if files.get(key) != found.get(key, b""))

    return run(
        story, seed=seed, has_store=rng.random() < 1 / 2, is_traced=is_traced, has_weather=True
    )


def report(trial, first, last=None):
    """Runs a trial with each seed, and prints those that find something. Returns whether any does."""
    wrong = 0
    for seed in range(first, (last or first) + 1):
        if keys := trial(seed, is_traced=last is None):
            print(f"seed {seed}: {', '.join(keys)}", flush=True)
            wrong += 1
    print(f"{wrong} of {(last or first) + 1 - first} trials went wrong")
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(report(run_ledger, *map(int, sys.argv[1:])))
