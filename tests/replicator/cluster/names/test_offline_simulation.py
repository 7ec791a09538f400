"""Simulates outages of etcd: with nodes that wait, and with the changes that nodes of release 0.9.0 have made alone.

Each history is random: some or all nodes are disconnected from etcd, all of them change the same names, workers die,
answers are lost, and the nodes reconnect. Then all nodes and etcd must agree, every file must be readable, and nothing
may be left over. The nodes are those of tests.support.nodes.offline_nodes.

CKPTFS_OFFLINE_HISTORIES="7 8 9" repeats histories, "100-900" runs all of these.
"""

import os
import random
import stat
from pathlib import Path
from typing import Any

import pytest
import trio

from fs.types import RENAME_NOREPLACE, ROOT_INO
from replicator.cluster.names.model.records import (
    Place,
    decode,
    place_of,
)
from tests.fs.posix.test_side_by_side import Generator
from tests.support.mock_clock import run_on_mock_clock
from tests.support.nodes.etcd_model import EtcdModel
from tests.support.nodes.offline_nodes import Node
from tests.support.tiers import by_tier

pytestmark = pytest.mark.slow
OPERATIONS = {
    "truncate", "rename", "link", "symlink", "unlink", "mkdir", "rmdir", "chmod", "chown", "utime",
    "write_file", "setxattr", "removexattr", "read_file",
}  # fmt: skip
DIRECTORIES, FILES = ("d", "d/e", "g"), ("a", "b", "d/a", "g/a")
SLOTS = 3
SETTLED_S = 60.0
TICK_NS = 10_000_000  # resolution of file times


def chosen() -> list[int]:
    """Returns the seeds of the histories."""
    seeds: list[int] = []
    for text in os.environ.get("CKPTFS_OFFLINE_HISTORIES", by_tier("1-4", "1-12")).split():
        first, _, last = text.partition("-")
        seeds += range(int(first), int(last or first) + 1)
    return seeds


async def until_online(*nodes: Node) -> None:
    """Returns when the nodes use etcd again."""
    with trio.fail_after(SETTLED_S):
        while any(node.catalog.is_offline for node in nodes):  # noqa: ASYNC110 - trio's clock
            await trio.sleep(0.1)


