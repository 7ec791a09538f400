"""A full arena does not prevent reads: they are verified, take bounded memory, and do not download a block each."""

import errno
import math
import os
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest
import trio

from fs.cache.downloads import fetcher, partial_file, read_buffer
from fs.cache.space import eviction
from fs.errors import FsError
from fs.syscalls import memfd_create
from fs.types import BLOCK_BYTES, ROOT_INO, InodeNumber
from tests.support.nodes.fetch_node import MIB, OP, FetchNode

ARENA_BYTES, BUFFER_BYTES = 64 * MIB, 24 * MIB
DATA = random.Random(1).randbytes(36 * MIB + 12345)
BUFFER_NAME = "buffer-under-test"  # other tests of this process may have left buffers
FILLER = 1 << 20  # the number of a backing file that no eviction can free


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FetchNode]:
    """A node on which no wait ends by a timeout."""
    for module in (fetcher, read_buffer):
        monkeypatch.setattr(module, "BUFFER_BYTES", BUFFER_BYTES)
    for name in ("KEPT_S", "ABANDONED_S"):
        monkeypatch.setattr(read_buffer, name, math.inf)
    for name in ("ROOM_WAIT_S", "READ_ROOM_WAIT_S"):
        monkeypatch.setattr(eviction, name, math.inf)
    monkeypatch.setattr(partial_file, "memfd_create", lambda name: memfd_create(BUFFER_NAME))
    node = FetchNode(tmp_path, size_bytes=ARENA_BYTES, read_timeout_s=3600.0)
    yield node
    node.close()


