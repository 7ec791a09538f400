"""Versions of files that stay open, with simulated nodes and a simulated clock."""

import errno
import os

import pytest
import trio

from fs.errors import FsError
from fs.metadata.logs import upload_interval_ns
from fs.types import FH_INO_MASK
from tests.replicator.cluster.names.test_races_and_outages import with_nodes
from tests.support.nodes.offline_nodes import OP


def append(node, fh, data):
    with node.arena.opened(fh & FH_INO_MASK, os.O_WRONLY | os.O_APPEND) as fd:
        os.write(fd, data)


async def open_log(node, path="train.log", flags=os.O_WRONLY | os.O_APPEND):
    return await node.vfs.open((await node.find(path)).ino, flags, OP)


async def run_for_half_a_minute(node):
    with trio.move_on_after(30):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.vfs.writing.run)
            nursery.start_soon(node.vfs.unclosed.run)


def losses(node):
    return node.metadata.inodes.lost_lines.warnings(lambda key: True)


@with_nodes
async def test_only_logs_are_published_while_they_are_open(cluster, one, two):
    logs = ["events.out.tfevents.1.host", "metrics.csv", "run-1.wandb", "train.log"]
    for slot, name in enumerate([*logs, "model.pt", "log.pt", "latest", "metrics.csv.tmp"]):
        await one.begin_write(slot, name, b"1\n")
    await run_for_half_a_minute(one)
    assert sorted(path for path, _ in await two.walk()) == logs
    await cluster.replace_worker(one)
    await one.rename("train.log", "weights.pt", 0)
    for fh in one.handles.values():
        append(one, fh, b"2\n")
    await run_for_half_a_minute(one)
    assert await two.read_file("metrics.csv") == b"1\n2\n"
    assert (await two.find("weights.pt")).size == 2
    version = (await two.find("metrics.csv")).version
    await run_for_half_a_minute(one)
    assert (await two.find("metrics.csv")).version == version


@with_nodes
async def test_overwritten_log_has_no_older_versions(cluster, one, two):
    for flags, size in ((os.O_APPEND, 2), (os.O_TRUNC, None), (0, None)):
        await one.write_file("train.log", b"1\n")
        first = await one.find("train.log")
        for each in (os.O_APPEND, flags):
            fh = await open_log(one, flags=os.O_WRONLY | each)
            append(one, fh, b"more\n")
            await one.close_file(fh)
        assert one.open_files.logs.size_of(one.index.attr(first.ino), first.version) == size


@with_nodes
async def test_lines_lost_to_another_node_are_reported(cluster, one, two):
    await one.write_file("train.log", b"0\n")
    await two.write_file("train.log", b"anew\n")
    for node in (one, two, one):  # one after the other
        fh = await open_log(node)
        append(node, fh, b"line\n")
        await node.close_file(fh)
    assert losses(one) == losses(two) == []
    handles = {two: await open_log(two, flags=os.O_WRONLY | os.O_TRUNC)}  # mode "a" is merged
    await two.vfs.flush(handles[two])
    handles = {one: await open_log(one)} | handles
    for node, fh in handles.items():
        append(node, fh, node.name.encode())
        await node.close_file(fh)
    for node in (one, two):
        await node.find("train.log")
        (warning,) = losses(node)
        assert warning.startswith("lines of train.log were lost: two nodes")
    assert "train.log" not in two.metadata.inodes.lost_lines.warnings(lambda key: False)[0]


@with_nodes
async def test_lines_lost_in_new_logs_and_outages_are_reported(cluster, one, two):
    for node in (one, two):
        await node.begin_write(0, "new.log", b"line\n")
    for node in (one, two):
        await node.end_write(0)
    assert "new.log" in losses(two)[0]
    await one.write_file("train.log", b"0\n")
    handles = {node: await open_log(node) for node in (one, two)}
    one.line.cut()
    for node, fh in handles.items():
        append(node, fh, b"line\n")
        await node.close_file(fh)
    one.line.heal()
    await cluster.settle()
    assert "train.log" in losses(one)[-1]


@with_nodes
async def test_failed_last_close_is_repeated(cluster, one, two):
    async def refuse(attr):
        raise FsError(errno.ENOSPC)

    fh = await one.open_file("model.pt")
    append(one, fh, b"weights")
    one.catalog.set_contents = refuse
    with pytest.raises(FsError):
        await one.vfs.release(fh)
    await run_for_half_a_minute(one)
    assert one.open_files.writing_inodes()
    del one.catalog.set_contents
    await run_for_half_a_minute(one)
    assert not one.open_files.open_inodes()
    assert await two.read_file("model.pt") == b"weights"


def test_uploads_of_logs_are_paced_within_ten_minutes():
    minute_ns = 60 * 10**9
    assert upload_interval_ns(1 << 20) == 0
    assert upload_interval_ns(1 << 20, minute_ns) == minute_ns
    for size, rule_ns in ((1 << 30, 0), (1 << 40, 0), (1, 30 * minute_ns)):
        assert 5 * minute_ns < upload_interval_ns(size, rule_ns) < 9 * minute_ns
