"""An open file stays readable on a node that has not cached it, and nothing is kept without a reader."""

import errno
import os
import random

import pytest
import trio

from fs.storage.base import SPARE
from fs.types import Change, SpaceUse
from replicator.cluster.names.old_versions.remote_readers import GRACE_S
from replicator.cluster.transport.messages import HoldRequest, ProtocolError, encode, take_message
from replicator.replicas.hold_requests import EXPIRY_CHECK_S, MAX_VERSIONS
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import PEERS
from tests.support.virtual.node import ROOT

OLD, NEW = random.Random(1).randbytes(200_000), random.Random(2).randbytes(200_000)
long = pytest.mark.long


class OpenFile:
    """A descriptor for reading, which has read nothing yet."""

    @classmethod
    async def open(cls, node, path="f"):
        file = cls()
        file.node, file.attr = node, await node.stat(path)
        file.fh = await node.worker.call(node.parts.vfs.open, file.attr.ino, os.O_RDONLY, ROOT)
        return file

    async def read(self):
        async def read():
            parts, ino, size = self.node.parts, self.attr.ino, self.attr.size
            if cached := await parts.cache.manager.fetcher.fetch_range(ino, 0, size):
                return os.pread(cached.fd, cached.length, 0)
            return parts.vfs.arena.read(ino, size)

        return await self.node.worker.call(read)

    async def close(self):
        await self.node.close_file(self.fh)


def leave_no_room(node):
    node.parts.vfs.arena.space = lambda: SpaceUse(100_000, 0, 0)


def kept(cluster):
    """Returns all that live nodes and the store keep for readers."""
    held = [node.parts.core.open_files.pins.held for node in cluster.reachable()]
    spares = [stored.key for stored in cluster.store.list(SPARE, deep=True).objects]
    return [name for versions in held for name in (*versions.names(), *versions.read)] + spares


async def until_released(cluster):
    """Waits until nothing is kept, which must be sooner than any hold could expire."""
    with trio.fail_after(GRACE_S - 1):
        await cluster.until(lambda: not kept(cluster))


async def in_ram(cluster, path="f", data=OLD):
    """Returns the writer of a file, the holder of its replica, and a node without it."""
    writer, holder = await cluster.add(), await cluster.add()
    await writer.write(path, data)
    await writer.ask("wait", until="replicated")
    return writer, holder, await cluster.add()


async def in_store(cluster, count):
    """Returns nodes that have not cached the file "f". The first one publishes."""
    nodes = [await cluster.add() for _ in range(count)]
    await nodes[0].write("f", OLD)
    await nodes[0].ask("wait")
    await nodes[0].ask("evict", "f")
    assert not any([(await node.stat("f")).cached for node in nodes])
    return nodes


async def delete(node):
    await node.remove("f")


async def rename_over(node):
    await node.write("g", NEW)
    await node.rename("g", "f")


async def overwrite(node):
    await node.write("f", NEW)


async def edit(node):
    ino, fh = (await node.stat("f")).ino, await node.open("f", 0)
    with node.parts.vfs.arena.opened(ino) as fd:
        os.pwrite(fd, NEW, 0)
    node.parts.vfs.arena.touch(ino)
    await node.close_file(fh)


async def truncate(node):
    await node.worker.call(node.parts.vfs.setattr, (await node.stat("f")).ino, Change(size=9), ROOT)


async def move_and_delete(node):
    await node.rename("f", "g")
    await node.ask("wait")
    await node.remove("g")


@pytest.mark.parametrize("survivor", [0, 1], ids=["writer", "holder"])
@pytest.mark.parametrize(
    "change",
    [delete, overwrite, edit, *(pytest.param(c, marks=long) for c in (rename_over, truncate))],
)
def test_each_holder_keeps_an_open_version(change, survivor):
    async def story(cluster):
        *holders, reader = await in_ram(cluster)
        leave_no_room(reader)
        file = await OpenFile.open(reader)
        await change(holders[0])
        await cluster.sleep(3)
        holders[1 - survivor].kill()
        await reader.stat("f")
        assert await file.read() == OLD
        await file.close()
        await until_released(cluster)

    run(story)


