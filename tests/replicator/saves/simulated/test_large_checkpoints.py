"""Checkpoints whose lists of files need several keys in etcd, and several steps of the loop. The limits are lowered."""

import pytest

from fs.checkpoints.records import too_many_files
from fs.writers import journal
from replicator.cluster.etcd import below
from replicator.saves import batches, review
from replicator.saves.cluster import large_records, orders
from replicator.saves.cluster.keys import HELD, HOLD, PARTS
from replicator.saves.recovery import recovering
from tests.cluster.simulation.ledger import tree_of
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow
FILES = 9


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(large_records, "PART_BYTES", 150)
    monkeypatch.setattr(orders, "PAGE_HOLDS", 4)
    monkeypatch.setattr(batches, "BATCH_FILES", 2)
    monkeypatch.setattr(recovering, "BATCH_FILES", 2)
    monkeypatch.setattr(review, "THREAD_FILES", 2)


async def save(job, step, files=FILES):
    for rank in range(files):
        await job.write(f"run/step_{step}/rank_{rank}.pt", bytes([step]) * 70_000)


async def start(cluster, node):
    """Returns a job that has saved twice and deleted its first save, and the files that it has left."""
    job = Process(node)
    for step in (1, 2):
        await save(job, step)
        await node.ask("wait", until="replicated")
        await cluster.sleep(5)
    await node.remove("run/step_1")
    await cluster.sleep(5)
    return job, await tree_of(node)


def keys_below(cluster, *heads):
    kvs = (kv for head in heads for kv in cluster.etcd.model.between(*below(head)))
    return [kv.key for kv in kvs if b"/notes/" not in kv.key]


@pytest.mark.parametrize("has_store", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_new_keeper_brings_back_a_large_checkpoint(has_store):
    async def story(cluster):
        *_, reader = [await cluster.add() for _ in range(3)]
        elected = await cluster.elected()
        job, before = await start(cluster, elected)
        assert len(keys_below(cluster, PARTS)) > 1
        assert has_store or any(b"+" in key for key in keys_below(cluster, HOLD))
        await elected.remove("run/step_2")
        await save(job, 3, FILES - 1)
        elected.power_off()
        await cluster.sleep(4 * LEASE_S)
        assert await tree_of(reader) == before
        await reader.remove("run")
        await reader.ask("wait", until="replicated")
        await cluster.sleep(5)
        assert keys_below(cluster, PARTS, HOLD, HELD) == []

    run(story, has_store=has_store)


def test_a_job_dies_after_more_files_than_its_record_lists(monkeypatch):
    monkeypatch.setattr(journal, "MIN_WRITES", 2)
    monkeypatch.setattr(journal, "MAX_WRITES", 3)

    async def story(cluster):
        await cluster.add()
        job, before = await start(cluster, await cluster.add())
        await save(job, 3, FILES - 1)
        await job.begin(f"run/step_3/rank_{FILES - 1}.pt", b"")
        await job.kill()
        await cluster.sleep(2)
        assert await tree_of(job.node) == before

    run(story)


def test_status_and_wait_warn_of_too_many_files(monkeypatch):
    for module in (
        "fs.checkpoints.saves",
        "replicator.saves.evidence.listing",
        "replicator.saves.book",
    ):
        monkeypatch.setattr(f"{module}.MAX_FILES", FILES)

    async def story(cluster):
        job = Process(await cluster.add())
        for step, expected in ((1, []), (2, [f"run/: {too_many_files()}"])):
            await save(job, step, FILES + step - 1)
            assert (await job.node.ask("wait", "run")).has_too_many_files is bool(expected)
            await cluster.sleep(5)
            assert (await job.node.ask("status")).status["warnings"] == expected

    run(story, has_store=True, cluster="")


def test_wait_ends_although_the_store_confirms_slowly(monkeypatch):
    monkeypatch.setattr("mount.node.elected.publisher.OBJECTS_AT_ONCE", 2)

    async def story(cluster):
        publisher, node = await cluster.add(), await cluster.add()
        assert await cluster.elected() is publisher
        await save(Process(node), 1)
        await node.ask("wait")
        checker, checked = publisher.parts.uploads.object_check, []
        check = checker.check

        async def check_slowly(objects, **options):
            await cluster.sleep(2 * len(objects))
            checked.extend(each.key for each in objects)
            return await check(objects, **options)

        checker.check = check_slowly
        answer = await node.ask("wait", timeout_s=60)
        assert (answer.timed_out, answer.confirmed) == (False, "")
        assert len(checked) == len(set(checked)) >= FILES

    run(story, has_store=True)