def run(node: FetchNode, test: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        async with node.running():
            await test()

    trio.run(main)


def fill(node: FetchNode, free_bytes: int = 0) -> None:
    node.arena.create(FILLER)
    with node.arena.opened(FILLER) as fd:
        os.posix_fallocate(fd, 0, node.arena.space().free_bytes - free_bytes)


def buffered_bytes() -> int:
    """Returns the memory of the read buffer."""
    sizes = {}
    for path in Path("/proc/self/fd").iterdir():
        try:
            if BUFFER_NAME in os.readlink(path):
                status = path.stat()
                sizes[status.st_ino] = status.st_blocks * BLOCK_BYTES
        except FileNotFoundError:
            continue
    return sum(sizes.values())


def most_downloads_of_a_block(node: FetchNode) -> int:
    return max(Counter(node.store.reads).values())


@pytest.mark.parametrize("free_mib", [0, 9, 20])
@pytest.mark.parametrize("digests", [True, False])
def test_a_full_node_reads_without_caching(node: FetchNode, free_mib: int, digests: bool) -> None:
    async def test() -> None:
        ino = await node.remote("f", DATA, digests=digests)
        fill(node, free_mib * MIB)
        fh = await node.open(ino)
        assert await node.read_all(fh, len(DATA)) == DATA
        # a block that was read ahead into the arena may also be read into the buffer
        assert most_downloads_of_a_block(node) <= (2 if free_mib else 1)
        assert 0 < buffered_bytes() <= BUFFER_BYTES
        assert not node.attr(ino).cached
        await node.idle()
        await node.vfs.release(fh)
        assert not buffered_bytes()

    run(node, test)


def test_more_readers_than_blocks_take_turns(node: FetchNode) -> None:
    size, step = 16 * MIB, 128 << 10

    async def read(ino: int, data: bytes) -> None:
        fh = await node.open(ino)
        for at in range(0, size, step):
            assert await node.read(fh, at, step) == data[at : at + step]
            assert buffered_bytes() <= BUFFER_BYTES
            await trio.lowlevel.checkpoint()
        await node.vfs.release(fh)

    async def test() -> None:
        contents = [DATA[number : number + size] for number in range(5)]
        files = {await node.remote(f"f{at}", data): data for at, data in enumerate(contents)}
        fill(node)
        async with trio.open_nursery() as nursery:
            for ino, data in files.items():
                nursery.start_soon(read, ino, data)
        assert most_downloads_of_a_block(node) == 1

    run(node, test)


def test_reads_across_blocks_do_not_block_each_other(
    node: FetchNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_buffer, "KEPT_S", 0.0)

    async def read(ino: int, at: int) -> None:
        fh = await node.open(ino)
        assert await node.read(fh, at, 200) == DATA[at : at + 200]
        assert buffered_bytes() <= BUFFER_BYTES
        await node.vfs.release(fh)

    async def test() -> None:
        inos = [await node.remote(name, DATA) for name in "fg"]
        fill(node)
        async with trio.open_nursery() as nursery:
            for ino in inos:
                for block in range(1, 5):
                    nursery.start_soon(read, ino, block * 8 * MIB - 100)

    run(node, test)


def test_a_full_node_returns_no_corrupt_bytes(node: FetchNode) -> None:
    def spoil(offset: int, view: memoryview) -> None:
        view[0] ^= 1

    async def test() -> None:
        ino = await node.remote("f", DATA[:MIB])
        fill(node)
        fh = await node.open(ino)
        node.store.spoil = spoil
        with pytest.raises(FsError) as error:
            await node.read(fh, 0, 100)
        assert error.value.errno == errno.EIO
        assert node.fetcher.wrong_answers
        await node.vfs.release(fh)

    run(node, test)


def test_a_read_costs_no_replica_and_no_held_version(node: FetchNode) -> None:
    async def test() -> None:
        ino, held = await node.remote("f", DATA[:MIB]), node.open_files.pins.held
        fill(node)
        held.hold((InodeNumber(FILLER), 1), FILLER)
        node.arena.remove(FILLER)
        owner = node.cache.evictor._owner = mock.AsyncMock()
        fh = await node.open(ino)
        assert await node.read_all(fh, MIB) == DATA[:MIB]
        assert held.retired_bytes() == ARENA_BYTES
        assert not owner.drop_replicas.called
        await node.vfs.release(fh)

    run(node, test)


def test_a_read_evicts_uploaded_files_and_is_cached(node: FetchNode) -> None:
    async def test() -> None:
        ino = await node.remote("f", DATA[:MIB])
        old = await node.add_durable("old", DATA[: 2 * MIB])
        with node.index.transaction():
            node.index.db.execute("DELETE FROM changed")  # as after its upload
        fill(node)
        assert await node.read_all(await node.open(ino), MIB) == DATA[:MIB]
        assert node.attr(ino).cached
        assert not node.attr(old).cached

    run(node, test)


def test_a_file_is_cached_again_when_there_is_room(node: FetchNode) -> None:
    async def test() -> None:
        ino = await node.remote("f", DATA[:MIB])
        fill(node)
        fh = await node.open(ino)
        assert await node.read(fh, 0, 100) == DATA[:100]
        node.arena.remove(FILLER)
        await node.fetcher.ensure_cached(ino)
        assert node.backing(ino) == DATA[:MIB]
        assert not buffered_bytes()

    run(node, test)


def test_a_reader_leaves_an_arena_that_takes_its_blocks(node: FetchNode) -> None:
    async def test() -> None:
        ino = await node.remote("f", DATA)
        fh = await node.open(ino)
        for at in range(20 * MIB, 20 * MIB + 500, 100):
            assert await node.read(fh, at, 100) == DATA[at : at + 100]
            await node.idle()
            await node.cache.evictor.free(ARENA_BYTES)  # as for the forecast of a writer
        assert most_downloads_of_a_block(node) == 2
        await node.vfs.release(fh)

    run(node, test)


def test_a_file_is_read_while_its_download_waits_for_room(node: FetchNode) -> None:
    async def test() -> None:
        ino = await node.remote("f", DATA[:MIB])
        fill(node)
        fh = await node.open(ino)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.fetcher.ensure_cached, ino)
            while not node.cache.evictor.room_requests:  # noqa: ASYNC110
                await trio.sleep(0.01)
            assert await node.read_all(fh, MIB) == DATA[:MIB]
            nursery.cancel_scope.cancel()
        await node.vfs.release(fh)

    run(node, test)


def test_a_deleted_file_asks_for_no_room_in_a_full_arena(node: FetchNode) -> None:
    async def test() -> None:
        ino = await node.remote("f", DATA[:MIB])
        fill(node)
        fh = await node.open(ino)
        await node.vfs.unlink(ROOT_INO, b"f", OP)
        assert await node.read_all(fh, MIB) == DATA[:MIB]
        assert node.fetcher.holds("f") and not node.cache.evictor.room_requests
        await node.vfs.release(fh)

    run(node, test)