class Cluster:
    """Two or three nodes, and the random operations that run on them."""

    goes_alone = True

    def __init__(self, directory: Path, seed: int) -> None:
        self.chance = random.Random(seed)
        self._directory = directory
        self.model = EtcdModel()
        self.nodes: list[Node] = []
        for name in "abc"[: self.chance.choice((2, 2, 3))]:
            node = Node(
                directory / name, self.model, name, self.nodes, seed, goes_alone=self.goes_alone
            )
            self.nodes.append(node)
        self.generator = Generator(seed)
        self.history: list[str] = []
        self.nursery: trio.Nursery | None = None

    def next_operation(self) -> tuple[str, tuple[Any, ...]]:
        """Returns a random operation and its arguments."""
        if self.chance.random() < 0.1:
            slot = self.chance.randrange(SLOTS)
            if self.chance.random() < 0.5:
                return "end_write", (slot,)
            return "begin_write", (slot, self.generator.path(), self.generator.data()[:99])
        while True:
            name, args = self.generator.next()
            if name == "write_file":
                return name, (args[0], args[1][:99])
            if name == "truncate":
                return name, (args[0], args[1] % 200)
            if name in OPERATIONS:
                return name, args

    async def maybe_kill_worker(self, probability: float) -> None:
        """Kills the worker of a random node with this probability, and starts the next one."""
        if self.chance.random() < probability:
            node = self.chance.choice(self.nodes)
            self.history.append(f"{node.name} is killed")
            await self.replace_worker(node)

    async def replace_worker(self, node: Node) -> None:
        """Kills the worker of a node, and starts the next one."""
        assert self.nursery is not None
        await node.kill()
        await self.nursery.start(node.run)

    async def create_files(self) -> None:
        """Creates the initial directories and files."""
        for path in DIRECTORIES:
            await self.nodes[0].mkdir(path, 0o755)
        for path in FILES:
            await self.nodes[0].write_file(path, path.encode() * 5)

    async def run_operations(self, count: int) -> None:
        """Runs random operations on random nodes, some at the same time."""
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                node = self.chance.choice(self.nodes)
                nursery.start_soon(self._run_one, node, *self.next_operation())
                await trio.sleep(self.chance.choice((0.0, 0.002, 0.05, 0.05, 4.0)))
                await self.maybe_kill_worker(0.02)

    async def _run_one(self, node: Node, name: str, args: tuple[Any, ...]) -> None:
        outcome = await node.apply(name, args)
        state = "offline" if node.catalog.is_offline else "online"
        text = ", ".join(
            repr(arg) if len(repr(arg)) < 30 else f"{repr(arg)[:20]}..." for arg in args
        )
        self.history.append(f"{node.name} {state} {name}({text}): {outcome}")

    async def close_all(self) -> None:
        """Closes the files that operations left open."""
        for node in self.nodes:
            for slot in range(SLOTS):
                await self._run_one(node, "end_write", (slot,))

    async def settle(self) -> None:
        """Closes all files, and waits until the nodes have merged their changes."""
        await self.close_all()
        await until_online(*self.nodes)
        await trio.sleep(10.0)
        assert not any(node.catalog.is_offline for node in self.nodes)

    async def check(self) -> None:
        """Checks that all nodes and etcd agree, that every file is readable, and that nothing is left over."""
        trees = [await node.tree() for node in self.nodes]
        for node, tree in zip(self.nodes, trees, strict=True):
            assert tree == trees[0], f"{node.name} differs: {find_differences(trees[0], tree)}"
            assert not node.wrong
            assert not node.metadata.cache.changed_keys()
        names: dict[int, int] = {}
        for ino, *_ in trees[0].values():
            names[ino] = names.get(ino, 0) + 1
        for path, (ino, mode, nlink, *_) in trees[0].items():
            if stat.S_ISDIR(int(mode, 8)):
                assert names[ino] == 1, f"{path} has several names"
                inner = [each for each in trees[0] if each.rpartition("/")[0] == path]
                count = sum(stat.S_ISDIR(int(trees[0][each][1], 8)) for each in inner)
                assert nlink == 2 + count, f"{path}: {nlink} links, {count} subdirectories"
            else:
                assert nlink == names[ino], f"{path}: {nlink} links"
        check_keys(self.model, set(names))
        # a new node must see the same tree
        number = len(os.listdir(self._directory))
        new = Node(self._directory / f"new{number}", self.model, f"new{number}", [], 1)
        await new.begin()
        async with trio.open_nursery() as nursery:
            await nursery.start(new.run)
            assert find_differences(trees[0], await new.tree()) == {}
            nursery.cancel_scope.cancel()
        new.close()
        for path, (ino, *_) in trees[0].items():
            if any(ino in node.removed_offline for node in self.nodes):
                continue  # the node with the only copy deleted the file, while another one gave it a second name
            contents = [await node.read_file(path) for node in self.nodes]
            assert contents == contents[:1] * len(contents), (
                f"{path} ({trees[0][path][0]}): {contents}"
            )


def check_keys(model: EtcdModel, inodes: set[int]) -> None:
    """Checks that etcd has names of exactly these inodes, and no keys of others."""
    found: dict[int, list[Place]] = {}
    where: dict[int, list[Place]] = {}
    others: dict[bytes, int] = {}
    for kv in model.all():
        key = kv.key
        kind = key.partition(b"/")[0]
        if kind == b"name":
            found.setdefault(decode(key, kv.value or b"").ino, []).append(place_of(key))
        elif kind == b"where":
            where[int(key[6:], 16)] = decode(key, kv.value or b"")
        elif kind in (b"time", b"copy", b"sub"):
            others[key] = int(key.split(b"/")[1], 16)
    for ino in found.keys() | where.keys():
        names, recorded = sorted(found.get(ino, [])), sorted(where.get(ino, []))
        assert names == recorded, (
            f"inode {ino} has the names {names}, but its record has {recorded}"
        )
    assert set(found) == {ROOT_INO, *inodes}, "etcd and the nodes have different inodes"
    left = [key for key, ino in others.items() if ino not in found]
    assert not left, f"left over in etcd: {left}"


