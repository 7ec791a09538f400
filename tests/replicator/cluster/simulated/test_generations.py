"""etcd continues from one node's copy. However the nodes are interrupted then, they keep exactly their files."""

import random

import pytest
import trio

from mount.forming.etcd import next_generation
from replicator.cluster.etcd import Kv, Txn
from replicator.cluster.schema import HISTORY_KEY
from tests.cluster.simulation.ledger import tree_of
from tests.support.virtual.cluster import run
from tests.support.virtual.network import ETCD
from tests.support.virtual.processes import current

KEEPING = "write", "rename", "read"


@pytest.fixture(autouse=True)
def _without_prefix(monkeypatch):
    monkeypatch.setattr(next_generation, "PREFIX", b"")
    monkeypatch.setattr(next_generation, "_ERA", HISTORY_KEY)


class PrivateClient:
    """The agent's client of an etcd that no worker reaches."""

    def __init__(self, model):
        self._model = model

    async def get(self, key):
        found = self._model.between(key, key + b"\0")
        return (found[0] if found else Kv(key, None, 0)), self._model.revision

    async def txn(self, txn: Txn):
        return self._model.txn(txn)


class Copy:
    """The lasting keys of etcd. A member keeps their revisions, and a spare gives them far lower ones."""

    def __init__(self, model, is_spare):
        self._keys = {key: row for key, row in model.keys.items() if not model._leased.get(key)}
        self._revision, self._is_spare = model.revision, is_spare

    async def replace(self, server):
        server.lose_data()
        model = server.model
        if self._is_spare:
            rows = sorted(self._keys.items(), key=lambda item: item[1][2])
            for txn in next_generation._in_transactions({key: row[0] for key, row in rows}):
                model.txn(txn)
            await next_generation._fork(PrivateClient(model), self._revision)
        else:
            model.keys.update(self._keys)
            model.revision = model.compacted = self._revision
            model.history = [[]] * (self._revision + 1)


async def work(rng, nodes, files, count, kinds=(*KEEPING, "write", "remove")):
    for _ in range(count):
        node, kind = rng.choice(nodes), rng.choice(kinds)
        new, old = f"d{rng.randrange(3)}/{rng.choice('uvwxyz')}", rng.choice(sorted(files) or [""])
        if kind == "write" or not old:
            files[new] = rng.randbytes(9)
            await node.write(new, files[new])
        elif kind == "rename" and new != old and (new not in files or "remove" in kinds):
            await node.rename(old, new)
            files[new] = files.pop(old)
        elif kind == "remove":
            await node.remove(old)
            del files[old]
        else:
            assert await tree_of(node) == files
        await trio.sleep(2)


def interrupt(cluster, node, answers, for_s):
    """Cuts a node from etcd for a while, after it has got so many answers."""

    async def heal():
        await cluster.sleep(for_s)
        node.heal()

    def answer_and_cut(path, body):
        nonlocal answers
        if current.get().host is node.host and (answers := answers - 1) == 0:
            node.cut(ETCD)
            cluster.nursery.start_soon(heal)
        return answer(path, body)

    answer, cluster.etcd.answer = cluster.etcd.answer, answer_and_cut


LONG_SEEDS = [pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 60)]


@pytest.mark.parametrize("seed", [*range(4), *LONG_SEEDS])
def test_nodes_keep_exactly_their_files(seed):
    rng = random.Random(seed)

    async def story(cluster):
        nodes, files = [await cluster.add() for _ in range(3)], {}
        for number in range(3):
            await nodes[0].makedirs(f"d{number}")
        for _ in range(2):
            await work(rng, nodes, files, 15)
            await work(rng, nodes[:2], files, 10)  # so the rows of the third become old
            await cluster.sleep(10)
            copy = Copy(cluster.etcd.model, is_spare=rng.random() < 0.6)
            # Deletions that the copy has missed are not repeated.
            await work(rng, nodes, files, missed := rng.choice([0, 0, 1, 3]), KEEPING)
            cluster.etcd.is_up = False
            await cluster.sleep(rng.choice([2, 40]))
            if is_late := rng.random() < 0.4:
                nodes[2].cut(ETCD)
            for node in nodes:
                interrupt(cluster, node, rng.randrange(1, 16), rng.choice([4, 12, 40]))
            # If the store refuses the record, the agent begins the generation again.
            for _ in range(rng.choice([1, 1, 3])):
                await copy.replace(cluster.etcd)
                client = PrivateClient(cluster.etcd.model)
                await next_generation._fork(client, cluster.etcd.model.revision)
                history, cluster.etcd.is_up = (await client.get(HISTORY_KEY))[0], True
                await cluster.sleep(rng.uniform(0, 8))
                copy = Copy(cluster.etcd.model, is_spare=False)
            await cluster.sleep(150)
            if is_late:
                await work(rng, nodes[:2], files, 0 if missed else 12)
                nodes[2].heal()
                await cluster.sleep(150)
            for node in nodes:
                assert await tree_of(node) == files, node.name
            assert (await client.get(HISTORY_KEY))[0] == history, "a node has restored all it knew"

    run(story, seed=seed, has_store=seed % 2 == 0)


@pytest.mark.parametrize(("change", "names"), [("rename", ["c"]), ("link", ["b", "c"])])
def test_a_follower_repeats_what_the_copy_has_missed_of_a_dead_node(change, names):
    async def story(cluster):
        follower = await cluster.add()
        await cluster.elected()
        writer = await cluster.add()
        await follower.write("a", b"data")
        await follower.rename("a", "b")
        copy = Copy(cluster.etcd.model, is_spare=True)
        await getattr(writer, change)("b", "c")
        await cluster.sleep(5)
        writer.power_off()
        await copy.replace(cluster.etcd)
        await cluster.sleep(60)
        assert await tree_of(await cluster.add()) == dict.fromkeys(names, b"data")

    run(story)
