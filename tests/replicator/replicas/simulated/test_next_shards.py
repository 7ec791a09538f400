"""A node that reads the small shards of a checkpoint in order fetches many with one request, and few in vain."""

import random

import pytest
import trio

from replicator.replicas.next_shards import EVIDENCE, MAX_WAIT_S
from tests.replicator.replicas.simulated.test_small_files import asked, save  # noqa: F401
from tests.support.virtual.cluster import run

FILES = {f"d/rank_{rank}.bin": random.Random(rank).randbytes(9000) for rank in range(120)}
PATHS = list(FILES)


async def saved(cluster):
    """Returns the writer, and the node without a replica."""
    nodes = [await cluster.add() for _ in range(3)]
    await save(nodes[0], FILES)
    await cluster.sleep(5)
    cluster.nursery.start_soon(cluster.keep_timers_exact)
    return nodes[0], await cluster.add()


def fetched_files(node):
    return node.parts.cache.manager.fetcher.fetched_bytes // 9000


@pytest.mark.parametrize(
    "paths", [PATHS, sorted(PATHS), PATHS[::-1]], ids=["by number", "by text", "reversed"]
)
def test_shards_in_order_arrive_together(asked, paths):  # noqa: F811
    async def story(cluster):
        _, reader = await saved(cluster)
        asked.clear()
        assert [await reader.read(path) for path in paths] == [FILES[path] for path in paths]
        assert asked["Fetch"] < len(FILES) / 3 and asked["FetchSmall"] < len(FILES) / 8

    run(story)


@pytest.mark.parametrize(
    ("paths", "most_unused"),
    [
        (PATHS[::4], 0),
        (random.Random(0).sample(PATHS, 40), 0),
        (PATHS[: EVIDENCE - 1], 0),
        (PATHS[40:60], 20),
    ],
    ids=["every fourth", "random", "few", "a part"],
)
def test_few_shards_are_fetched_in_vain(paths, most_unused):
    async def story(cluster):
        _, reader = await saved(cluster)
        await reader.listdir("d")
        for path in paths:
            assert await reader.read(path) == FILES[path]
        assert 0 <= fetched_files(reader) - len(paths) <= most_unused

    run(story)


def test_a_fetched_shard_does_not_hide_its_next_version():
    async def story(cluster):
        writer, reader = await saved(cluster)
        await reader.listdir("d")
        for path in PATHS[:EVIDENCE]:
            await reader.read(path)
        assert fetched_files(reader) > EVIDENCE + 1
        await writer.write(PATHS[EVIDENCE], b"newer")
        await writer.remove(PATHS[EVIDENCE + 1])
        assert await reader.read(PATHS[EVIDENCE]) == b"newer"
        assert await reader.stat(PATHS[EVIDENCE + 1]) is None

    run(story)


def test_a_silent_writer_leaves_its_shards_to_their_replicas():
    async def story(cluster):
        writer, reader = await saved(cluster)
        await reader.listdir("d")
        for path in PATHS[: EVIDENCE - 1]:
            await reader.read(path)
        writer.freeze()
        with trio.fail_after(20 * MAX_WAIT_S):
            assert {path: await reader.read(path) for path in PATHS} == FILES

    run(story)
