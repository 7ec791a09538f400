"""Only the saves of a declared series skip the wait of an fsync. A correction does not."""

import os
import pickle

import pytest
import trio

from fs.types import Change, Op
from tests.support.virtual.cluster import run
from tests.support.virtual.network import PEERS
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow

WEIGHTS = bytes(range(256)) * 8192


async def save(job, home, step):
    await job.write_and_sync(f"{home}/config.json", b'{"step": %d}' % step)
    await job.write_and_sync(f"{home}/__0_0.distcp", bytes([step]) + WEIGHTS)
    await job.write_and_sync(f"{home}/.metadata", pickle.dumps(step))


@pytest.mark.parametrize("path", ["last/config.json", "last/__0_0.distcp", "step_{}/config.json"])
@pytest.mark.parametrize("is_closed_first", [False, True])
def test_each_synced_correction_is_stored(path, is_closed_first):
    home, name = f"run/{path}".rsplit("/", 1)

    async def story(cluster):
        job = Process(node := await cluster.add())
        for step in 1, 2, 3:
            await save(job, home.format(step), step)
            await cluster.sleep(100)
        await job.exit()
        editor, key = Process(node), f"{home.format(3)}/{name}"
        for word in b"first", b"second", b"third":
            text = word + WEIGHTS * name.endswith(".distcp")
            if is_closed_first:
                await editor.write(key, text)
                await editor.sync(fh := await editor.open(key, os.O_RDONLY))
                await editor.close(fh)
            else:
                await editor.write_and_sync(key, text)
            assert cluster.store._objects[key].data == text
            await cluster.sleep(1000)

    run(story, cluster="", has_store=True)


def test_later_saves_under_fixed_names_do_not_wait():
    async def story(cluster):
        node = await cluster.add()
        for steps in (1, 2, 3), (4, 5, 6):
            job = Process(node)
            for step in steps:
                began_s = trio.current_time()
                await save(job, "run/last", step)
                is_stored = cluster.store._objects["run/last/__0_0.distcp"].data[0] == step
                assert is_stored == (step == steps[0]), (step, trio.current_time() - began_s)
                await cluster.sleep(100)
            await job.exit()

    run(story, cluster="", has_store=True)


async def save_by_ranks(ranks, home, step):
    files = [
        await rank.begin(f"{home}/__{number}_0.distcp", bytes([step]) + WEIGHTS)
        for number, rank in enumerate(ranks)
    ]
    for rank, fh in zip(ranks, files, strict=True):
        await rank.sync(fh)
        await rank.close(fh)
    await ranks[0].write_and_sync(f"{home}/.metadata.tmp", pickle.dumps(step))
    await ranks[0].rename(f"{home}/.metadata.tmp", f"{home}/.metadata")


def stored_steps(cluster):
    objects = cluster.store._objects
    return {one.data[0] for key, one in objects.items() if key.startswith("run/last/__")}


@pytest.mark.parametrize("home", ["run/last", "run/last.tmp"])
def test_the_first_save_of_restarted_ranks_does_not_wait(home):
    async def story(cluster):
        node = await cluster.add()
        for step in 1, 2, 3:
            ranks = [Process(node) for _ in range(3)]
            for number, rank in enumerate(ranks if step > 1 else ()):
                await rank.read(f"run/last/__{number}_0.distcp")
            await cluster.sleep(100)
            before = set(cluster.store._objects)
            await save_by_ranks(ranks, home, step)
            if step > 1:
                assert stored_steps(cluster) == {step - 1}
                assert not any(
                    key.startswith("run/") for key in cluster.store._objects.keys() - before
                )
            if home != "run/last":
                if step > 1:
                    await ranks[0].remove("run/last")
                await ranks[0].rename(home, "run/last")
            await cluster.sleep(100)
            assert stored_steps(cluster) == {step}
            for rank in ranks:
                await rank.exit()

    run(story, cluster="", has_store=True)


@pytest.mark.parametrize("are_at_once", [False, True])
def test_corrections_of_several_shards_are_stored(are_at_once):
    async def story(cluster):
        node = await cluster.add()
        await save_by_ranks(ranks := [Process(node) for _ in range(3)], "run/last", 1)
        for rank in ranks:
            await rank.exit()
        await cluster.sleep(100)
        for number in range(3):
            editor, key = Process(node), f"run/last/__{number}_0.distcp"
            if are_at_once:
                await editor.read(key)
            else:
                await cluster.sleep(100)
            await editor.write_and_sync(key, b"corrected" + WEIGHTS)
            assert cluster.store._objects[key].data.startswith(b"corrected")

    run(story, cluster="", has_store=True)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="they look like the ranks of a save")
def test_shards_that_are_copied_in_side_by_side_are_stored():
    async def story(cluster):
        node = await cluster.add()
        await save_by_ranks(ranks := [Process(node) for _ in range(2)], "run/last", 1)
        for rank in ranks:
            await rank.exit()
        await cluster.sleep(100)
        tools = {f"run/last/__{number}_0.distcp": Process(node) for number in range(2)}
        files = [await tool.begin(key, b"\2" + WEIGHTS) for key, tool in tools.items()]
        for tool, fh in zip(tools.values(), files, strict=True):
            await tool.sync(fh)
        assert stored_steps(cluster) == {2}

    run(story, cluster="", has_store=True)


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_copy_gets_cached_attributes_without_a_store(nodes):
    async def story(cluster):
        node, *_ = [await cluster.add() for _ in range(nodes)]
        await Process(node).write("copy", WEIGHTS)
        vfs, ino = node.parts.vfs, (await node.stat("copy")).ino
        await node._call(lambda: vfs.setattr(ino, Change(mtime_ns=1), Op(0, 0, 1)))
        assert ino in vfs._moves.copied
        await cluster.sleep(10)
        assert not vfs.is_unstored_copy(await node.stat("copy"))

    run(story)


def test_a_copy_is_watched_until_it_has_a_replica():
    async def story(cluster):
        node, _ = await cluster.add(), await cluster.add()
        node.cut(PEERS)
        await Process(node).write("copy", WEIGHTS)
        vfs, ino = node.parts.vfs, (await node.stat("copy")).ino
        vfs._moves.copied[ino] = None  # as after `cp -a`, which does not wait
        await cluster.sleep(10)
        assert vfs.is_unstored_copy(await node.stat("copy"))

    run(story)
