"""Uploads of inodes that are deleted, changed or found again long after a round has looked at them."""

import collections
import os
import random

import pytest

from fs.checkpoints.aside import is_aside
from fs.types import FH_INO_MASK
from tests.replicator.saves.recovery.simulated.test_job_deaths import contents as weights
from tests.support.nodes.durable_node import contents
from tests.support.nodes.store_faults import FaultPlan
from tests.support.tiers import only_long
from tests.support.virtual import processes
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import PEERS, STORE
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow

FILES, LINKS = ["run/a", "run/b", "run/c"], ["run/current", "run/latest", "run/other"]
PUT_S = 12


def overwrite(node, fh, data, offset):
    with node.parts.vfs.arena.opened(fh & FH_INO_MASK) as fd:
        os.pwrite(fd, data, offset)
    node.parts.vfs.arena.touch(fh & FH_INO_MASK)


@pytest.mark.parametrize("seed", [0, 1, *map(only_long, range(2, 12))])
@pytest.mark.parametrize("count", [1, 3])
def test_a_slow_store_gets_only_versions_that_existed(count, seed, monkeypatch):
    rng, versions = random.Random(seed), collections.defaultdict(list)
    if seed % 2:  # as in a round with very many files
        monkeypatch.setattr("replicator.writeback.staging.contents.MAX_PINS", 0)

    async def story(cluster):
        def delay(call, when):
            if (call.operation, when) == ("put", "before") and call.key in versions:
                processes.block_on(cluster.sleep, PUT_S)

        async def watch(seconds):
            for _ in range(seconds // 2):
                await cluster.sleep(2)
                for key, data in contents(cluster.store).items():
                    assert key not in versions or data in versions[key], key

        nodes = [await cluster.add() for _ in range(count)]
        await nodes[0].makedirs("run")
        cluster.store.plan = FaultPlan(delay)
        for step in range(30):
            node, key, data = rng.choice(nodes), rng.choice(FILES + LINKS), b"%04d" % step * 50
            if key in LINKS:
                data = rng.choice(FILES).removeprefix("run/").encode()
                await node.symlink(data.decode(), "run/new.tmp")
                await node.rename("run/new.tmp", key)
            elif key in versions and rng.random() < 0.6:
                fh = await node.open(key, 0)
                overwrite(node, fh, data[:100], 0)
                await watch(3 * PUT_S)
                overwrite(node, fh, data[100:], 100)
                await node.close_file(fh)
            else:
                await node.write("run/new.tmp", data)
                await node.rename("run/new.tmp", key)
            versions[key].append(data)
            await watch(rng.choice((0, 0, 2, 8)))
        assert not (await nodes[0].ask("wait")).unsaved
        stored = contents(cluster.store)
        assert all(stored[key] == history[-1] for key, history in versions.items())

    run(story, seed=seed, has_store=True, transfers=1, **({"cluster": ""} if count == 1 else {}))


@pytest.mark.parametrize("ending", ["wait", "time", *map(only_long, ("wait elsewhere", "umount"))])
@pytest.mark.parametrize("fault", ["kill", only_long("freeze"), "cut"])
def test_a_file_set_aside_is_uploaded_when_its_node_returns(fault, ending):
    async def story(cluster):
        other, _, node = [await cluster.add() for _ in range(3)]
        job = Process(node)
        for step in (1, 2, 3):
            await cluster.sleep(8)
            if step == 3:
                node.cut(PEERS, STORE)
            await job.write(f"run/step_{step}/model.pt", weights(step))
        await cluster.sleep(1)
        getattr(node, fault)()
        await cluster.sleep(6 * LEASE_S)
        [key] = [key for key in await other.walk() if is_aside(key) and key.endswith(".pt")]
        await Process(other).write("run/step_3/model.pt", weights(9))
        assert not (await other.ask("wait")).unsaved  # a file without any copy delays nobody
        assert key not in contents(cluster.store)

        node.heal()
        if fault == "kill":
            await node.mount()
        if ending == "time":
            await cluster.sleep(6 * LEASE_S)
        elif ending == "umount":
            answer = await node.umount()
            assert not answer.unsaved
            if answer.rescued_files:  # it has not heard from etcd again yet
                stored = contents(cluster.store)
                assert weights(3) in [stored[one] for one in stored if one.startswith("unsaved-")]
                await node.mount()
            assert not (await other.ask("wait")).unsaved
        elif ending == "wait elsewhere":
            await cluster.until(lambda: node.name in other.parts.cluster.names.membership.members)
            assert not (await other.ask("wait")).unsaved
        else:
            assert not (await node.ask("wait")).unsaved
        assert contents(cluster.store).get(key) == weights(3)

    run(story, has_store=True)
