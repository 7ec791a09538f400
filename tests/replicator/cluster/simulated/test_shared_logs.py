"""All nodes append to one log. It must get each line once, in the order of its writer."""

import os
import random

import pytest
import trio

from tests.support.virtual.cluster import run

LOG = "train.log"


def losses(node):
    return node.parts.cluster.names.metadata.inodes.lost_lines.warnings(lambda key: True)


async def sync(node, fh, line):
    node.append(fh, line)
    await node.worker.call(node.parts.vfs.flush, fh)


@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=pytest.mark.long if n > 1 else ()) for n in range(16)]
)
def test_a_log_of_all_ranks_keeps_every_line(seed):
    async def rank(node, number):
        chance = random.Random(f"{seed} {number}")
        fh = await node.open(LOG, os.O_APPEND)
        for step in range(12):
            node.append(fh, b"%d %d\n" % (number, step))
            await trio.sleep(chance.choice([0, 0, 0.001, 1, 8]))
            if (habit := chance.random()) < 0.2:
                await sync(node, fh, b"")
            elif habit < 0.2 * (seed % 4):
                await node.close_file(fh)
                fh = await node.open(LOG, os.O_APPEND)
        await node.close_file(fh)

    async def story(cluster):
        nodes = [await cluster.add() for _ in range(3)]
        async with trio.open_nursery() as nursery:
            for number in range(5):
                nursery.start_soon(rank, nodes[number % 3], number)
        await nodes[0].ask("wait")
        for node in nodes:
            lines = sorted((await node.read(LOG)).splitlines(), key=lambda line: line[0])
            assert lines == [b"%d %d" % (number, step) for number in range(5) for step in range(12)]
            assert not losses(node)

    run(story, seed=seed, has_store=True)


def test_a_shared_log_continues_after_the_loss_of_a_writer():
    async def story(cluster):
        nodes = [await cluster.add() for _ in range(3)]
        handles = [await node.open(LOG, os.O_APPEND) for node in nodes]
        for number, node in enumerate(nodes):
            await sync(node, handles[number], b"%d\n" % number)
        await cluster.sleep(5)
        await sync(nodes[2], handles[2], b"last\n")
        nodes[2].power_off()
        await sync(nodes[0], handles[0], b"3\n")
        assert (await nodes[1].read(LOG)).replace(b"last\n", b"") == b"0\n1\n2\n3\n"

    run(story)


def test_a_log_in_mode_w_replaces_the_lines_of_others():
    async def story(cluster):
        one, two = await cluster.add(), await cluster.add()
        await sync(one, first := await one.open(LOG), b"1\n")
        await sync(two, await two.open(LOG, os.O_APPEND), b"2\n")
        await sync(one, first, b"3\n")
        assert await two.read(LOG) == b"1\n3\n"
        assert "lines of train.log were lost" in losses(one)[0]

    run(story)


@pytest.mark.parametrize("seed", range(4))
def test_two_closes_at_one_time_make_two_versions(seed):
    """With one version, the node that has copied the first would append to it, and drop the second line."""

    async def story(cluster):
        a, b = [await cluster.add() for _ in range(2)]
        await a.write("train.log", b"start\n")
        await cluster.sleep(30)
        first, second = [await a.open("train.log", os.O_APPEND) for _ in range(2)]
        vfs, sizes = a.parts.vfs, {}
        record = vfs._record_version

        async def note(attr):
            assert sizes.setdefault(attr.version, attr.size) == attr.size
            await record(attr)

        vfs._record_version = note
        async with trio.open_nursery() as nursery:
            a.append(first, b"one\n")
            nursery.start_soon(a.close_file, first)
            while not sizes:
                await trio.lowlevel.checkpoint()
            a.append(second, b"two\n")
            await a.close_file(second)
        assert len(sizes) >= 2 and await b.read("train.log") == b"start\none\ntwo\n"

    run(story, seed=seed)
