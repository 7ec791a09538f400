"""Transfers wait while a save needs the cores of its node, but not for long, and not if anybody waits for them."""

import itertools

import pytest
import trio

from fs.checkpoints.learning import is_named_like_state
from fs.checkpoints.shares import is_state
from replicator.save_pause import GROWTH_BYTES, PAUSE_S, is_named_like_save
from tests.support.virtual.cluster import run

DATA = bytes(range(256)) * (2 << 12)
SOON_S = PAUSE_S / 2


async def save(cluster, node, step_bytes=GROWTH_BYTES, task_status=trio.TASK_STATUS_IGNORED):
    """Closes the file `model`, and writes another one until it is cancelled. That one stays open."""
    cluster.nursery.start_soon(cluster.keep_timers_exact)
    fh = await node.open("optimizer")
    with trio.CancelScope() as scope:
        await node.write("model", DATA)
        task_status.started(scope)
        while True:
            for _ in range(4):
                node.append(fh, bytes(step_bytes))
                await trio.sleep(0.1)
            await node.truncate("optimizer", 0)


async def two_nodes(cluster):
    """Returns the elected node and another one."""
    cluster.has_spare_cores = False
    await cluster.add()
    return await cluster.elected(), await cluster.add()


async def is_hashed(node, name):
    attr = await node.stat(name)
    return node.parts.core.objects.digests(attr.ino, attr.version) is not None


async def gets_replica(node, name, within_s):
    return not (await node.ask("wait", name, until="replicated", timeout_s=within_s)).timed_out


@pytest.mark.parametrize("writer", [0, 1], ids=["elected", "other"])
def test_transfers_begin_when_the_writers_stop(writer):
    async def story(cluster):
        node = (await two_nodes(cluster))[writer]
        saving = await cluster.nursery.start(save, cluster, node)
        await trio.sleep(SOON_S)
        assert not (await is_hashed(node, "model") or cluster.store.uploads(""))
        saving.cancel()
        await trio.sleep(1)
        assert cluster.store.uploads("")
        assert await gets_replica(node, "model", 0.3)

    run(story, has_store=True)


def test_an_endless_save_leaves_transfers_half_of_the_time():
    async def story(cluster):
        _, node = await two_nodes(cluster)
        await cluster.nursery.start(save, cluster, node)
        assert await gets_replica(node, "model", PAUSE_S + 1)
        await node.write("second", DATA)
        assert await gets_replica(node, "second", SOON_S)
        await trio.sleep(PAUSE_S)
        await node.open("scheduler.pt")  # by chance, "optimizer" may have the size of the last look
        await node.write("third", DATA)
        assert not await gets_replica(node, "third", SOON_S)
        assert not any("cannot copy" in line for line in cluster.log)

    run(story)


@pytest.mark.parametrize("cause", ["spare cores", "slow writer", "fsync", "drain"])
def test_no_pause_if_it_would_not_help(cause):
    async def story(cluster):
        other, node = await two_nodes(cluster)
        cluster.has_spare_cores = cause == "spare cores"
        if cause == "drain":
            await other.ask("job_end", task="hurry")
        step_bytes = 4096 if cause == "slow writer" else GROWTH_BYTES
        await cluster.nursery.start(save, cluster, node, step_bytes)
        assert await gets_replica(node, "model", SOON_S)

    rules = [{"path": "**", "fsync": "replicated"}] if cause == "fsync" else []
    run(story, has_store=cause == "drain", rules=rules)


def test_readers_and_small_files_do_not_wait():
    async def story(cluster):
        holder, node = await two_nodes(cluster)
        await cluster.nursery.start(save, cluster, node)
        with trio.fail_after(SOON_S):
            await node.write("small", DATA[: 1 << 20])
            assert await gets_replica(node, "small", SOON_S)
            assert not await is_hashed(node, "model")
            is_equal = await holder.read("model") == DATA
        assert is_equal

    run(story)


def test_a_growing_cache_of_data_does_not_delay_a_checkpoint():
    async def story(cluster):
        cluster.has_spare_cores = False
        _, node = await cluster.add(), await cluster.add()
        cluster.nursery.start_soon(cluster.keep_timers_exact)
        cache = await node.open("cache.arrow")

        async def fill():
            for _ in range(15):
                node.append(cache, bytes(2 << 20))
                await trio.sleep(0.1)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(fill)
            await node.write("run/last.pt", bytes(2 << 20))
            return await node.ask("wait", "run", until="replicated", timeout_s=1.0)

    assert not run(story).timed_out


