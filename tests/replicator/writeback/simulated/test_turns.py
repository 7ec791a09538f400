"""Runs take turns: the copy of a data set delays the save of a run only a little."""

import pickle
from functools import partial

import pytest
import trio

from fs.types import Op
from tests.replicator.writeback.simulated.test_followers import stored
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run
from tests.support.virtual.timing import AmazonTiming
from tests.support.virtual.writer import Process

ALICE, BOB = Op(1000, 1000), Op(1001, 1001)
PART_BYTES, SCALE = 16 << 10, 1 << 10  # a part stands for 16 MiB
# the files of a save, and those of 100 times its bytes
SAVES = {"large": (2, 16 * PART_BYTES), "shards": (24, PART_BYTES // 4)}
CASES = [
    f"{save}-{copy}-{place}-{site}"
    for save in SAVES
    for copy in ("huge", "small")
    for place in ("data", "runs", "own")
    for site in ("alone", "cluster")
]


async def start(cluster, count=1):
    cluster.store.limits = cluster.store.limits._replace(min_part_bytes=1)
    nodes = [await cluster.add() for _ in range(count)]
    for node in nodes:
        transfer = node.parts.uploads.transfer
        transfer.sizes = type(transfer.sizes)(PART_BYTES, PART_BYTES // 2)
    await nodes[-1].makedirs("runs", 0o1777)
    await cluster.sleep(5)
    cluster.network.timing = AmazonTiming(cluster.store, cluster.clock, 0, 100e6, SCALE)
    return nodes[-1]


async def save(cluster, node, step, files, size):
    """Returns the time until the store has a save."""
    began_s, keys = trio.current_time(), [f"runs/sft/step_{step}/{n}.pt" for n in range(files)]
    for key in keys:
        await node.write(key, pickle.dumps(bytes(size - 99)), BOB)
    await cluster.until(lambda: all(map(cluster.store._objects.__contains__, keys)))
    return trio.current_time() - began_s


@pytest.mark.parametrize(
    "case", mostly_long(CASES, "shards-huge-runs-alone", "large-huge-own-alone")
)
def test_a_copy_delays_a_save_at_most_twofold(case):
    kind, copy, place, site = case.split("-")
    files, size = SAVES[kind]
    top, copier = ("runs", BOB) if place == "own" else (place, ALICE)

    async def story(cluster):
        node = await start(cluster, 1 + (site == "cluster"))
        for step in 1, 2, 3:
            alone_s = await save(cluster, node, step, files, size)
            await cluster.sleep(30)
        if place == "own":  # it goes with the round of the data set
            await node.write("runs/sft/train.log", b"step 3\n", BOB)
        count = 5 if copy == "huge" else 1200
        for number in range(count):
            file_bytes = 20 * files * size if copy == "huge" else PART_BYTES // 2
            await node.write(f"{top}/corpus/{number}.tar", bytes(file_bytes), copier)
        await cluster.sleep(6)
        beside_s = await save(cluster, node, 4, files, size)
        print(f"FIGURE {case}: {alone_s:.1f} s alone, {beside_s:.1f} s beside the copy")
        assert beside_s <= 2 * alone_s
        assert site == "cluster" or sum("corpus" in key for key in stored(cluster)) < count
        await cluster.until(lambda: sum("corpus" in key for key in stored(cluster)) == count)

    run(story, has_store=True, **({"cluster": ""} if site == "alone" else {}))


@pytest.mark.parametrize("change", ["rename", "remove", "chmod"])
def test_a_shared_directory_changes_with_all_its_runs(change):
    async def story(cluster):
        node = await start(cluster)
        await node.write("runs/corpus/0.tar", bytes(100 * PART_BYTES), ALICE)
        await cluster.sleep(8)
        await save(cluster, node, 1, 2, PART_BYTES)
        assert node.parts.uploads.differences.apart == {"runs/sft"}
        await node.write("runs/sft/notes.txt", b"x", BOB)
        words = {"rename": ("runs", "old"), "remove": ("runs",), "chmod": ("runs", 0o700)}
        await getattr(node, change)(*words[change])
        await cluster.sleep(700)
        files = {path: await node.read(path) for path in await node.walk() if path[-1] != "/"}
        assert stored(cluster) == files
        assert not (await node.umount()).timed_out

    run(story, has_store=True, cluster="")


@pytest.mark.parametrize("has_old_save", [True, False], ids=["save", "data set"])
def test_a_held_writer_hurries_only_uploads_that_replace_no_weights(has_old_save):
    async def story(cluster):
        elected, node = await cluster.add(), await cluster.add()
        keys = [f"run/model/shard-{number}.bin" for number in range(3)]
        old, new, job = b"a" * 70_000, b"b" * 70_000, Process(node)
        if has_old_save:
            earlier = Process(elected)
            for key in keys:
                await earlier.write(key, old)
            await earlier.exit()
            await elected.ask("wait")
            for key in keys:
                await node.remove(key)
        await job.write(keys[0], new)
        await job.open(keys[1])
        await node._call(partial(node.parts.copies.hurry_upload, (await node.stat(keys[0])).ino))
        await cluster.sleep(5)
        store = cluster.store
        found = [store.read(key, len(old))[0][:1] for key in keys if key in store._objects]
        assert found == ([b"a"] * 3 if has_old_save else [b"b"])

    run(story, has_store=True)
