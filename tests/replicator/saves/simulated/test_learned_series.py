"""Saves under unknown numbered names, on the virtual clock: they are recovered, and data is left alone."""

import pytest

from mount.node.warnings import keeper_warnings
from tests.cluster.simulation.ledger import tree_of
from tests.support.nodes.durable_node import contents as objects_of
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow

PAIR = ("run/G_{}00.pth", "run/D_{}00.pth")
LAYOUTS = {
    "files": PAIR,
    "ranks": ("run/model_{}00.pt", "run/optim_{}00_rank0.pt", "run/optim_{}00_rank1.pt"),
    "times": ("run/CKPT+2026-01-01+12-0{}-00/model.ckpt", "run/CKPT+2026-01-01+12-0{}-00/opt.ckpt"),
    "directories": ("run/0{}00/model/model.pt", "run/0{}00/state/optimizer.pt"),
    "metrics": ("run/weights.0{0}-0.{0}5.keras", "run/optimizer.0{0}.pkl"),
}


def contents(step):
    return bytes([step]) * 70_000


async def save(cluster, job, names, *steps, has_pointer=False):
    for step in steps:
        for name in names:
            await job.write(name.format(step), contents(step))
        if has_pointer:
            await job.write("run/latest", names[0].format(step).split("/")[1].encode())
        await cluster.sleep(5)


async def start(cluster):
    await cluster.add()
    await cluster.elected()
    return Process(await cluster.add())


@pytest.mark.parametrize("names", LAYOUTS.values(), ids=LAYOUTS)
def test_a_save_under_learned_names_is_undone(names):
    async def story(cluster):
        job = await start(cluster)
        await save(cluster, job, names, 1, 2, 3)
        before = await tree_of(job.node)
        await job.write(names[0].format(4), contents(4))
        await job.begin(names[1].format(4), contents(4))
        await job.kill()
        await cluster.sleep(1)
        assert await tree_of(cluster.nodes[0]) == before

    run(story)


@pytest.mark.parametrize("layout", ["files", "directories"])
def test_the_pointer_to_a_lost_save_of_learned_names_returns(layout):
    async def story(cluster):
        job, names = await start(cluster), LAYOUTS[layout]
        await save(cluster, job, names, 1, 2, 3, has_pointer=True)
        before = await tree_of(job.node)
        job.node.cut("peers")
        await save(cluster, job, names, 4, has_pointer=True)
        job.node.power_off()
        await cluster.sleep(3 * LEASE_S)
        assert await tree_of(cluster.nodes[0]) == before

    run(story)


def test_a_lesson_outlives_its_keeper():
    async def story(cluster):
        job = await start(cluster)
        await cluster.add()
        await save(cluster, job, PAIR, 1, 2, 3)
        await job.node.remove(PAIR[0].format(1))  # too little is left to learn it again
        before = await tree_of(job.node)
        cluster.nodes[0].power_off()
        await cluster.sleep(4 * LEASE_S)
        await job.write(PAIR[0].format(4), contents(4))
        await job.begin(PAIR[1].format(4), contents(4))
        await job.kill()
        await cluster.sleep(1)
        assert await tree_of(job.node) == before
        assert (await job.node.ask("checkpoints", "run")).rotated == ["run/{D_#,G_#}"]

    run(story)


@pytest.mark.usefixtures("_forced_cuts")
def test_a_new_mount_undoes_half_a_save_of_learned_names():
    async def story(cluster):
        job = Process(await cluster.add())
        await save(cluster, job, PAIR, 1, 2, 3)
        before = await tree_of(job.node)
        await save(cluster, job, PAIR[:1], 4)
        await job.begin(PAIR[1].format(4), contents(4))
        await cluster.sleep(3)
        assert PAIR[0].format(4) in objects_of(cluster.store)
        job.node.power_off()
        await cluster.sleep(300)  # the store forgets its owner
        node = await cluster.add()
        await cluster.sleep(5)
        assert await tree_of(node) == before

    run(story, cluster="", has_store=True)


@pytest.mark.parametrize(
    "names",
    [
        ("a/shard_{}00.pt", "a/labels_{}00.pt"),
        ("outputs/foo_{}.bin", "outputs/bar_{}.bin"),
        ("a/seed_{}/model.pt", "a/seed_{}/optimizer.pt"),
    ],
    ids=["shards", "outputs", "runs"],
)
def test_numbered_data_stays_as_its_killed_writer_left_it(names):
    async def story(cluster):
        job = await start(cluster)
        await save(cluster, job, names, 1, 2, 3, 4)
        await job.node.remove(names[0].format(4))
        await job.write(names[0].format(5), contents(5))
        before = await tree_of(job.node)
        await job.kill()
        await cluster.sleep(5)
        assert await tree_of(cluster.nodes[0]) == before

    run(story)


@pytest.mark.parametrize("persist", ["every 1h", "every 5th"])
def test_a_lesson_makes_persist_skip_no_file_that_the_job_keeps(persist):
    async def story(cluster):
        job = Process(await cluster.add())
        await save(cluster, job, PAIR, *range(1, 9))
        assert (await job.node.ask("checkpoints", "run")).rotated
        assert (await tree_of(job.node)).keys() <= objects_of(cluster.store).keys()
        (warning,) = keeper_warnings(job.node.parts, "")
        assert "every file is uploaded" in warning

    run(story, cluster="", has_store=True, rules=[{"path": "run", "persist": persist}])


def test_a_lesson_outlives_an_unmount():
    async def story(cluster):
        job = Process(await cluster.add())
        await save(cluster, job, PAIR, 1, 2, 3)
        before = await tree_of(job.node)
        await job.node.ask("wait", "run")
        await cluster.sleep(5)
        await job.node.umount()
        job = Process(await cluster.add())
        assert (await job.node.ask("checkpoints", "run")).rotated == ["run/{D_#,G_#}"]
        for name in PAIR:
            await job.read(name.format(3))
        await job.write(PAIR[0].format(4), contents(4))
        await job.begin(PAIR[1].format(4), contents(4))
        await cluster.sleep(1)
        await job.kill()
        await cluster.sleep(5)
        assert await tree_of(job.node) == before

    run(story, cluster="", has_store=True)
