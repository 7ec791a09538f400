"""The supervisor dies, and the next mount finds the arena before any node is missed. On the virtual clock."""

import pytest
import trio

from replicator.cluster.names.cluster_metadata import ClusterMetadata
from tests.cluster.simulation.ledger import tree_of
from tests.cluster.simulation.stories import Story, saves
from tests.replicator.saves.recovery.simulated.test_evidence import ALONE, META, PAIR, PLACES, RANKS
from tests.replicator.saves.recovery.simulated.test_first_looks import look
from tests.replicator.saves.recovery.simulated.test_last_saves import second_node
from tests.support.nodes.store_faults import FaultPlan
from tests.support.tiers import mostly_long
from tests.support.virtual import processes
from tests.support.virtual.cluster import run
from tests.support.virtual.commands import status_of

pytestmark = pytest.mark.slow

STEP = "step_#/a.pt step_#/b.pt"
RENAMED = "model.pt optim.pt.tmp optim.pt.tmp>optim.pt"
# the words, and whether the processes live on
STORIES = {
    "a torn file": (f"{saves(PAIR)} | {PAIR}... 2s", False),
    "between two files": (f"{saves(META)} model.pt 1s |", False),
    "a smaller save long ago": (f"{saves(META)} model.pt 60s |", False),
    "a job that can finish its save": (f"{saves(PAIR)} model.pt 1s |", True),
    "a job that cannot close its file": (f"{saves(PAIR)} | {PAIR}... 2s", True),
    "a temporary file that it cannot close": (
        f"{saves(RENAMED)} | model.pt +optim.pt.tmp... 2s",
        True,
    ),
    "an unknown file that it cannot close": (
        f"{saves('model.pt moments')} | model.pt moments... 2s",
        True,
    ),
    "a job with an old scratch file": (f"scratch.tmp... {saves(PAIR)} model.pt 1s |", True),
    "a log inside a save": (f"{saves(PAIR)} model.pt train.log... 1s |", True),
    "a lock inside a save": (f"{saves(PAIR)} model.pt optim.pt.lock... 1s |", True),
    "a report after a whole save": (f"{saves(PAIR)} {PAIR} report.txt... 1s |", True),
    "a torn rank": (f"{saves(RANKS)} | {RANKS}... 2s", False),
    "numbered": (f"{saves(STEP)} | step_4/a.pt step_4/b.pt... 2s", False),
    "a whole save": (f"{saves(META)} {META} 1s |", False),
    "an export": (f"{saves(PAIR)} final.pt 1s |", False),
    "a data set": (f"{saves('shard_#.bin')} 1s |", False),
    "a log": (f"train.log... {saves(PAIR)} |", False),
}


async def mount_again(cluster, node):
    node.kill()
    await cluster.sleep(2)
    await node.mount()
    await cluster.sleep(20)


@PLACES
@pytest.mark.parametrize("name", mostly_long(list(STORIES), *list(STORIES)[:4]))
def test_a_save_that_has_lost_its_mount_is_undone_on_proof(name, place):
    async def story(cluster):
        words, cluster.jobs_outlive_mounts = STORIES[name]
        job = Story(cluster, node := await (cluster.add() if is_alone else second_node(cluster)))
        await job.play(words)
        await mount_again(cluster, node)
        assert await tree_of(node) == job.wanted

    is_alone = place == "alone"
    run(story, **(ALONE if is_alone else {"has_store": True}))


def test_the_keeper_learns_of_a_death_after_its_torn_file(monkeypatch):
    async def story(cluster):
        async def publish_late(metadata):
            await trio.sleep(1)
            await publish(metadata)

        job = Story(cluster, node := await second_node(cluster))
        await job.play(STORIES["a torn file"][0])
        publish = ClusterMetadata._publish_leftovers
        monkeypatch.setattr(ClusterMetadata, "_publish_leftovers", publish_late)
        node.kill()
        await cluster.sleep(2)
        await node.mount()
        await look(cluster, node)
        assert await tree_of(node) == job.wanted
        await cluster.sleep(20)
        assert await tree_of(node) == job.wanted

    run(story, has_store=True)


@PLACES
def test_an_unmount_in_order_interrupts_no_save(place):
    async def story(cluster):
        job = Story(cluster, node := await (cluster.add() if is_alone else second_node(cluster)))
        await job.play(f"{saves(META)} model.pt 1s |")
        await node.worker.call(node.parts.leave)
        await mount_again(cluster, node)
        assert await tree_of(node) == job.wanted
        await (job := Story(cluster, node)).play(f"{saves(META)} | {PAIR}... 2s")
        await mount_again(cluster, node)
        assert await tree_of(node) == job.wanted

    is_alone = place == "alone"
    run(story, **(ALONE if is_alone else {"has_store": True}))


def test_the_next_job_is_safe_and_outlives_another_mount():
    async def story(cluster):
        await Story(cluster, node := await cluster.add()).play(f"{saves(META)} {PAIR}... 2s")
        await mount_again(cluster, node)
        job = Story(cluster, node)
        await job.play(f"<model.pt <optim.pt 9s {META} 9s |")
        assert not (await status_of(node, "run")).problems
        await mount_again(cluster, node)
        assert await tree_of(node) == job.wanted

    run(story, **ALONE)


@pytest.mark.long
@pytest.mark.xfail(
    strict=True, raises=AssertionError, reason="one mount holds only the store's checkpoints"
)
def test_one_mount_over_a_slow_store_returns_to_its_last_whole_save():
    async def story(cluster):
        def delay(call, when):
            if call.operation in ("put", "put_part") and when == "before" and ".pt" in call.key:
                processes.block_on(cluster.sleep, 50)

        job = Story(cluster, await cluster.add())
        await job.play(saves(META))
        cluster.store.plan = FaultPlan(delay)
        await job.check(f"{saves(META)} | {PAIR}... !kill")

    run(story, **ALONE)