@pytest.mark.parametrize("size", [100, len(OLD)])
def test_a_reader_fetches_the_rest_of_a_deleted_file(size):
    async def story(cluster):
        writer, holder, reader = await in_ram(cluster, data=OLD[:size])
        file = await OpenFile.open(reader)
        await delete(writer)
        await until_released(cluster)
        writer.kill()
        holder.kill()
        assert await file.read() == OLD[:size]
        await file.close()
        assert size < len(OLD) or not reader.parts.vfs.arena.inodes()

    run(story)


def test_an_unchanged_file_is_neither_held_nor_fetched():
    async def story(cluster):
        writer, _, reader = await in_ram(cluster)
        file = await OpenFile.open(reader)
        await writer.chmod("f", 0o600)
        await cluster.sleep(6)
        assert not writer.parts.core.open_files.pins.held.names()
        assert not reader.parts.cache.manager.fetcher.fetched_bytes
        await file.close()
        await until_released(cluster)

    run(story, has_store=True)


@pytest.mark.parametrize(
    ("count", "reader", "change"),
    [
        (1, 0, delete),
        (1, 0, rename_over),
        (2, 1, delete),
        (2, 1, overwrite),
        (2, 0, overwrite),
        *(
            pytest.param(2, reader, change, marks=long)
            for reader in (0, 1)
            for change in (rename_over, edit, move_and_delete)
        ),
    ],
)
def test_the_store_keeps_an_open_version(count, reader, change):
    async def story(cluster):
        nodes = await in_store(cluster, count)
        if count == 1:  # it needs room for the new file
            nodes[0].parts.cache.manager.fetcher.on_unlink = lambda ino: None
        else:
            leave_no_room(nodes[reader])
        file, writer = await OpenFile.open(nodes[reader]), nodes[reader - 1]
        await change(writer)
        assert not (await writer.ask("wait", timeout_s=10)).timed_out, "a reader delays no upload"
        stored = [
            cluster.store.read(each.key, len(NEW))[0] for each in cluster.store.list("").objects
        ]
        assert stored == ([] if change in (delete, move_and_delete) else [NEW])
        await cluster.sleep(3)
        await nodes[reader].stat("f")
        assert await file.read() == OLD
        await file.close()
        await until_released(cluster)

    run(story, has_store=True, **({"cluster": ""} if count == 1 else {"replicas": 0}))


@pytest.mark.parametrize("is_deleted_first", [True, pytest.param(False, marks=long)])
@pytest.mark.parametrize("seed", range(4))
def test_a_new_publishing_node_keeps_an_open_version(is_deleted_first, seed):
    async def story(cluster):
        publisher, other, reader = await in_store(cluster, 3)
        leave_no_room(reader)
        file = await OpenFile.open(reader)
        if is_deleted_first:
            await delete(other)
            await other.ask("wait")
            await publisher.umount()
        else:
            publisher.power_off()
            await delete(other)
        await cluster.sleep(3 * LEASE_S)
        assert await file.read() == OLD
        await file.close()
        await cluster.sleep(GRACE_S)
        assert not kept(cluster)

    run(story, seed=seed, has_store=True, replicas=0)


def test_an_unmount_leaves_no_spare_object():
    async def story(cluster):
        (node,) = await in_store(cluster, 1)
        leave_no_room(node)
        file = await OpenFile.open(node)
        await delete(node)
        await node.ask("wait")
        assert kept(cluster)
        await file.close()
        await node.umount()
        assert not kept(cluster)

    run(story, has_store=True, cluster="")


