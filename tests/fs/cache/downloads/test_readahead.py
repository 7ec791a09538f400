"""Readahead for the ways in which frameworks read a checkpoint, and blocks that several requests share."""

import random

import pytest
import trio

from fs.cache.downloads.readahead import DEEP_BYTES, EDGE_BLOCKS, Readahead
from fs.errors import FsError
from tests.support.nodes.fetch_node import MIB, FetchNode, OddStore

BLOCK, DEPTH = 8 * MIB, 1 << 30
SEEDS = range(6)


def play(size, reads):
    """Returns the fetched bytes, and for how many round trips the reader waits. Only a wait takes time."""
    readahead, requested, arrived, waits = Readahead(size), set(), set(), 0
    for start, length in reads:
        for offset in range(start, start + length, MIB):
            count = min(MIB, start + length - offset)
            needed = {offset // BLOCK, (offset + count - 1) // BLOCK}
            requested |= needed.union(readahead.note(offset, count, DEPTH))
            if not needed <= arrived:
                arrived, waits = set(requested), waits + 1
    assert max(requested) * BLOCK < size
    return len(requested) * BLOCK, waits


def tensors(rng, *, by_size=False):
    """Returns the size of a file, and its tensors in the order of the model. From a GPU, DCP sorts them by size."""
    layer = (
        [rng.randrange(8 * MIB, 24 * MIB)] * 4 + [rng.randrange(24 * MIB, 64 * MIB)] * 3 + [9000]
    )
    sizes, places, size = [100 * MIB, *layer * rng.randrange(20, 30), 100 * MIB], {}, 0
    for number in sorted(range(len(sizes)), key=lambda number: sizes[number] * by_size):
        places[number], size = (size, sizes[number]), size + sizes[number]
    return size, [places[number] for number in range(len(sizes))]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("order", ["in order", "by size", "by layer", "headers first"])
def test_a_whole_load_seldom_waits_in_any_order(order, seed):
    rng = random.Random(seed)
    size, reads = tensors(rng, by_size=order == "by size")
    if order == "by layer":  # safetensors sorts the tensors by name, and a model has another order
        layers = [reads[at : at + 8] for at in range(0, len(reads), 8)]
        reads = [read for layer in layers for read in rng.sample(layer, len(layer))]
    if order == "headers first":
        reads = [(0, 4096), (size - 4096, 4096), *((start, 4096) for start, _ in reads), *reads]
    assert play(size, reads)[1] <= 12 + size // (200 * MIB)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_shuffled_load_seldom_waits_in_its_second_half(seed):
    size, reads = tensors(rng := random.Random(seed))
    rng.shuffle(reads)
    assert play(size, reads)[1] - play(size, reads[: len(reads) // 2])[1] <= size // DEEP_BYTES


def test_the_reader_of_a_slice_wastes_one_window():
    assert play(100 << 30, [(10 << 30, 2 << 30)])[0] == (2 << 30) + DEEP_BYTES


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("by_size", [False, True])
@pytest.mark.parametrize("readers", [1, 8])
def test_a_load_of_a_tenth_leaves_the_rest_alone(readers, by_size, seed):
    rng = random.Random(seed)
    size, reads = tensors(rng, by_size=by_size)
    count = len(reads) // 10
    first = rng.choice((0, len(reads) - count, rng.randrange(len(reads) - count)))
    part = reads[first : first + count]
    fetched, _ = play(size, [read for read in part for _ in range(readers)])
    assert fetched <= 3 * sum(length for _, length in part) + 2 * EDGE_BLOCKS * BLOCK < size / 2


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("size", [1 << 30, 4 << 30, 100 << 30])
def test_random_reads_fetch_only_their_blocks(size, seed):
    rng = random.Random(seed)
    reads = [(rng.randrange(1, size // BLOCK) * BLOCK + 4096, 4096) for _ in range(50)]
    assert play(size, reads)[0] == len(set(reads)) * BLOCK


def test_a_look_at_evenly_spaced_rows_fetches_only_their_blocks():
    assert play(400 * MIB, [(at * 40 * MIB + 4096, 4096) for at in range(1, 10)])[0] == 9 * BLOCK


DATA = random.Random(1).randbytes(21 * MIB + 5)


def with_far_store(tmp_path, test):
    store = OddStore()
    store.limits = store.limits._replace(reads_per_block=4)
    node = FetchNode(tmp_path, store=store)

    async def main():
        async with node.running():
            await test(node)

    try:
        trio.run(main)
    finally:
        node.close()


@pytest.mark.parametrize("has_checksums", [True, False])
def test_requests_share_a_block_that_a_reader_awaits(tmp_path, has_checksums):
    async def test(node):
        fh = await node.open(await node.remote("f", DATA, digests=has_checksums))
        assert await node.read(fh, BLOCK + 5, 10) == DATA[BLOCK + 5 : BLOCK + 15]
        assert sorted(node.store.reads) == [("f", at * MIB, 2 * MIB) for at in (8, 10, 12, 14)]
        assert await node.read_all(fh, len(DATA)) == DATA
        assert sum(size for _, _, size in node.store.reads) == len(DATA)

    with_far_store(tmp_path, test)


def test_a_download_without_a_reader_takes_whole_blocks(tmp_path):
    async def test(node):
        await node.fetcher.ensure_cached(await node.remote("f", DATA))
        assert len(node.store.reads) == 3

    with_far_store(tmp_path, test)


@pytest.mark.parametrize("times", [1, 100])
def test_a_block_with_a_damaged_quarter_is_not_served(tmp_path, times):
    async def test(node):
        def spoil(offset, view):
            view[7] ^= offset == 12 * MIB and next(left, False)

        left, node.store.spoil = iter([True] * times), spoil
        fh = await node.open(await node.remote("f", DATA))
        if times == 1:
            assert await node.read(fh, 12 * MIB, 10) == DATA[12 * MIB : 12 * MIB + 10]
        else:
            with pytest.raises(FsError):
                await node.read(fh, BLOCK, 10)

    with_far_store(tmp_path, test)
