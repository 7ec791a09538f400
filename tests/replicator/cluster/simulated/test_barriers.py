"""After a barrier, each node of a virtual cluster sees the directories that another one has removed or renamed.

A call that begins after another has returned is behind a barrier. CKPTFS_SEED=N chooses other histories.
"""

import contextlib
import itertools
import os
import random
import stat

import pytest
import trio

from replicator.cluster.names.lookup.name_reader import CACHE_S
from replicator.cluster.names.rights.subscriptions import LEASE_S, Subscriptions
from tests.support.tiers import by_tier
from tests.support.virtual.cluster import run

FIRST_SEED = int(os.environ.get("CKPTFS_SEED", "0"))
PATHS = ["/".join(names) for depth in (1, 2, 3) for names in itertools.product("xy", repeat=depth)]


async def mounted(cluster, names="abc"):
    nodes = [await cluster.add(name) for name in names]
    await cluster.sleep(5)
    cluster.nursery.start_soon(cluster.keep_timers_exact)
    return nodes


def keys_below(cluster, head):
    return [key for key in cluster.etcd.model.keys if head in key]


@contextlib.contextmanager
def counting(node):
    """Collects the requests of a node that read names."""
    transactions = node.parts.cluster.names.metadata.transactions
    requests, send = [], transactions.send

    async def counted(txn):
        requests.append(txn)
        return await send(txn)

    transactions.send = counted
    try:
        yield requests
    finally:
        del transactions.send


async def seconds_of(call):
    began_s = trio.current_time()
    await call
    return trio.current_time() - began_s


class History:
    """Random calls, one after the other on any node. *tree* has what one machine would have: None is a directory."""

    def __init__(self, cluster, nodes, rng):
        self.cluster, self.nodes, self.rng = cluster, nodes, rng
        self.tree, self.numbers, self.removals = {}, itertools.count(), 0

    def below(self, top):
        return [path for path in self.tree if (path + "/").startswith(top + "/")]

    def may_be_directory(self, path):
        return not any(data and (path + "/").startswith(f"{at}/") for at, data in self.tree.items())

    async def look(self, node, path):
        attr = await node.stat(path)
        assert (attr is not None) == (path in self.tree), (node.name, path)
        assert attr is None or stat.S_ISDIR(attr.mode) == (self.tree[path] is None)

    async def read(self, node, path):
        if self.tree.get(path):
            assert await node.read(path) == self.tree[path]
        elif path in self.tree:
            names = [name.rstrip("/") for name in await node.listdir(path)]
            assert names == [name for name in "xy" if f"{path}/{name}" in self.tree]

    async def makedirs(self, node, path):
        if self.may_be_directory(path):
            await node.makedirs(path)
            self.tree |= {path[:end]: None for end in range(1, len(path) + 1, 2)}

    async def save(self, node, path):
        await self.remove(node, path)
        if self.may_be_directory(path):
            await self.makedirs(node, path[:-2])
            self.tree[path] = b"%d" % next(self.numbers)
            await node.write(path, self.tree[path])

    async def remove(self, node, path):
        self.removals += self.tree.get(path, b"") is None
        await node.remove(path) if path in self.tree else None
        for each in self.below(path):
            del self.tree[each]

    async def replace(self, node, path):
        await self.remove(node, path)
        await self.makedirs(node, path)

    async def rename(self, node, path):
        """Moves a directory to a free name, or over an empty directory."""
        new = self.rng.choice([each for each in PATHS if len(each) == len(path)])
        is_free = self.below(new) in ([], [new]) and self.may_be_directory(new)
        if new != path and self.tree.get(path, b"") is None and is_free:
            await self.makedirs(node, new[:-2])
            await node.rename(path, new)
            self.tree |= {new + old[len(path) :]: self.tree.pop(old) for old in self.below(path)}
            self.removals += 1

    async def play(self, count):
        rng = self.rng
        changes = [self.makedirs, self.save, self.remove, self.replace, self.rename, self.rename]
        for _ in range(count):
            node, *others = rng.sample(self.nodes, len(self.nodes))
            change, path = rng.choice(changes), rng.choice([*self.tree, *rng.sample(PATHS, 4)])
            near = [*self.below(path), path[:-2] or path, rng.choice(PATHS)]
            for other in others:
                await rng.choice((self.look, self.read))(other, rng.choice(near))
            if is_paused := rng.random() < 0.1:
                others[0].freeze()
            self.cluster.trace(change.__name__, node.name, path, is_paused)
            await change(node, path)
            others[0].heal()
            for other in others:
                await rng.choice((self.look, self.read, self.makedirs))(other, rng.choice(near))
                await self.look(other, path)
            await self.cluster.sleep(rng.choice((0, 0, 0, 0.3, 0.9, 3)))


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + by_tier(2, 40)))
def test_random_removals_have_the_results_of_one_machine(seed):
    async def story(cluster):
        history = History(cluster, await mounted(cluster), random.Random(seed))
        await history.play(100)
        assert history.removals > 10

    run(story, seed=seed)


