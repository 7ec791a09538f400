"""Small files are replicated in batches, and as safely as large ones."""

import collections
import os
import random
import statistics

import pytest
import trio

from replicator.cluster.gathering import GATHER_S
from replicator.cluster.transport.messages import SMALL_FILE_BYTES
from replicator.replicas.peer_server import PeerServer
from tests.support.virtual.cluster import LEASE_S, run

FILES = {f"d/{number}.dat": random.Random(number).randbytes(9000 + number) for number in range(150)}


@pytest.fixture
def asked(monkeypatch):
    """Counts the requests between nodes, by kind."""
    counts, answer = collections.Counter(), PeerServer._answer

    async def counted(server, link, message):
        counts[type(message).__name__] += 1
        return await answer(server, link, message)

    monkeypatch.setattr(PeerServer, "_answer", counted)
    return counts


def etcd_requests(node):
    return node.parts.cluster.names.metadata.etcd.requests


async def save(node, files=FILES):
    await node.makedirs("d")
    for path, data in files.items():
        fh = await node.open(path)
        node.append(fh, data)
        await node.close_file(fh)


async def survive(cluster, writer, holder, files=FILES):
    assert not (await writer.ask("wait", until="replicated", timeout_s=600.0)).timed_out
    writer.power_off()
    await cluster.sleep(2 * LEASE_S)
    assert {path: await holder.read(path) for path in files} == files


def test_a_burst_is_copied_with_few_requests(asked):
    async def story(cluster):
        holder, writer = await cluster.add(), await cluster.add()
        before = etcd_requests(holder), etcd_requests(writer)
        await save(writer)
        with trio.fail_after(4 * GATHER_S):  # two to notice the end of the burst
            while holder.parts.cache.manager.fetcher.fetched_bytes != sum(map(len, FILES.values())):
                await cluster.sleep(0.01)  # in a long sleep, the timers of nodes fire late
        assert asked.total() < len(FILES) / 3
        assert etcd_requests(holder) - before[0] < len(FILES) / 3
        assert etcd_requests(writer) - before[1] < 2.2 * len(FILES)
        await survive(cluster, writer, holder)

    run(story)


def test_no_copy_is_delayed_if_fsync_may_wait_for_it(asked):
    async def story(cluster):
        holder, writer = await cluster.add(), await cluster.add()
        fetcher, times_s = holder.parts.cache.manager.fetcher, []
        for path, data in list(FILES.items())[:50]:
            before, repeated = fetcher.fetched_bytes, asked["Describe"]
            await save(writer, {path: data})
            began_s = trio.current_time()
            while fetcher.fetched_bytes == before:
                await cluster.sleep(0.002)
            # if two requests reach the writer before its close has ended, the third comes after a backoff
            if asked["Describe"] <= repeated + 1:
                times_s.append(trio.current_time() - began_s)
        assert len(times_s) > 40
        # with a pause, most copies take nearly GATHER_S; without, only the network's delays count
        assert statistics.median(times_s) < GATHER_S / 5 and max(times_s) < GATHER_S * 3 / 4

    run(story, rules=[{"path": "d/**", "fsync": "replicated"}])


def test_files_are_copied_alone_if_batches_are_not_sent(asked):
    files = dict(list(FILES.items())[:40])

    async def story(cluster):
        holder, writer = await cluster.add(), await cluster.add(peer_mib_s=1)
        await save(writer, files)
        await survive(cluster, writer, holder, files)
        assert asked["Fetch"] == len(files)

    run(story)


def test_a_backlog_of_any_sizes_is_copied_after_an_outage():
    sizes = 0, 1, SMALL_FILE_BYTES, SMALL_FILE_BYTES + 1
    rng = random.Random(1)
    files = {f"d/{number}.dat": rng.randbytes(rng.choice(sizes)) for number in range(80)}

    async def story(cluster):
        holder, writer = await cluster.add(), await cluster.add()
        holder.freeze()
        await save(writer, dict.fromkeys([*files, "d/deleted"], b"earlier"))
        await save(writer, files)
        await writer.remove("d/deleted")
        holder.heal()
        await survive(cluster, writer, holder, files)
        assert await holder.stat("d/deleted") is None

    run(story)


def test_a_damaged_file_in_a_batch_is_not_stored():
    files = dict(list(FILES.items())[:10])

    async def story(cluster):
        holder, writer = await cluster.add(), await cluster.add()
        holder.freeze()
        await save(writer, files)
        attr = await writer.stat("d/5.dat")
        server = writer.parts.cluster.replicas.peer_server
        server._read_small(attr.ino, attr.version)  # records its checksum
        with writer.parts.vfs.arena.opened(attr.ino) as fd:
            os.pwrite(fd, b"damage", 0)
        holder.heal()
        await cluster.sleep(1)
        cached = {path for path in files if (await holder.stat(path)).cached}
        assert cached == files.keys() - {"d/5.dat"}

    run(story)


def test_the_publisher_reads_several_small_files_with_one_request(asked):
    files = dict(list(FILES.items())[:10])

    async def story(cluster):
        await cluster.add()
        await cluster.elected()
        writer = await cluster.add()
        await save(writer, files)
        await writer.ask("wait")
        assert {key: cluster.store.read(key, 1 << 20)[0] for key in files} == files
        assert 0 < asked["FetchSmall"] <= len(files) // 2 and not asked["Fetch"] + asked["Describe"]

    run(story, has_store=True, replicas=0)
