"""An fsync waits behind other files for as long as these make progress, and no longer."""

import errno

import pytest
import trio

from fs.errors import FsError
from replicator.cluster.transport.messages import SMALL_FILE_BYTES
from replicator.replicas.copier import CopyPostponed
from tests.support.virtual.cluster import run
from tests.support.virtual.network import PEERS, STORE

DATA = bytes(2 * SMALL_FILE_BYTES)  # each is copied alone
TIMEOUT_S = 4.0


def run_with(level, story, **options):
    rules = [{"path": "**", "fsync": level}]
    run(story, rules=rules, read_timeout_s=TIMEOUT_S, bytes_per_s=len(DATA), **options)


async def save(node, path, data=DATA):
    await node.write(path, data)
    ino = (await node.stat(path)).ino
    await node._call(lambda: node.parts.vfs.fsync(ino))
    return node.parts.copies.state_of(await node.stat(path))


def test_fsync_waits_behind_the_files_of_other_ranks():
    async def story(cluster):
        _, writer = await cluster.add(), await cluster.add()

        async def rank(number):
            assert await save(writer, "x" * number) == "replicated"

        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            for number in range(1, 25):
                nursery.start_soon(rank, number)
        assert trio.current_time() - began_s > 5 * TIMEOUT_S

    run_with("replicated", story)


def test_fsync_fails_if_the_queue_stands_still():
    async def story(cluster):
        holder, writer = await cluster.add(), await cluster.add()
        holder.parts.cluster.replicas.copier._fetch_file = lambda number: cluster.sleep(3600)
        with trio.fail_after(2 * TIMEOUT_S), pytest.raises(FsError) as failure:
            await save(writer, "stuck")
        assert failure.value.errno == errno.EIO
        holder.cut(PEERS)
        with trio.fail_after(3 * TIMEOUT_S), pytest.raises(FsError):
            await save(writer, "unreachable")

    run_with("replicated", story)


def test_fsync_fails_if_only_other_files_can_be_copied():
    async def story(cluster):
        holder, writer = await cluster.add(), await cluster.add()
        space = holder.parts.cluster.replicas.space
        reserve = space.reserve

        async def refuse_large(ino, size, **options):
            if size > len(DATA):
                raise CopyPostponed("refused by the test")
            return await reserve(ino, size, **options)

        async def save_others():
            while True:
                await save(writer, "other")

        space.reserve = refuse_large
        cluster.nursery.start_soon(save_others)
        with trio.fail_after(90), pytest.raises(FsError):
            await save(writer, "refused", 2 * DATA)

    run_with("replicated", story)


@pytest.mark.long
def test_hundreds_of_fsyncs_wait_for_their_uploads():
    async def story(cluster):
        publisher = await cluster.add()
        await cluster.elected()
        writer = await cluster.add()
        for node in (publisher, writer):
            node.cut(STORE)
        async with trio.open_nursery() as nursery:
            for number in range(300):
                nursery.start_soon(save, writer, f"{number}.dat", b"data")
            await cluster.sleep(90)
            for node in (publisher, writer):
                node.heal()
        assert all(cluster.store.head(f"{number}.dat") for number in range(300))

    run_with("durable", story, has_store=True)


def test_fsync_ends_with_a_replica_after_a_refused_attempt():
    """A patched copy instead would not count for the keeper, which then calls the save lost."""

    async def story(cluster):
        holder, writer = await cluster.add(), await cluster.add()
        copier, refusals = holder.parts.cluster.replicas.copier, [CopyPostponed("not known yet")]
        load_digests = copier._load_digests

        async def refuse_once(ino, version):
            if refusals:
                raise refusals.pop()
            await load_digests(ino, version)

        copier._load_digests = refuse_once
        await save(writer, "model_1.pt", DATA * 8)
        assert not refusals and not holder.parts.cluster.replicas.copier.waiting()

    run(story)
