"""A node that uses many names of a directory asks etcd for none of them, and still sees what one machine would.

CKPTFS_SEED=N chooses other histories.
"""

import errno
import itertools
import random

import pytest
import trio
from msgspec.structs import replace

from mount.node.cluster.presence import Presence
from replicator.cluster.names.requests.directory_recalls import REST_S, TERM_S
from replicator.cluster.names.rights.directory_rights import (
    EVIDENCE,
    NAMES_PER_LOOKUP,
    DirectoryRights,
)
from tests.replicator.cluster.simulated.test_barriers import (
    FIRST_SEED,
    counting,
    keys_below,
    mounted,
    seconds_of,
)
from tests.support.tiers import by_tier
from tests.support.virtual.cluster import run
from tests.support.virtual.node import ROOT

SHARDS = [f"run/step_1/rank_{rank}.bin" for rank in range(4 * EVIDENCE)]


def holders(cluster):
    return keys_below(cluster, b"_holder/")


async def earn_right(cluster, node, directory="run/step_1"):
    """Looks for missing names until a node has the right, or for long enough. Returns whether it has."""
    rights = node.parts.cluster.names.metadata.catalog.directories._rights
    for number in range(3 * EVIDENCE):
        assert await node.stat(f"{directory}/missing_{number}") is None
        await trio.sleep(0.001)
        if any(right.listed for right in rights.values()):
            return True
    return False


def test_many_shards_cost_one_request_to_write_and_none_to_find():
    async def story(cluster):
        a, b, c = await mounted(cluster)
        for node, call, each in (
            (c, lambda path: c.write(path, b"weights"), 1),
            (c, c.read, 0),
            (b, b.stat, 0),
            (c, c.remove, 1),
        ):
            with counting(node) as requests:
                for path in SHARDS:
                    await call(path)
            assert len(requests) < each * len(SHARDS) + 2 * EVIDENCE
            await cluster.sleep(1)
            assert not holders(cluster)
        assert await a.listdir("run/step_1") == []

    run(story)


def test_few_or_rare_lookups_earn_no_right():
    async def story(cluster):
        a, b, _ = await mounted(cluster)
        await a.write("run/step_1/model.pt", b"weights")
        for _ in range(3 * EVIDENCE):  # it waits for a marker
            await b.stat("run/step_1/done")
            assert not holders(cluster)
        for number in range(2 * EVIDENCE):  # one name from time to time
            await b.stat(f"run/step_1/{number}")
            await cluster.sleep(0.3)
            assert not holders(cluster)

    run(story)


def test_a_right_waits_for_as_many_lookups_as_its_listing_costs(monkeypatch):
    monkeypatch.setattr(f"{DirectoryRights.__module__}.NAMES_PER_LOOKUP", NAMES_PER_LOOKUP / 64)

    async def story(cluster):
        a, b, _ = await mounted(cluster)
        for path in SHARDS[: 2 * EVIDENCE]:
            await a.write(path, b"weights")
        await cluster.sleep(1)
        assert not await earn_right(cluster, b)

    run(story)


@pytest.mark.parametrize("fault", ["none", "freeze", "power_off"])
def test_a_holder_delays_one_change_by_its_term_at_most(fault):
    async def story(cluster):
        a, b, c = await mounted(cluster)
        await a.write(SHARDS[0], b"old")
        assert await earn_right(cluster, c)
        if fault != "none":
            getattr(c, fault)()
        waited_s = await seconds_of(b.write(SHARDS[0], b"new"))
        assert waited_s < TERM_S / 2 if fault == "none" else TERM_S < waited_s < 2 * TERM_S
        assert await seconds_of(b.write(SHARDS[1], b"new")) < TERM_S / 4
        if fault != "power_off":
            c.heal()
            assert [await c.read(path) for path in SHARDS[:2]] == [b"new"] * 2
            assert not await earn_right(cluster, c)
            await cluster.sleep(2 * REST_S)
            assert not keys_below(cluster, b"_recalled/")
            assert await earn_right(cluster, c)

    run(story)


def test_a_holder_that_is_cut_off_waits_after_its_term():
    async def story(cluster):
        a, b, c = await mounted(cluster)
        await a.makedirs("run/step_1")
        assert await earn_right(cluster, c)
        c.cut()
        await b.write(SHARDS[0], b"weights")
        with trio.move_on_after(3) as waiting:
            await c.stat(SHARDS[0])
        assert waiting.cancelled_caught
        c.heal()
        assert await c.read(SHARDS[0]) == b"weights"

    run(story)


def test_a_member_that_would_not_recall_a_right_ends_it(monkeypatch):
    async def story(cluster):
        a, _, c = await mounted(cluster)
        await a.makedirs("run/step_1")
        assert await earn_right(cluster, c)

        async def look():
            for number in itertools.count():
                await c.stat(f"run/step_1/{number}")
                await cluster.sleep(0.02)

        def describe(presence):
            record = describe_as_current(presence)
            return replace(record, recalls_directories=record.arena in current)

        current = {node.parts.cluster.names.metadata.me.arena for node in cluster.nodes}
        describe_as_current = Presence.describe
        monkeypatch.setattr(Presence, "describe", describe)
        cluster.nursery.start_soon(look)
        await cluster.add("old")
        await cluster.sleep(TERM_S)
        for _ in range(10):
            assert not holders(cluster)
            await cluster.sleep(0.1)

    run(story)


