"""Ranks on several nodes fill one file, in random orders. Merges and copies take time, so others overtake them."""

import contextlib
import itertools
import os
import random
from mmap import PAGESIZE

import pytest
import trio

from fs.metadata.catalog import EditRefused
from fs.posix import locked_files
from fs.threads import run_in_thread
from fs.types import FH_INO_MASK, Change
from replicator.cluster.locks import merging
from tests.support.virtual.cluster import run
from tests.support.virtual.node import ROOT

pytestmark = pytest.mark.slow

SIZES = (70_000, 5, 30_001, 4096, 90_000, 1, 333, 65_536)
PARTS = [bytes([rank + 1]) * size for rank, size in enumerate(SIZES)]
OFFSETS = [0, *itertools.accumulate(SIZES)]
FLAGS = os.O_RDWR | os.O_CREAT
SEEDS = (
    0,
    2,
    6,
    9,
    24,
    49,
    213,
    260,
    306,
    348,
    362,
    386,
    549,
    1074,
    1078,
    1088,
)  # each has a rare order


async def open_file(node):
    """Opens like a mount, which copies a newer version if the older one is gone."""

    async def open_or_create():
        place = await node._place("f")
        if (attr := await node.parts.vfs.lookup(*place)) is not None:
            return await node.parts.locks.open(attr.ino, FLAGS, ROOT)
        return (await node.parts.vfs.create(*place, 0o644, FLAGS, ROOT))[0]

    fh = await node._call(open_or_create)
    node.parts.vfs.open_files.plain_writers.add(fh & FH_INO_MASK, "edited")
    return fh


def write(node, fh, data, offset):
    with node.parts.vfs.arena.opened(fh & FH_INO_MASK) as fd:
        node.parts.vfs.changes.pwrite(fh & FH_INO_MASK, fd, data, offset, is_mapped=False)
    node.parts.vfs.arena.touch(fh & FH_INO_MASK)


def fill(seed, monkeypatch):
    """Returns the ranks whose slices are missing on some node, and the names beside the file."""
    rng = random.Random(seed)
    longest_s = rng.choice((0.003, 0.01, 0.03, 0.1))
    sync_share, has_header = rng.choice((0, 0.5)), rng.random() < 0.3

    async def pause():
        await trio.sleep(rng.choice((0, 1, 1, 3)) * rng.random() * longest_s)

    async def slowly(*args):
        await pause()
        result = await run_in_thread(*args)
        await pause()
        return result

    async def fill_slice(node, rank):
        await pause()
        fh = await open_file(node)
        await pause()
        if rng.random() < 0.7:
            change = Change(size=OFFSETS[-1])
            await node.worker.call(node.parts.vfs.setattr, fh & FH_INO_MASK, change, ROOT)
            await pause()
        write(node, fh, PARTS[rank][:3], OFFSETS[rank])
        if rng.random() < sync_share:
            await node.worker.call(node.parts.vfs.fsync, fh)
            await pause()
        write(node, fh, PARTS[rank][3:], OFFSETS[rank] + 3)
        await pause()
        await node.close_file(fh)

    async def story(cluster):
        nodes = [await cluster.add() for _ in range(3)]
        if has_header:
            await nodes[0].write("f", PARTS[0].ljust(OFFSETS[-1], b"\0"))
        async with trio.open_nursery() as nursery:
            for rank in range(has_header, len(PARTS)):
                nursery.start_soon(fill_slice, rng.choice(nodes), rank)
        copies = [await node.read("f") for node in nodes]
        missing = [
            rank
            for rank, part in enumerate(PARTS)
            if not all(copy.startswith(part, OFFSETS[rank]) for copy in copies)
        ]
        return missing, [name for name in await nodes[0].listdir("") if name != "f"]

    monkeypatch.setattr(locked_files, "INLINE_BYTES", 0)
    for module in (merging, locked_files):
        monkeypatch.setattr(module, "run_in_thread", slowly)
    return run(story, seed=seed, is_traced=False)


@pytest.mark.parametrize(
    "seed",
    [
        *SEEDS,
        *(
            pytest.param(seed, marks=pytest.mark.long)
            for seed in range(1000, 1100)
            if seed not in SEEDS
        ),
    ],
)
def test_no_slice_is_lost_or_set_aside(seed, monkeypatch):
    assert fill(seed, monkeypatch) == ([], [])


@pytest.mark.parametrize("lane", ["plain", "passthrough"])
@pytest.mark.parametrize("moment", ["before the steps", "before the merge", "after the merge"])
@pytest.mark.parametrize(
    ("kinds", "trespasses"),
    [
        *itertools.product(("write write", "write store", "store store"), (False, True)),
        ("store write", False),
    ],
)
def test_a_write_during_a_merge_is_no_false_conflict(monkeypatch, lane, moment, kinds, trespasses):
    """A rank fills its half of a page three times. The second time, its node is merging for another rank."""
    half, (during, after) = PAGESIZE // 2, kinds.split()

    async def story(cluster):
        here, there = await cluster.add(), await cluster.add()
        await here.write("f", b"0" * PAGESIZE)
        vfs = here.parts.vfs
        node = (await here.stat("f")).ino
        if lane == "passthrough":
            vfs.changes.in_passthrough.add(node)  # a reader has it open
        fh = await here._call(lambda: here.parts.locks.open(node, os.O_RDWR, ROOT))
        if lane == "plain":
            vfs.open_files.plain_writers.add(node, "edited")
        vfs.changes.note_read(node)

        def put(kind, byte):
            with vfs.arena.opened(node) as fd:
                rest = os.pread(fd, half, half) if kind == "store" else b""
                if lane == "plain":
                    vfs.changes.pwrite(node, fd, byte * half + rest, 0, is_mapped=kind == "store")
                else:
                    os.pwrite(fd, byte * half, 0)
            vfs.arena.touch(node)

        async def edit_there(data, offset):
            other = await open_file(there)
            write(there, other, data, offset)
            await there.close_file(other)

        merger, merge = merging.Merger._merge, merging.merge

        def reach(now):
            if now == moment:
                put(during, b"2")

        async def merge_late(*arguments):
            reach("before the steps")
            await merger(*arguments)

        def merge_between(*arguments):
            reach("before the merge")
            has_news = merge(*arguments)
            reach("after the merge")
            return has_news

        await edit_there(b"a" * half, half)
        put("write", b"1")
        with monkeypatch.context() as patch:
            patch.setattr(merging.Merger, "_merge", merge_late)
            patch.setattr(merging, "merge", merge_between)
            await here.worker.call(vfs.fsync, fh)
        put(after, b"3")
        await edit_there(b"b" * half, half - trespasses)
        with pytest.raises(EditRefused) if trespasses else contextlib.nullcontext():
            await here.close_file(fh)
        if not trespasses:
            assert await there.read("f") == b"3" * half + b"b" * half
            assert await there.listdir("") == ["f"]

    run(story)
