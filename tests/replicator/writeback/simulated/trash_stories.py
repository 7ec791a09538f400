"""Random saves, rotations, deletions, rewinds, restores and replaced nodes, with a model of what must be where.

python -m tests.replicator.writeback.simulated.trash_stories bucket|directory FIRST LAST
"""

import contextlib
import gc
import random
import sys
import tempfile
import traceback
from typing import NamedTuple

import trio

from fs.errors import CkptfsError
from fs.storage.base import HIDDEN
from fs.storage.directory.store import DirectoryStore
from fs.storage.trash import trash_folder
from fs.types import Op
from replicator.writeback.planning.trash_contents import PAUSE_NS
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process

RULES = [None, None, "last 2", "30d", "all", "every 2nd"]
ALICE, BOB, ROOT = Op(1001, 1001), Op(1002, 1002), Op(0, 0)
OWNERS = {"runs/a": ALICE, "runs/b": ROOT}
STEPS = 8
APART_S = PAUSE_NS / 1e9 + 1


class File(NamedTuple):
    data: bytes
    mode: int
    uid: int
    mtime_ns: int


def below(files, path):
    return {key: file for key, file in files.items() if f"{key}/".startswith(f"{path}/")}


def steps_in(files, top):
    return sorted({int(key.split("/")[2][5:]) for key in below(files, top) if "/step_" in key})


class Team:
    """A mount, or a cluster of some nodes, in which all users can write."""

    def __init__(self, cluster, nodes):
        self.cluster, self.count, self.nodes = cluster, nodes, []

    @property
    def node(self):
        return self.nodes[-1]

    async def mount(self, **settings):
        self.nodes = [await self.cluster.add(**settings) for _ in range(self.count)]
        if self.count > 1:  # the last one is not elected
            elected = await self.cluster.elected()
            self.nodes.sort(key=lambda node: node is not elected)
        await self.node.chmod("", 0o1777)

    async def replace_all(self, **settings):
        """Loses all nodes and etcd. The new ones have only the store."""
        for node in self.nodes:
            node.power_off()
        self.cluster.etcd.lose_data()
        await self.mount(**settings)

    async def files(self, top=""):
        paths = [path for path in await self.node.walk(top) if not path.endswith("/")]
        return {path: await self.file(path) for path in paths}

    async def file(self, path):
        attr = await self.node.stat(path)
        return File(await self.node.read(path), attr.mode, attr.uid, attr.mtime_ns)

    async def wait(self, path=""):
        answer = await self.node.ask("wait", path, timeout_s=600)
        assert not answer.unsaved, answer

    async def listed(self, path="", uid=0):
        answer = await self.node.ask("retained", path, uid)
        return sorted(one.keys[0] for one in (*answer.retained, *answer.deleted))

    def keys(self, prefix=""):
        objects = self.cluster.store.list(prefix, deep=True).objects
        return [
            one.key for one in objects if one.key[-1] != "/" and (prefix or HIDDEN not in one.key)
        ]

    def in_trash(self):
        return self.keys(trash_folder(self.cluster.store))


def play(story, *, nodes=1, is_directory=False, retain=None, seed=0, is_traced=True, **settings):
    """Runs `story(team)`."""

    async def main(cluster):
        if is_directory:
            cluster.store = DirectoryStore(top)
        team = Team(cluster, nodes)
        await team.mount()
        with trio.fail_after(7200):
            await story(team)

    settings |= {"rules": [{"path": "runs", "retain": retain}]} if retain else {}
    settings |= {} if nodes > 1 else {"cluster": ""}
    with tempfile.TemporaryDirectory(dir="/dev/shm") as top:
        run(main, seed=seed, has_store=True, is_traced=is_traced, **settings)