def test_stat_of_a_cached_directory_costs_no_request():
    async def story(cluster):
        a, b, _ = await mounted(cluster)
        for step in range(20):
            await a.write(f"run/step_{step}/model.pt", b"weights")
        for _ in range(2):  # the second time, the subscriptions have expired
            await b.stat("run/step_0")
            with counting(b) as requests:
                await b.stat("run/step_0")
                assert not requests
                await b.stat("run/step_0/model.pt")
                assert len(requests) == 1
            names = await b.listdir("run")
            await a.remove(f"run/{names.pop()}")
            with counting(b) as requests:
                assert all([await b.stat(f"run/{name}") for name in names])
                assert not requests
            await cluster.sleep(LEASE_S + 1)
            assert not keys_below(cluster, b"_lister/") + keys_below(cluster, b"_subscriber/")

    run(story)


def test_only_nodes_that_cache_a_directory_get_a_notice():
    async def story(cluster):
        a, b, c = await mounted(cluster)
        await a.makedirs("run/old")
        await a.makedirs("run/new")
        await b.stat("run/old")
        await c.stat("run/new")
        c.freeze()
        assert await seconds_of(a.rmdir("run/old")) < CACHE_S / 4
        assert not keys_below(cluster, b"_notice/")

    run(story)


def test_a_paused_node_delays_only_the_first_removal():
    async def story(cluster):
        a, b, _ = await mounted(cluster)
        for rank in range(20):
            await a.makedirs(f"ckpt/rank_{rank}")
        await b.listdir("ckpt")
        b.freeze()
        assert CACHE_S <= await seconds_of(a.remove("ckpt")) < 2 * CACHE_S
        b.heal()
        assert await b.stat("ckpt") is None

    run(story)


def test_a_node_that_misses_its_notices_caches_nothing(monkeypatch):
    async def miss(subscriptions, notices, revision):
        pass

    async def story(cluster):
        a, b = await mounted(cluster, "ab")
        for is_first in (True, False, False):
            await a.makedirs("ckpt")
            assert await b.stat("ckpt")
            assert (await seconds_of(a.rmdir("ckpt")) >= CACHE_S) == is_first
            assert await b.stat("ckpt") is None

    monkeypatch.setattr(Subscriptions, "_on_notices", miss)
    run(story)


def test_a_lookup_succeeds_if_etcd_has_lost_the_lease():
    async def story(cluster):
        a, b = await mounted(cluster, "ab")
        await a.makedirs("ckpt")
        cluster.etcd._revoke(b.parts.cluster.names.metadata.subscriptions._lease.id)
        for _ in range(2):
            assert await b.stat("ckpt")
            await a.rmdir("ckpt")
            assert await b.stat("ckpt") is None
            await a.makedirs("ckpt")
            await cluster.sleep(2)

    run(story)
