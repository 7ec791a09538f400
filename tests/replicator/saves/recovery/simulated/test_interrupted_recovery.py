"""A recovery that is interrupted keeps the objects that it needs."""

import pytest
import trio

from replicator.saves.recovery.recovering import Recoverer
from replicator.writeback.cluster.leader import Leader
from replicator.writeback.context import TransferContext
from replicator.writeback.manifests.store_side import SafeStore
from replicator.writeback.transfer.object_writer import ObjectWriter
from tests.cluster.simulation.ledger import tree_of
from tests.replicator.saves.recovery.simulated.test_job_deaths import (
    DECLARED,
    FIXED,
    NUMBERED,
    contents,
    save,
)
from tests.support.nodes.durable_node import contents as objects_in
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow


async def start(cluster):
    """Returns a job that has opened its files again, which only the store has now; and these files."""
    nodes = [await cluster.add() for _ in range(3)]
    nodes.remove(await cluster.elected())
    await save(cluster, job := Process(nodes[0]), FIXED, 1, 2, 3)
    await job.node.ask("wait", "run")
    await cluster.sleep(5)
    before = await tree_of(nodes[1])
    for name in FIXED:
        await job.begin(name, contents(4)[:100])
    await cluster.sleep(1)
    return job, before, nodes[1]


def test_a_new_keeper_waits_for_objects_in_doubt_before_it_finishes(monkeypatch):
    record_intent, reassign = Leader.record_intent, SafeStore.reassign

    async def never_complete(leader, unit, keys):
        if keys:
            await record_intent(leader, unit, keys)

    async def story(cluster):
        async def die(*_):
            monkeypatch.setattr(SafeStore, "reassign", reassign)
            monkeypatch.setattr(Leader, "record_intent", record_intent)
            keeper.kill()
            await cluster.sleep(1)

        job, before, other = await start(cluster)
        keeper = await cluster.elected()
        monkeypatch.setattr(SafeStore, "reassign", die)
        await job.kill()
        await cluster.sleep(3 * LEASE_S + 30)
        assert not keeper.is_alive
        assert not any("no node confirms" in line for line in cluster.log)
        assert await tree_of(other) == before

    monkeypatch.setattr(Leader, "record_intent", never_complete)
    run(story, has_store=True)


def test_a_plan_that_is_given_up_returns_its_objects(monkeypatch):
    async def story(cluster):
        def is_given_up():
            return any("no node confirms" in line for line in cluster.log)

        job, before, other = await start(cluster)
        monkeypatch.setattr(
            Recoverer, "_lacks_copy", lambda *args: not is_given_up() or lacks_copy(*args)
        )
        await job.kill()
        await cluster.until(is_given_up)
        await cluster.sleep(10)
        assert await tree_of(other) == before

    lacks_copy = Recoverer._lacks_copy
    run(story, has_store=True)


@pytest.mark.usefixtures("_forced_cuts")
def test_a_file_that_is_set_aside_before_the_store_has_confirmed_its_object_is_uploaded(
    monkeypatch,
):
    """The publishing node dies in a round, with the only copy in RAM. Its successor has to ask the store."""
    record_intent, settle = TransferContext.record_intent, ObjectWriter.settle

    async def never_end(transfer, unit, keys):
        if not keys:
            await trio.sleep_forever()
        await record_intent(transfer, unit, keys)

    async def settle_late(*arguments):
        await trio.sleep(2 * LEASE_S)
        await settle(*arguments)

    async def story(cluster):
        job, half = Process(await cluster.add()), NUMBERED[0].format(4)
        await save(cluster, job, NUMBERED, 1, 2, 3)
        monkeypatch.setattr(TransferContext, "record_intent", never_end)
        await job.write(half, contents(4))
        await cluster.until(lambda: half in objects_in(cluster.store))
        await cluster.sleep(1)
        job.node.kill()
        monkeypatch.setattr(TransferContext, "record_intent", record_intent)
        monkeypatch.setattr(ObjectWriter, "settle", settle_late)
        node = await cluster.add()
        await cluster.sleep(10 * LEASE_S)
        assert not (await node.ask("wait", timeout_s=100.0)).timed_out
        stored = objects_in(cluster.store)
        (key,) = (key for key in stored if stored[key] == contents(4))
        assert key.startswith(".ckptfs-aside/")

    run(story, has_store=True, rules=DECLARED)