def test_only_the_names_of_saves_cause_a_pause():
    saves = """step_5/0.bin last.pt.tmp out/.tmpAb3xYz pytorch_model.bin latest/__3_0.distcp
        100.orbax-checkpoint-tmp-1/d/0123abcd tmp-checkpoint-5/rank0.bin""".split()
    others = """checkpoints/cache.arrow cache-00001-of-00008.arrow data/train.bin features.h5
        shard-000012.tar data/tmp_k3j9a_x blobs/0123abcd.incomplete traj.xtc""".split()
    assert list(filter(is_named_like_save, saves + others)) == saves


def test_pause_prefetch_and_recovery_agree_on_names():
    saves = "lora.bin md.cpt water.chk policy.pkl params.npy gen.pth last.ckpt".split()
    others = "train.bin features.h5 preds.npz traj.xtc train.log data/shard_0.pt".split()
    for is_save in (is_named_like_save, is_state, is_named_like_state):
        assert list(filter(is_save, saves + others)) == saves, is_save.__name__


@pytest.mark.parametrize("name", ["gen.pt.tmp", "gen.pt.tmp.4711", "gen.tmp.pt", "gen.pt.part"])
def test_weights_under_a_temporary_name_cause_a_pause(name):
    assert is_named_like_save(f"run/{name}")


@pytest.mark.parametrize("cause", ["", "spare cores", "fsync", "drain"])
def test_uploads_of_a_single_node_wait_only_if_that_helps(cause):
    async def story(cluster):
        cluster.has_spare_cores = cause == "spare cores"
        node = await cluster.add(cluster="")
        if cause == "drain":
            node.parts.uploads.note_drain(has_begun=True)
        saving = await cluster.nursery.start(save, cluster, node)
        await trio.sleep(SOON_S)
        assert bool(cluster.store.uploads("")) == bool(cause)
        saving.cancel()
        await trio.sleep(1)
        assert cause or cluster.store.uploads("")

    rules = [{"path": "**", "fsync": "durable"}] if cause == "fsync" else []
    run(story, has_store=True, rules=rules)


async def save_chunks(node, directory, task_status=trio.TASK_STATUS_IGNORED):
    """Saves like zarr, until it is cancelled. Each chunk comes with a temporary file that is deleted."""
    with trio.CancelScope() as scope:
        for number in itertools.count():
            await node.write(f"{directory}/{number}", DATA)
            await node.write(f"{directory}/zarr.{number:032x}.partial", b"{}")
            await node.remove(f"{directory}/zarr.{number:032x}.partial")
            if number == 5:
                task_status.started(scope)
            await trio.sleep(0.1)


@pytest.mark.parametrize(
    ("directory", "has_spare_cores", "is_paused"),
    [("run/step_2", False, True), ("run/step_2", True, False), ("data/tiles", False, False)],
)
def test_a_save_in_many_chunks_pauses_transfers_too(directory, has_spare_cores, is_paused):
    async def story(cluster):
        _, node = await two_nodes(cluster)
        cluster.has_spare_cores = has_spare_cores
        cluster.nursery.start_soon(cluster.keep_timers_exact)
        saving = await cluster.nursery.start(save_chunks, node, directory)
        await trio.sleep(SOON_S)
        assert await is_hashed(node, f"{directory}/5") != is_paused
        saving.cancel()
        assert await gets_replica(node, f"{directory}/5", 1)

    run(story)


def test_chunks_are_uploaded_while_their_save_goes_on():
    async def story(cluster):
        node, _ = await two_nodes(cluster)
        cluster.has_spare_cores = True
        cluster.nursery.start_soon(cluster.keep_timers_exact)
        for number in range(20):
            await node.write(f"run/step_2/zarr.{number:032x}.partial", b"{}")
            await node.write(f"run/step_2/{number}", DATA)
            await trio.sleep(0.2)
            await node.remove(f"run/step_2/zarr.{number:032x}.partial")
        stored = {found.key for found in cluster.store.list("run/step_2/").objects}
        assert len(stored | cluster.store.begun_keys("run/step_2/").keys()) > 15

    run(story, has_store=True)