def test_a_hold_survives_its_worker_and_ends_with_the_reader():
    async def story(cluster):
        writer, reader = await cluster.add(), await cluster.add()
        await writer.write("f", OLD)
        leave_no_room(reader)
        file = await OpenFile.open(reader)
        reader.freeze()
        writer.kill()
        await writer.worker.ended.wait()
        await writer.mount()
        await delete(writer)
        reader.heal()
        await cluster.sleep(2 * GRACE_S)
        assert await file.read() == OLD
        reader.power_off()
        await cluster.sleep(LEASE_S + GRACE_S + 2 * EXPIRY_CHECK_S)
        assert not kept(cluster)

    run(story, replicas=0)


@long
def test_a_repaired_replica_is_held_too():
    async def story(cluster):
        writer, holder, reader = await in_ram(cluster)
        leave_no_room(reader)
        other = await cluster.add()
        file = await OpenFile.open(reader)
        writer.kill()
        await cluster.sleep(120)
        await delete(other)
        holder.kill()
        await cluster.sleep(30)
        assert await file.read() == OLD

    run(story)


def test_the_first_open_after_the_mount_is_held():
    async def story(cluster):
        (writer,) = await in_store(cluster, 1)
        file = await OpenFile.open(await cluster.add())
        assert kept(cluster)
        await delete(writer)
        await writer.ask("wait")
        assert await file.read() == OLD

    run(story, has_store=True)


def test_an_open_waits_for_holders_that_are_briefly_silent():
    async def story(cluster):
        writer, _, reader = await in_ram(cluster)

        async def heal():
            await cluster.sleep(4)
            reader.heal()

        reader.cut(PEERS)
        cluster.nursery.start_soon(heal)
        file = await OpenFile.open(reader)
        await delete(writer)
        assert await file.read() == OLD

    run(story)


def test_an_open_that_comes_too_late_takes_the_new_version():
    async def story(cluster):
        writer, _, reader = await in_ram(cluster)
        looked_up = await reader.stat("f")
        await overwrite(writer)
        await cluster.sleep(1)
        with pytest.raises(OSError) as raised:
            await reader.worker.call(reader.parts.vfs.open, looked_up.ino, os.O_RDONLY, ROOT)
        assert raised.value.errno == errno.ESTALE
        assert not reader.parts.core.open_files.open_inodes()
        assert await reader.read("f") == NEW

    run(story)


def test_a_log_is_not_copied_for_a_reader_of_its_first_lines():
    async def story(cluster):
        writer, _, reader = await in_ram(cluster, "train.log")
        leave_no_room(reader)
        file = await OpenFile.open(reader, "train.log")
        fh = await writer.open("train.log", os.O_APPEND)
        writer.append(fh, NEW)
        await writer.close_file(fh)
        assert not writer.parts.core.open_files.pins.held.names()
        await writer.remove("train.log")
        await cluster.sleep(3)
        assert await file.read() == OLD

    run(story)


def test_a_hold_yields_to_a_writer_with_a_warning():
    async def story(cluster):
        writer, _, reader = await in_ram(cluster)
        leave_no_room(reader)
        await OpenFile.open(reader)
        await delete(writer)
        pins = writer.parts.core.open_files.pins

        async def give_up():
            return pins.give_up()

        assert await writer.worker.call(give_up) >= len(OLD)
        assert any("open on another node" in line for line in cluster.log)
        assert not pins.held.names()
        assert not pins.given_up_bytes, "no checkpoint was lost"

    run(story)


def test_invalid_requests_are_refused():
    async def story(cluster):
        server = (await cluster.add()).parts.cluster.replicas.hold_server
        largest = (2**63 - 1, 2**63 - 1)
        for version in ((0, 1), (1, -1), (2**63, 1), ("1", 1), (1,)):
            with pytest.raises(ProtocolError):
                take_message(bytearray(encode(HoldRequest("a", [version], []))))
        assert not kept(cluster)
        frame = encode(HoldRequest("a" * 255, [largest] * MAX_VERSIONS, []))
        assert server.answer(take_message(bytearray(frame)))

    run(story)