def test_the_key_of_a_dead_holder_ends_with_its_directory():
    async def story(cluster):
        a, _, c = await mounted(cluster)
        await a.makedirs("run/step_1")
        assert await earn_right(cluster, c)
        c.power_off()
        await a.rmdir("run/step_1")
        assert not holders(cluster)

    run(story)


class Race:
    """All nodes create, delete and look for the same names at once, and one of them is paused, cut off or killed.

    Each name is created once and deleted once. So whatever has been seen anywhere limits each later answer.
    """

    MISSING, PRESENT, DELETED = range(3)

    def __init__(self, cluster, nodes, rng):
        self.cluster, self.nodes, self.rng = cluster, nodes, rng
        self.seen, self.begun, self.winners = {}, {}, set()
        self.held, self.mounting = 0, None

    async def look(self, node, path):
        before = self.seen.get(path, self.MISSING)
        is_there = await node.stat(path) is not None
        begun = self.begun.get(path, self.MISSING)
        if is_there:
            assert before != self.DELETED and begun != self.MISSING, (node.name, path)
            self.seen[path] = max(self.seen.get(path, 0), self.PRESENT)
        elif before == self.PRESENT:
            assert begun == self.DELETED, (node.name, path)
            self.seen[path] = self.DELETED

    async def change(self, node, path, state, call):
        self.begun[path] = state
        try:
            await call()
        except OSError as error:
            if error.errno not in (errno.EEXIST, errno.ENOENT):
                raise
        else:
            assert (path, state) not in self.winners, (node.name, path)
            self.winners.add((path, state))
            self.seen[path] = max(self.seen.get(path, 0), state)

    async def compete(self, node, path):
        """Lets two nodes make the next change of a name."""

        async def create(node):
            async def call():
                await node._vfs.symlink(*await node._place(path), b"x", ROOT)

            await self.change(node, path, self.PRESENT, lambda: node._call(call))

        async def unlink(node):
            async def call():
                await node._vfs.unlink(*await node._place(path), ROOT)

            await self.change(node, path, self.DELETED, lambda: node._call(call))

        async with trio.open_nursery() as nursery:
            for each in {node: 0, self.rng.choice(self.nodes): 0}:
                nursery.start_soon(self.unless_dead, unlink if path in self.begun else create, each)

    async def sweep(self, node, paths, current):
        for path in itertools.cycle(paths):
            for each in (path, current[0]):
                await self.unless_dead(self.look, node, each)
            await trio.sleep(self.rng.choice((0.001, 0.004)))

    async def play(self, rounds):
        rng = self.rng
        for number in range(rounds):
            directory = f"race/{'x' * (number + 1)}"
            await self.nodes[0].makedirs(directory)
            paths = [f"{directory}/{name}" for name in range(2 * EVIDENCE)]
            readers, current = rng.sample(self.nodes, rng.choice((1, 2))), [paths[0]]
            async with trio.open_nursery() as nursery:
                for node in readers:
                    nursery.start_soon(self.sweep, node, paths, current)
                with trio.move_on_after(2):
                    while not holders(self.cluster):  # noqa: ASYNC110
                        await trio.sleep(0.02)
                await trio.sleep(rng.uniform(0, 0.1))
                self.held += bool(holders(self.cluster))
                if readers[0] is not self.nodes[0]:
                    nursery.start_soon(self.disturb, readers[0])
                for path in rng.sample(paths, 2) * 2:
                    current[0] = path
                    node = rng.choice(self.nodes)
                    await self.compete(node, path)
                    for other in self.nodes:
                        await self.unless_dead(self.look, other, path)
                nursery.cancel_scope.cancel()

    async def disturb(self, node):
        fault = self.rng.choice((node.freeze, node.cut, node.kill, lambda: None))
        await trio.sleep(self.rng.uniform(0, 0.02))
        fault()
        with trio.CancelScope(shield=True):
            await trio.sleep(self.rng.uniform(0, 2 * TERM_S))
            node.heal()
            if not node.is_alive:
                self.mounting = node
                await node.worker.ended.wait()
                await node.mount()
                self.mounting = None

    async def unless_dead(self, call, node, *arguments):
        try:
            if node is not self.mounting:
                await call(node, *arguments)
        except OSError as error:
            if error.errno != errno.ENOTCONN:
                raise


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + by_tier(1, 20)))
def test_each_name_has_one_winner_and_no_answer_is_old(seed):
    async def story(cluster):
        race = Race(cluster, await mounted(cluster), random.Random(seed))
        await race.play(8)
        assert race.held >= 4 and len(race.winners) >= 16

    run(story, seed=seed)
