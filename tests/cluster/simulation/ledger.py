"""Users work beside a job, and then something fails. Every file must be as its user has left it.

python -m tests.cluster.simulation.ledger FIRST_SEED LAST_SEED; with one seed, it prints the events.
"""

import contextlib
import itertools
import random
import sys

from fs.checkpoints.keeping.aside import is_aside
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.writer import Process

LARGE = 70_000
OUTLIVED_S = 75  # a death that follows a part of a save sooner is proof against it
WORKS, FAULTS = [], []


def _in(found):
    return lambda function: found.append(function) or function


class User:
    """Works in the directory *top*, with one process. *files*: what all users expect."""

    def __init__(self, cluster, node, top, files, rng):
        self.process, self.top, self.rng, self.has_saved_a_part = Process(node), top, rng, False
        self._cluster, self._files, self._serials = cluster, files, itertools.count()

    async def pause(self):
        await self._cluster.sleep(self.rng.choice([0.01, 2, 5, 5, 70]))

    async def restart(self):
        await self.process.exit()
        self.process = Process(self.process.node)

    async def write(self, *names, size=LARGE):
        for name in names:
            key = self.top + name
            self._cluster.trace("write", key)
            self._files[key] = f"{key} {next(self._serials)} ".encode().ljust(size, b"\1")
            await self.process.write(key, self._files[key])

    async def save(self, *names, size=LARGE):
        await self.write(*names, size=size)
        await self._cluster.sleep(self.rng.choice([3, 5, 70]))

    async def remove(self, name):
        self._cluster.trace("remove", self.top + name)
        await self.process.node.remove(self.top + name)
        for key in [key for key in self._files if key.startswith(self.top + name)]:
            del self._files[key]

    async def rename(self, old, new):
        await self.process.node.rename(self.top + old, self.top + new)
        for key in [key for key in self._files if key.startswith(self.top + old)]:
            self._files[key.replace(self.top + old, self.top + new, 1)] = self._files.pop(key)

    async def train(self, steps):
        for step in steps:
            await self.save(f"run/step_{step}/model.pt", f"run/step_{step}/optimizer.pt")


@_in(WORKS)
async def export_smaller_weights(user):
    await user.save("model.safetensors")
    await user.pause()
    await user.write("model.safetensors", size=LARGE // 2)


@_in(WORKS)
async def export_without_optimizer(user):
    await user.train([1, 2, 3])
    await user.write("run/step_4/model.pt")
    user.has_saved_a_part = True


@_in(WORKS)
async def export_in_another_format(user):
    await user.train([1, 2])
    await user.write("run/step_3/model.safetensors")


@_in(WORKS)
async def edit_code_beside_weights(user):
    await user.write("train.py", "scratch.py", size=100)
    for _ in range(user.rng.randint(1, 3)):
        await user.save("last.pt")
    await user.write("train.py", size=90)
    await user.pause()
    await user.remove("scratch.py")


@_in(WORKS)
async def prune(user):
    await user.train([1, 2, 3])
    await user.remove(user.rng.choice(["run/step_3/optimizer.pt", "run/step_3/", "run/step_1/"]))


@_in(WORKS)
async def edit_a_checkpoint(user):
    for step in (1, 2):
        await user.write(f"run/step_{step}/config.yaml", size=3000)
        await user.train([step])
    await user.write("run/step_2/config.yaml", size=100)
    await user.remove("run/step_2/optimizer.pt")


@_in(WORKS)
async def refilter_a_data_set(user):
    await user.save(*(f"data/part-{letter}.bin" for letter in "abc"))
    await user.pause()
    await user.remove("data/part-c.bin")
    await user.write("data/part-a.bin", size=LARGE - 2000)


@_in(WORKS)
async def check_out_a_branch(user):
    await user.write("repo/model.py", "repo/old.py", size=200)
    await user.save("repo/tiny.pt", "repo/vocabulary.bin")
    for name in ("repo/old.py", "repo/model.py", "repo/tiny.pt"):
        await user.remove(name)
    await user.write("repo/model.py", "repo/tiny.pt", size=150)


@_in(WORKS)
async def remove_a_run(user):
    for _ in range(2):
        await user.save("run/last.pt", "run/ema.pt")
    await user.remove(user.rng.choice(["run/", "run/ema.pt"]))


@_in(WORKS)
async def start_a_run_again(user):
    await user.train([5, 6])
    await user.remove("run/")
    await user.pause()
    await user.write("run/step_1/model.pt")
    user.has_saved_a_part = True


@_in(WORKS)
async def point_to_an_earlier_checkpoint(user):
    async def point_to(step):
        user._files[key := user.top + "run/latest"] = f"step_{step}".encode()
        await user.process.write(key, user._files[key])

    for step in range(1, 6):
        await user.write(f"run/step_{step}/model.pt")
        await point_to(step)
        await user.pause()
    await point_to(1)


@_in(WORKS)
async def rename_the_newest(user):
    await user.train([1, 2])
    await user.rename("run/step_2/", "run/final/")


@_in(FAULTS)
async def death(cluster, node):
    node.power_off()


@_in(FAULTS)
async def drain(cluster, node):
    await node.umount()


@_in(FAULTS)
async def reboot(cluster, node):
    await node.reboot()


@_in(FAULTS)
async def partition_or_freeze(cluster, node):
    cluster.rng.choice([node.cut, node.freeze])()
    await cluster.sleep(3 * LEASE_S)
    node.heal()


@_in(FAULTS)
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
    fault = FAULTS[seed % len(FAULTS)]

    async def story(cluster):
        nodes, files = [await cluster.add() for _ in range(3)], {}
        await cluster.elected()
        node = rng.choice(nodes)
        works = rng.sample(WORKS, 4)
        users = [
            User(cluster, node, f"{each.__name__}/", files, random.Random(rng.random()))
            for each in works
        ]
        job = User(cluster, node, "job/", files, rng)
        await job.train([1, 2])
        for work, user in zip(works, users, strict=True):
            await work(user)
            if rng.random() < 1 / 2:
                await user.restart()
            elif user.has_saved_a_part:
                await cluster.sleep(OUTLIVED_S)
        if fault is partition_or_freeze:  # the job outlives these, so its part of a save must stay
            await job.write("run/step_3/model.pt")
        elif fault is not drain:
            await job.process.write("job/run/step_3/model.pt", bytes(LARGE))
        await cluster.sleep(rng.choice([3, 20]))  # all files get their copies
        cluster.trace("fault", fault.__name__, node.name)
        await fault(cluster, node)
        for user in (*users, job) if fault is crash else ():
            await user.process.kill()
        await cluster.sleep(5 * LEASE_S)
        found = await tree_of(rng.choice([each for each in nodes if each is not node]))
        return sorted(key for key in files | found if files.get(key) != found.get(key, b""))

    return run(story, seed=seed, has_store=rng.random() < 1 / 2, is_traced=is_traced)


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