class WithoutDeletions(Cluster):
    """Runs only operations that delete and replace no file. Each file must keep the contents that were closed last."""

    def __init__(self, directory: Path, seed: int) -> None:
        super().__init__(directory, seed)
        # ctime and contents of each close, by inode
        self.written: dict[int, list[tuple[int, bytes]]] = {}
        self.uncertain: set[bytes] = set()  # failed writes, which may have been published
        self._count = 0

    async def run_operations(self, count: int) -> None:
        for _ in range(count):
            node = self.chance.choice(self.nodes)
            await self._run_one(node, *self._next_without_deletion(node))
            await trio.sleep(self.chance.choice((0.0, 0.002, 0.05, 4.0)))
            await self.maybe_kill_worker(0.02)

    def _next_without_deletion(self, node: Node) -> tuple[str, tuple[Any, ...]]:
        pick = self.chance.choice
        found = dict(node.known())
        directories = ["", *(path for path, attr in found.items() if stat.S_ISDIR(attr.mode))]
        files = [path for path, attr in found.items() if stat.S_ISREG(attr.mode)]
        self._count += 1
        new = f"{pick(directories)}/f{self._count}".lstrip("/")
        place = f"{pick(directories)}/{pick('xyz')}".lstrip("/")
        data = b"%d of %s" % (self._count, node.name.encode())
        operations: list[tuple[str, tuple[Any, ...]]] = [
            ("write_file", (new, data)),
            ("mkdir", (place, 0o755)),
            ("rename", (pick(directories) or place, place, RENAME_NOREPLACE)),
            ("rename", (pick(directories) or place, place, RENAME_NOREPLACE)),
        ]
        if files:
            operations += [
                ("write_file", (pick(files), data)),
                ("rename", (pick(files), new, RENAME_NOREPLACE)),
                ("link", (pick(files), new)),
            ]
        return pick(operations)

    async def _run_one(self, node: Node, name: str, args: tuple[Any, ...]) -> None:
        await super()._run_one(node, name, args)
        if name == "write_file" and self.history[-1].endswith(("killed", "EIO")):
            self.uncertain.add(args[1])
        elif name == "write_file" and self.history[-1].endswith("None"):
            self.written.setdefault(node.metadata.inodes.ino(node.wrote.ino), []).append(
                (node.wrote.ctime_ns, args[1])
            )

    async def check(self) -> None:
        await super().check()
        node = self.nodes[0]
        paths = {node.metadata.inodes.ino(attr.ino): path for path, attr in await node.walk()}
        for ino, written in self.written.items():
            assert ino in paths, f"inode {ino} is lost: {written}"
            last_ns = max(ctime_ns for ctime_ns, _ in written)
            last = [data for ctime_ns, data in written if ctime_ns > last_ns - TICK_NS]
            data = await node.read_file(paths[ino])
            assert data in last or data in self.uncertain, f"{paths[ino]}: {data!r}, not {written}"


class Waiting(WithoutDeletions):
    """Its nodes wait for etcd. Links return by themselves, and no call fails because of an outage."""

    goes_alone = False

    async def run_operations(self, count: int) -> None:
        async def flap(node: Node) -> None:
            while True:
                await trio.sleep(self.chance.choice((0.004, 0.05, 5.0, 100.0)))
                node.line.heal()
                await trio.sleep(self.chance.choice((0.3, 0.35, 5.0)))
                node.line.cut()

        async with trio.open_nursery() as nursery:
            for node in self.nodes:
                nursery.start_soon(flap, node)
            await super().run_operations(count)
            nursery.cancel_scope.cancel()
        for node in self.nodes:
            node.line.heal()
        assert not [line for line in self.history if line.endswith("EIO") or "~" in line]
        assert not any(len(node.metadata.cache) for node in self.nodes)


# positions of the paths among an operation's arguments; default: the first
PATHS_OF = {"rename": (0, 1), "link": (0, 1), "symlink": (1,), "begin_write": (1,), "end_write": ()}


