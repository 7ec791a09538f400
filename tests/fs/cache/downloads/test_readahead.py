"""Readahead for the ways in which frameworks read a checkpoint, and blocks that several requests share."""

import random
import threading

import pytest
import trio

from fs.cache import hedged_request
from fs.cache.downloads.readahead import DEEP_BYTES, REFILL_S, Allowance, Readahead
from fs.errors import FsError
from fs.storage import repeats
from tests.support.nodes.fetch_node import MIB, FetchNode, OddStore
from tests.support.waiting import DEADLINE_S

BLOCK, DEPTH = 8 * MIB, 1 << 30
SEEDS = range(6)


def play(size, reads, allowance=None):
    """Returns the fetched bytes, and for how many round trips the reader waits. Only a wait takes time."""
    readahead, requested, arrived, waits = Readahead(size), set(), set(), 0
    allowance = allowance or Allowance(DEPTH, DEPTH)
    for start, length in reads:
        for offset in range(start, start + length, MIB):
            count = min(MIB, start + length - offset)
            needed = {offset // BLOCK, (offset + count - 1) // BLOCK}
            requested |= needed.union(readahead.note(offset, count, DEPTH, allowance))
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
    assert play(size, reads)[1] <= 4 + size // (400 * MIB)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_shuffled_load_seldom_waits_in_its_second_half(seed):
    size, reads = tensors(rng := random.Random(seed))
    rng.shuffle(reads)
    assert play(size, reads)[1] - play(size, reads[: len(reads) // 2])[1] <= size // DEEP_BYTES


def test_the_first_read_starts_a_whole_window():
    assert play(100 << 30, [(0, 4096)]) == (BLOCK + DEEP_BYTES, 1)


def test_a_load_without_allowance_earns_its_window():
    (allowance := Allowance(DEPTH, DEPTH)).add(-DEPTH)
    assert play(DEEP_BYTES, [(0, DEEP_BYTES)], allowance)[1] <= 8


def test_time_refills_the_allowance():
    allowance = Allowance(DEPTH, DEPTH)
    allowance.refill(100)
    assert allowance.take(DEPTH) and not allowance.take(1)
    allowance.refill(100 + REFILL_S / 4)
    assert allowance.left_bytes == DEPTH // 4


def test_the_allowance_follows_the_link():
    allowance = Allowance(16 * BLOCK, DEPTH)
    for took_s, size_bytes in (9, 16 * BLOCK), (0.2, DEPTH):
        for _ in range(DEPTH // BLOCK):
            allowance.note_block(took_s)
        assert allowance.left_bytes <= allowance.size_bytes == size_bytes


def test_the_reader_of_a_slice_wastes_one_window():
    assert play(100 << 30, [(10 << 30, 2 << 30)])[0] == (2 << 30) + DEEP_BYTES


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("by_size", [False, True])
@pytest.mark.parametrize("readers", [1, 8])
def test_tenths_of_many_files_waste_one_allowance(readers, by_size, seed):
    rng, allowance = random.Random(seed), Allowance(DEPTH, DEPTH)
    fetched = needed = 0
    for _ in range(20):
        size, reads = tensors(rng, by_size=by_size)
        count = len(reads) // 10
        first = rng.choice((0, len(reads) - count, rng.randrange(len(reads) - count)))
        part = reads[first : first + count]
        fetched += play(size, [read for read in part for _ in range(readers)], allowance)[0]
        needed += sum(length for _, length in part)
    assert fetched <= DEPTH + 2.2 * needed  # reads count in whole cells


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


@pytest.mark.parametrize("blocks", [3, 24], ids=["single blocks", "runs"])
@pytest.mark.parametrize("has_checksums", [True, False])
def test_a_slow_get_is_sent_again(tmp_path, monkeypatch, blocks, has_checksums):
    """The first request for a block stalls after some wrong bytes, and sends more of them after the load."""
    data, has_loaded, has_ended = DATA[:BLOCK] * blocks, threading.Event(), threading.Event()
    stalls = iter([True])
    for module in repeats, hedged_request:
        monkeypatch.setattr(module, "MIN_LATE_S", 0.1)
    # on a loaded machine, other requests are late too
    monkeypatch.setattr(repeats, "ANSWERS_PER_REPEAT", 0)

    async def test(node):
        def stream(key, offset, sink, etag):
            if offset != 0 or not next(stalls, False):
                return OddStore.stream(node.store, key, offset, sink, etag)
            try:
                for number, view in enumerate(sink.windows()):
                    view[:] = bytes(len(view))
                    assert number == 0 or has_loaded.wait(DEADLINE_S)
            finally:
                has_ended.set()

        node.store.stream = stream
        ino = await node.remote("f", data, digests=has_checksums)
        await node.fetcher.ensure_cached(ino)
        has_loaded.set()
        assert await trio.to_thread.run_sync(has_ended.wait, DEADLINE_S)
        assert node.backing(ino) == data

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