class Story:
    """*live*: the files of the mount. *deletions*: their paths and files, from the earliest."""

    checked_steps = 0  # of all stories

    def __init__(self, team, rng, retain):
        self.team, self.rng, self.retain = team, rng, retain
        self.live, self.deletions, self.rotated = {}, [], {}
        self.interrupted = []  # the deletions that a new publisher has finished

    def say(self, *words):
        self.team.cluster.trace("STORY", *words)

    async def write(self, writer, path, size, op):
        data = self.rng.randbytes(min(size, 16)).ljust(size)
        await (writer.write(path, data) if op is ROOT else self.team.node.write(path, data, op))
        self.live[path] = await self.team.file(path)

    async def save(self, top):
        """A job saves some checkpoints, and keeps two. Those of root's job are on record as its own."""
        op = OWNERS[top]
        job = Process(self.team.node) if op is ROOT else self.team.node
        await self.team.node.makedirs("runs", 0o1777)
        await self.team.node.makedirs(top, 0o700, op)
        for _ in range(self.rng.randint(1, 3)):
            step = max(steps_in(self.live, top), default=0) + 10
            self.say("save", top, step)
            for name, size in ("model.pt", 70_000), ("state.json", 100), ("_SUCCESS", 0):
                await self.write(job, f"{top}/step_{step}/{name}", size, op)
            await self.team.wait()
            for old in steps_in(self.live, top)[:-2]:
                await job.remove(f"{top}/step_{old}", op)
                self.rotated |= self.take(f"{top}/step_{old}")
        if self.rng.random() < 0.5 and f"{top}/final.safetensors" not in self.live:
            await self.write(job, f"{top}/final.safetensors", 70_000, op)
        if op is ROOT:
            await job.exit()
        await self.team.wait()

    def take(self, path):
        files = below(self.live, path)
        self.live = {key: file for key, file in self.live.items() if key not in files}
        return files

    async def remove(self, top, path, *, waits=True):
        self.say("rm -r", path)
        rm = Process(self.team.node)
        await rm.remove(path, OWNERS[top])
        await rm.exit()
        self.deletions.append((path, self.take(path)))
        if waits:
            await self.team.wait()

    async def delete(self, top):
        """Removes a run, its newest checkpoint, or its final model."""
        paths = [top, top, f"{top}/final.safetensors"]
        paths += [f"{top}/step_{step}" for step in steps_in(self.live, top)[-1:]]
        if below(self.live, path := self.rng.choice(paths)):
            await self.remove(top, path)

    async def start_anew(self, top):
        """The new job does not wait for the deletion."""
        if below(self.live, top):
            await self.remove(top, top, waits=False)
            await self.team.cluster.sleep(self.rng.choice([0, 0.05, 1]))
        await self.save(top)

    async def lose_publisher(self, top):
        """The elected node dies, or the worker of a single mount, at some request of a deletion."""
        if not below(self.live, top):
            return
        team, left = self.team, [self.rng.randint(1, 60)]
        victim = team.nodes[0]

        def count():
            left[0] -= 1
            if not left[0]:
                self.say("kill", victim.name)
                victim.kill()

        await self.remove(top, top, waits=False)
        team.cluster.on_store_request = count
        await team.cluster.sleep(APART_S)
        team.cluster.on_store_request = lambda: None
        if not victim.is_alive:
            self.interrupted.append(self.deletions[-1])
            await victim.worker.ended.wait()
            await victim.mount()
            if team.count > 1:
                elected = await team.cluster.elected()
                team.nodes.sort(key=lambda node: node is not elected)
        await team.wait()

    async def restore(self, top):
        """Undoes the last deletion in a run: in its place if that is free, or else beside it."""
        found = [one for one in self.deletions if below({one[0]: 0}, top)]
        if not found:
            return
        path, files = deletion = found[-1]
        op, node = OWNERS[top], self.team.node
        later = below(self.rotated, path) if self.retain and "/step_" in path else {}
        if any(file.mtime_ns > files[key].mtime_ns for key, file in later.items()):
            return  # a rule may retain a later save under this path, which would return instead
        with contextlib.suppress(CkptfsError):
            await node.ask("restore", path, BOB.uid)
        assert await self.team.files() == self.live, "another user has restored it"
        assert not await self.team.listed(uid=BOB.uid)
        if await node.stat(path) is None and await node.stat(path.rpartition("/")[0]):
            self.say("restore", path)
            await node.ask("restore", path, op.uid)
            self.live |= files | await self.retained_with(deletion, path)
            self.deletions.remove(deletion)
        else:
            self.say("restore", path, "to copy")
            await node.ask("restore", path, op.uid, to=b"copy")
            copies = {"copy" + key.removeprefix(path): file for key, file in files.items()}
            copies |= await self.retained_with(deletion, "copy")
            found, expected = await self.team.files(), self.live | copies
            assert found == expected, sorted({key for key, _ in found.items() ^ expected.items()})
            await node.remove("copy")
            await node.ask("restore", "copy", op.uid, erases=True)
        await self.team.wait()

    async def retained_with(self, deletion, top):
        """Returns the older checkpoints of a rule below *top*. A new publisher does not know when they were rotated."""
        path, files = deletion
        if not (self.retain and deletion in self.interrupted):
            return {}
        return {
            key: file
            for key, file in below(await self.team.files(), top).items()
            if self.rotated.get(old := path + key.removeprefix(top)) == file
            and steps_in({old: 0}, path) < steps_in(files, path)[-1:]
        }

    async def erase(self, top):
        self.say("erase", top)
        with contextlib.suppress(CkptfsError):  # if there is nothing
            await self.team.node.ask("restore", top, OWNERS[top].uid, erases=True)
        self.deletions = [one for one in self.deletions if not below({one[0]: 0}, top)]
        answer = await self.team.node.ask("retained", top)
        assert not any(one.deleted_ns for one in (*answer.retained, *answer.deleted)), answer

    async def replace_nodes(self, top):
        self.say("replace all nodes")
        await self.team.replace_all()
        # A rule keeps rotated checkpoints under their keys, but never as the newest of a run.
        for key, file in (await self.team.files()).items() if self.retain else ():
            run_path = key.rpartition("/step_")[0]
            if key not in self.live and self.rotated.get(key) == file:
                assert steps_in({key: 0}, run_path) < steps_in(self.live, run_path)[-1:], key
                self.live[key] = file

    async def run(self):
        acts = [self.save, self.delete, self.delete, self.start_anew, self.lose_publisher]
        acts += [self.restore, self.restore, self.replace_nodes, self.erase]
        tops = self.rng.choice([["runs/a"], ["runs/b"], [*OWNERS]])
        plan = [self.save, *self.rng.choices(acts, k=STEPS), self.replace_nodes]
        plan = [(act, self.rng.choice(tops)) for act in plan]
        for act, top in plan + [(self.restore, top) for top in tops]:
            await act(top)
            await self.team.cluster.sleep(APART_S)
            found = await self.team.files()
            assert found.keys() == self.live.keys(), (act.__name__, found.keys() ^ self.live.keys())
            assert found == self.live, act.__name__
            Story.checked_steps += 1
            if not self.retain:
                self.check_rotation_is_free()

    def check_rotation_is_free(self):
        store = self.team.cluster.store
        kept = {store.read(key, 1 << 20)[0] for key in self.team.in_trash()}
        assert kept.isdisjoint(file.data for file in self.rotated.values() if file.data)


def play_seed(seed, *, is_directory, is_traced=True):
    rng = random.Random(seed)
    retain, nodes = rng.choice(RULES), rng.choice([1, 1, 2])
    play(
        lambda team: Story(team, rng, retain).run(),
        nodes=nodes, is_directory=is_directory, retain=retain, seed=seed, is_traced=is_traced,
    )  # fmt: skip


if __name__ == "__main__":
    seeds, failed = range(int(sys.argv[2]), int(sys.argv[3]) + 1), []
    gc.freeze()
    gc.disable()  # one collection for each seed saves a fifth of the time
    for seed in seeds:
        gc.collect()
        try:
            play_seed(seed, is_directory=sys.argv[1] == "directory", is_traced=len(seeds) == 1)
        except Exception:
            failed.append(seed)
            print(f"seed {seed}:", traceback.format_exc(-3)[-900:], flush=True)
    print(f"{len(seeds)} rounds, {Story.checked_steps} checked steps; failed: {failed}")
    sys.exit(bool(failed))