class SeparateDirectories(Cluster):
    """Each node changes only its own directory. Without conflicts, all changes must reach all nodes."""

    def __init__(self, directory: Path, seed: int) -> None:
        super().__init__(directory, seed)
        self.wanted: dict[str, Any] = {}

    async def create_files(self) -> None:
        for node in self.nodes:
            await node.mkdir(node.name, 0o755)
            for path in DIRECTORIES:
                await node.mkdir(f"{node.name}/{path}", 0o755)
            for path in FILES:
                await node.write_file(f"{node.name}/{path}", path.encode() * 5)

    async def _run_one(self, node: Node, name: str, args: tuple[Any, ...]) -> None:
        changed = list(args)
        for number in PATHS_OF.get(name, (0,)):
            changed[number] = f"{node.name}/{args[number]}"
        await super()._run_one(node, name, tuple(changed))

    async def settle(self) -> None:
        await self.close_all()
        self.wanted = {}
        for node in self.nodes:
            self.wanted |= select_below(node.name, await node.tree())
        await super().settle()

    async def check(self) -> None:
        await super().check()
        found: dict[str, Any] = {}
        for node in self.nodes:
            found |= select_below(node.name, await self.nodes[0].tree())
        assert not find_differences(self.wanted, found), find_differences(self.wanted, found)


def select_below(directory: str, tree: dict[str, Any]) -> dict[str, Any]:
    """Returns the entries of a tree below a top-level directory."""
    return {path: entry for path, entry in tree.items() if path.startswith(f"{directory}/")}


async def run_history(kind: type[Cluster], directory: Path, seed: int) -> None:
    cluster = kind(directory, seed)
    chance = cluster.chance
    async with trio.open_nursery() as nursery:
        cluster.nursery = nursery
        for node in cluster.nodes:
            await node.begin()
        for node in cluster.nodes:
            await nursery.start(node.run)
        try:
            await cluster.create_files()
            for _ in range(chance.choice((1, 2))):
                await run_outage(cluster)
                await cluster.settle()
                await cluster.check()
        except BaseException:
            print("\n".join(cluster.history))
            for node in cluster.nodes:
                state = "offline" if node.catalog.is_offline else "online"
                print(f"{node.name}: {state}, unpublished {node.metadata.cache.changed_keys()}")
            print(f"seed {seed}")
            raise
        nursery.cancel_scope.cancel()
    for node in cluster.nodes:
        node.close()


async def run_outage(cluster: Cluster) -> None:
    """Disconnects some or all nodes from etcd, runs operations, and reconnects the nodes."""
    await cluster.run_operations(cluster.chance.randrange(10))
    offline = cluster.nodes
    if cluster.chance.random() < 0.4:
        offline = cluster.chance.sample(offline, cluster.chance.randrange(1, len(offline)))
    for node in offline:
        node.line.cut()
        cluster.history.append(f"{node.name} is disconnected")
        await trio.sleep(cluster.chance.choice((0.0, 0.003, 5.0)))
    await cluster.run_operations(cluster.chance.choice((3, 10, 30, 60)))
    if cluster.chance.random() < 0.3:
        cluster.model.compacted = cluster.model.revision
        cluster.history.append("etcd has compacted its history")
    for node in cluster.chance.sample(offline, len(offline)):
        node.line.heal()
        cluster.history.append(f"{node.name} is reconnected")
        await trio.sleep(cluster.chance.choice((0.0, 0.003, 0.3, 5.0)))
        await cluster.maybe_kill_worker(0.3)
    await cluster.run_operations(cluster.chance.randrange(10))


def find_differences(one: dict[str, Any], two: dict[str, Any]) -> dict[str, tuple[Any, Any]]:
    return {
        path: (one.get(path), two.get(path))
        for path in sorted(one.keys() | two.keys())
        if one.get(path) != two.get(path)
    }


@pytest.mark.parametrize("seed", chosen())
def test_nodes_agree_after_a_simulated_outage(tmp_path: Path, seed: int) -> None:
    run_on_mock_clock(run_history, Cluster, tmp_path, seed)


@pytest.mark.parametrize("seed", chosen())
def test_changes_without_conflicts_reach_all_nodes(tmp_path: Path, seed: int) -> None:
    run_on_mock_clock(run_history, SeparateDirectories, tmp_path, seed)


@pytest.mark.parametrize("seed", chosen())
def test_files_keep_their_last_contents_after_an_outage(tmp_path: Path, seed: int) -> None:
    run_on_mock_clock(run_history, WithoutDeletions, tmp_path, seed)


@pytest.mark.parametrize("seed", chosen())
def test_calls_that_wait_for_etcd_lose_nothing(tmp_path: Path, seed: int) -> None:
    run_on_mock_clock(run_history, Waiting, tmp_path, seed)
