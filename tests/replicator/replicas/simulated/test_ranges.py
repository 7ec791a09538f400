"""Many blocks travel in one request. Trouble in its middle costs neither the blocks before it nor a wrong byte."""

import os
import random

import pytest
import trio

from fs.threads import run_in_thread
from fs.types import FH_INO_MASK
from replicator.cluster.transport.messages import CopyEarly
from replicator.replicas.peer_server import PeerServer
from tests.support.virtual.cluster import run
from tests.support.virtual.network import ServerEnd
from tests.support.virtual.processes import current

MIB = 1 << 20
BLOCK = 8 * MIB
DATA = random.Random(1).randbytes(MIB + 1) * 33


@pytest.fixture
def fetches(monkeypatch):
    """The requests for contents that any node has got."""
    seen, send_range = [], PeerServer._send_range

    async def note(server, link, ino, wanted):
        seen.append(wanted)
        await send_range(server, link, ino, wanted)

    monkeypatch.setattr(PeerServer, "_send_range", note)
    return seen


async def reader_of_two_copies(cluster):
    writer, _ = await cluster.add(), await cluster.add()
    await writer.write("model", DATA)
    await writer.ask("wait", "model", until="replicated")
    return await cluster.add()


async def has_data(node):
    return await node.read("model") == DATA


def test_a_replica_and_a_prefetch_take_one_request_each(fetches):
    async def story(cluster):
        reader = await reader_of_two_copies(cluster)
        await reader.ask("prefetch", "model")
        assert await has_data(reader)
        assert [fetch.size_bytes for fetch in fetches] == [len(DATA)] * 2

    run(story, transfers=1)


@pytest.mark.parametrize("trouble", ["silent", "slow", "broken", "wrong", "late and wrong"])
def test_a_source_is_replaced_in_the_middle_of_a_range(fetches, monkeypatch, trouble):
    senders = []

    async def send_file(link, fd, offset, count):
        senders.append(current.get())
        for start in range(offset, offset + count, MIB // 2):
            data = os.pread(fd, min(MIB // 2, offset + count - start), start)
            if current.get() is senders[0] and start >= 2 * BLOCK + 3 * MIB:
                if trouble == "broken":
                    raise EOFError
                await trio.sleep({"silent": 99, "slow": 0.4, "wrong": 0}.get(trouble, 4))
                data = bytes(len(data)) if "wrong" in trouble else data
            link._answers.send_nowait(data)

    async def story(cluster):
        reader = await reader_of_two_copies(cluster)
        monkeypatch.setattr(ServerEnd, "send_file", send_file)
        fetches.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.keep_timers_exact)
            with trio.fail_after(4):
                await reader.ask("prefetch", "model")
            nursery.cancel_scope.cancel()
        await cluster.sleep(60)  # the first source may still send
        assert await has_data(reader)
        others = [fetch.offset for fetch in fetches if fetch != fetches[0]]
        assert fetches[0].size_bytes == len(DATA) and min(others) == 2 * BLOCK

    run(story, transfers=1)


def test_a_write_during_a_range_is_not_taken_for_damage(monkeypatch):
    async def story(cluster):
        holder, writer = await cluster.add(), await cluster.add()
        send_file = ServerEnd.send_file

        async def edit_and_send(*arguments):
            monkeypatch.setattr(ServerEnd, "send_file", send_file)
            with writer.parts.vfs.arena.opened(fh & FH_INO_MASK) as fd:
                os.pwrite(fd, b"edit", 2 * BLOCK)
            writer.append(fh, b"more")
            await send_file(*arguments)

        monkeypatch.setattr(ServerEnd, "send_file", edit_and_send)
        writer.append(fh := await writer.open("model"), DATA)
        await writer.worker.call(writer.parts.vfs.flush, fh)
        await cluster.sleep(5)
        fetcher = holder.parts.cache.manager.fetcher
        assert (fetcher.fetched_bytes, fetcher.wrong_answers) == (2 * BLOCK, 0)

    run(story, transfers=1)


@pytest.mark.parametrize("source", ["node", "store"])
def test_no_reader_waits_for_a_whole_range(source):
    async def story(cluster):
        writer, reader = await cluster.add(), await cluster.add()
        await writer.write("model", 3 * DATA)
        await writer.write("small", DATA[:MIB])
        if source == "store":
            await writer.ask("wait", until="durable")
            for name in ("model", "small"):
                await writer.ask("evict", name)
            reader = writer
        cluster.network.bytes_per_s = 3 * BLOCK
        cluster.nursery.start_soon(cluster.keep_timers_exact)
        ino, fetcher = (await reader.stat("model")).ino, reader.parts.cache.manager.fetcher
        async with trio.open_nursery() as nursery:
            nursery.start_soon(reader.ask, "prefetch", "model")
            await cluster.until(lambda: fetcher.fetched_bytes)
            assert await reader.read("small") == DATA[:MIB]
            found = await reader.worker.call(fetcher.fetch_range, ino, 11 * BLOCK, 9)
            assert os.pread(found.fd, 9, 11 * BLOCK) == (3 * DATA)[11 * BLOCK :][:9]
            assert fetcher.fetched_bytes < 9 * BLOCK
        assert fetcher.fetched_bytes == 3 * len(DATA) + MIB

    run(story, transfers=1, replicas=0, has_store=source == "store")


def test_the_source_sends_each_block_once_to_many_readers():
    async def story(cluster):
        writer, *readers = [await cluster.add() for _ in range(4)]
        await writer.write("model", DATA)
        async with trio.open_nursery() as nursery:
            for reader in readers:
                nursery.start_soon(reader.ask, "prefetch", "model")
        assert writer.parts.cluster.replicas.peer_server.sent_bytes == len(DATA)
        assert all([await has_data(reader) for reader in readers])

    run(story, transfers=2, replicas=0, bytes_per_s=100 * BLOCK)


def test_the_unfinished_files_of_release_0_9_0_are_declined():
    async def story(cluster):
        writer, holder = await cluster.add(), await cluster.add()
        offer = CopyEarly(writer.name, [(1 << 41, 1, BLOCK)], is_paused=False)
        ask = writer.parts.cluster.names.peers.ask
        current.set(writer.worker)
        assert await run_in_thread(ask, holder.name, offer, set[int]) == set()

    run(story)
