"""Downloads from the object store return the right bytes or an error, in limited time, and fetch little else."""

import contextlib
import errno
import itertools
import logging
import os
import random
import stat
import threading
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from fs.cache.replica_reader import BAD_ATTEMPTS, FoundBlock
from fs.errors import FsError
from fs.metadata.object_table import StoredObject
from fs.storage.base import ObjectMissing, StoreError
from fs.storage.checksums import Digests, digest
from fs.types import FH_CACHED, FH_WRITABLE, ROOT_INO, Change
from tests.support.nodes.fetch_node import MIB, OP, FetchNode, OddStore
from tests.support.waiting import DEADLINE_S

Make = Callable[..., FetchNode]


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Make]:
    nodes: list[FetchNode] = []

    def one(**options: Any) -> FetchNode:
        nodes.append(FetchNode(tmp_path, **options))
        return nodes[-1]

    yield one
    for node in nodes:
        node.close()


def run(node: FetchNode, test: Callable[[FetchNode], Awaitable[None]]) -> None:
    async def main() -> None:
        async with node.running():
            await test(node)

    trio.run(main)


DATA = random.Random(1).randbytes(20 * MIB + 12345)


async def read_one_block(node: FetchNode, fh: int) -> None:
    """Leaves a file partly cached. A read of its start would fetch all of it."""
    assert await node.read(fh, 2 * MIB, 10) == DATA[2 * MIB :][:10]


def test_a_file_read_to_the_end_is_cached(make: Make) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)
        before = node.attr(ino)
        assert (before.cached, before.blocks) == (0, 0)
        fh = await node.open(ino)
        assert not fh & FH_CACHED
        assert await node.read_all(fh, len(DATA)) == DATA
        after = node.attr(ino)
        assert after.cached and after.blocks * 512 >= len(DATA)
        assert after._replace(cached=0, blocks=0) == before, "other attributes have changed"
        status = node.arena.stat(ino)
        assert (status.st_mtime_ns, status.st_size) == (before.mtime_ns, len(DATA))
        # the old handle and a new one can both read
        assert await node.read(fh, 5, 10) == DATA[5:15]
        again = await node.open(ino)
        assert again & FH_CACHED
        for each in (fh, again):
            await node.vfs.release(each)
        assert node.attr(ino).version == before.version
        # opening for writing and closing without a write starts no new version
        writer = await node.open(ino, os.O_WRONLY)
        await node.vfs.flush(writer)
        await node.vfs.release(writer)
        assert node.attr(ino).version == before.version

    run(make(), test)


@pytest.mark.parametrize("digests", [True, False])
def test_random_reads_download_few_blocks(make: Make, digests: bool) -> None:
    rng = random.Random(7)
    data = rng.randbytes(100 * MIB)

    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", data, digests=digests)
        fh = await node.open(ino)
        for offset in (50 * MIB, 7 * MIB, 80 * MIB - 5, 99 * MIB):
            assert await node.read(fh, offset, 4096) == data[offset : offset + 4096]
        assert sum(size for _, _, size in node.store.reads) <= 6 * 8 * MIB
        assert not node.attr(ino).cached
        assert await node.read(fh, len(data) - 10, 100) == data[-10:]
        assert await node.read(fh, len(data) + 5, 100) == b""

    run(make(), test)


def test_sequential_reads_download_ahead_in_parallel(make: Make) -> None:
    data = random.Random(3).randbytes(136 * MIB)

    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", data)
        four_at_once = threading.Event()

        def before(offset: int, size: int) -> None:
            if node.store.at_once >= 4:
                four_at_once.set()
            if offset >= 64 * MIB:  # readahead has grown, and four runs of two blocks are left
                four_at_once.wait(DEADLINE_S)

        node.store.before = before
        fh = await node.open(ino)
        assert await node.read_all(fh, len(data)) == data
        assert 4 <= node.store.most_at_once <= 8
        assert sum(size for _, _, size in node.store.reads) == len(data), "each byte once"

    run(make(), test)


def test_direct_readers_get_only_verified_blocks(make: Make) -> None:
    data = 3 * DATA

    async def test(node: FetchNode) -> None:
        def spoil(offset: int, view: memoryview) -> None:
            view[0] ^= offset == 40 * MIB

        async def ask(offset: int) -> int:
            fd, offsets = await node.fetcher.fetch_for_direct(ino, offset, 64 << 10)
            assert os.pread(fd, len(offsets), offsets.start) == data[offset : offsets.stop]
            await node.idle()
            return offsets.stop

        ino = await node.remote("f", data)
        await node.open(ino)
        node.store.spoil = spoil
        assert await ask(await ask(0)) <= 40 * MIB
        assert {read[1] for read in node.store.reads} == {*range(0, len(data), 8 * MIB)}
        assert await ask(24 * MIB) == 40 * MIB
        with pytest.raises(FsError):
            await ask(40 * MIB)

    run(make(), test)


def test_transfers_sets_the_number_of_downloads(make: Make) -> None:
    count = 12

    async def test(node: FetchNode) -> None:
        inos = [await node.remote(f"f{number}", b"data") for number in range(2 * count)]
        together = threading.Barrier(count, timeout=DEADLINE_S)
        node.store.before = lambda offset, size: together.wait()
        async with trio.open_nursery() as nursery:
            for ino in inos:
                nursery.start_soon(node.fetcher.ensure_cached, ino)
        assert node.store.most_at_once == count

    run(make(transfers=count), test)


def test_a_block_is_downloaded_once_for_all_readers(make: Make) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)
        node.store.before = lambda offset, size: threading.Event().wait(0.1)
        fh = await node.open(ino)
        got: list[bytes] = []

        async def one(offset: int) -> None:
            got.append(await node.read(fh, offset, 1000))

        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(one, number * 1000)
        assert sorted(got) == sorted(DATA[n * 1000 : n * 1000 + 1000] for n in range(20))
        assert [read for read in node.store.reads if read[1] == 0] == [("f", 0, 8 * MIB)]

    run(make(), test)


def test_a_cancelled_read_does_not_stop_the_download(make: Make) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)
        go = threading.Event()
        node.store.before = lambda offset, size: go.wait(DEADLINE_S) and None
        fh = await node.open(ino)
        with trio.move_on_after(0.1):
            await node.read(fh, 0, 10)
            raise AssertionError("the download should still be blocked")
        go.set()
        assert await node.read(fh, 0, 10) == DATA[:10]
        assert [read[1] for read in node.store.reads].count(0) == 1

    run(make(), test)


def test_corrupt_blocks_are_downloaded_again(make: Make) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)
        spoilt = iter([True, True])

        def spoil(offset: int, view: memoryview) -> None:
            if offset == 8 * MIB and next(spoilt, False):
                view[77] ^= 1

        node.store.spoil = spoil
        fh = await node.open(ino)
        assert await node.read_all(fh, len(DATA)) == DATA
        assert [read[1] for read in node.store.reads].count(8 * MIB) == 3

    run(make(), test)


@pytest.mark.parametrize(
    "size",
    [
        pytest.param(20 * MIB, id="one-range"),
        pytest.param(520 * MIB, id="many-ranges", marks=pytest.mark.slow),
    ],
)
def test_permanently_corrupt_blocks_are_eio(
    make: Make, caplog: pytest.LogCaptureFixture, size: int
) -> None:
    data = bytes(size)  # zeros, to see that the fetcher does not return zeros in place of data

    async def test(node: FetchNode) -> None:
        ino = await node.remote("dir-less", data)

        def spoil(offset: int, view: memoryview) -> None:
            if offset == 0:
                view[5] = 1

        node.store.spoil = spoil
        fh = await node.open(ino)
        with pytest.raises(FsError) as error:
            await node.read(fh, 0, 10)
        assert error.value.errno == errno.EIO
        tries = [read[1] for read in node.store.reads].count(0)
        assert tries == BAD_ATTEMPTS
        with pytest.raises(FsError):
            await node.read(fh, 100, 10)
        assert [read[1] for read in node.store.reads].count(0) == tries, (
            "a later request downloaded it again"
        )
        assert await node.read(fh, len(data) - 10, 10) == bytes(10), "an intact block is damaged"
        assert not node.attr(ino).cached

    with caplog.at_level(logging.ERROR):
        run(make(), test)
    assert "dir-less" in caplog.text


def test_reads_retry_while_the_store_is_unavailable(make: Make) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)
        left = iter(range(4))

        def before(offset: int, size: int) -> None:
            if next(left, None) is not None:
                raise StoreError("503 SlowDown")

        node.store.before = before
        fh = await node.open(ino)
        assert await node.read_all(fh, len(DATA)) == DATA

    run(make(), test)


def test_reads_fail_with_eio_after_the_timeout(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)

        def before(offset: int, size: int) -> None:
            raise StoreError("503 SlowDown")

        node.store.before = before
        fh = await node.open(ino)
        began = trio.current_time()
        for call in (partial(node.read, fh, 0, 10), partial(node.open, ino, os.O_RDWR)):
            with pytest.raises(FsError) as error:
                await call()
            assert error.value.errno == errno.EIO
        assert trio.current_time() - began < 6
        node.store.before = lambda offset, size: None
        with trio.fail_after(DEADLINE_S):
            while True:
                with contextlib.suppress(FsError):
                    assert await node.read(fh, 0, 10) == DATA[:10]
                    return
                await trio.sleep(0.05)

    with caplog.at_level(logging.ERROR):
        run(make(read_timeout_s=1.0), test)
    assert "503 SlowDown" in caplog.text


def test_a_missing_object_is_eio_not_enoent(make: Make) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)
        node.store.delete("f")
        fh = await node.open(ino)
        with pytest.raises(FsError) as error:
            await node.read(fh, 0, 10)
        assert error.value.errno == errno.EIO

    run(make(), test)


def test_a_read_continues_after_a_rename(make: Make) -> None:
    """A rename copies the object to the new key, then deletes the old one."""

    async def test(node: FetchNode) -> None:
        ino = await node.remote("old", DATA)
        fh = await node.open(ino)
        await read_one_block(node, fh)
        node.dirty.add(ino)
        etag = node.store.copy("old", "new", {}, None)
        node.store.delete("old")
        with node.index.transaction():
            version = node.attr(ino).version
            node.objects.put(StoredObject("new", ino, version, len(DATA), etag, 0))
            node.objects.drop("old")
        assert await node.read_all(fh, len(DATA)) == DATA

    run(make(), test)


@pytest.mark.parametrize("flags", [os.O_WRONLY, os.O_RDWR, os.O_RDWR | os.O_APPEND])
def test_open_for_writing_downloads_the_whole_file(make: Make, flags: int) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)
        fh = await node.open(ino, flags)
        assert fh & FH_CACHED and fh & FH_WRITABLE
        assert node.backing(ino) == DATA

    run(make(), test)


def test_truncating_to_zero_downloads_nothing(make: Make) -> None:
    async def test(node: FetchNode) -> None:
        for name, how in (("a", "open"), ("b", "truncate")):
            ino = await node.remote(name, DATA)
            before = node.attr(ino)
            reader = await node.open(ino)
            await read_one_block(node, reader)
            node.store.reads.clear()
            if how == "open":
                fh = await node.open(ino, os.O_WRONLY | os.O_TRUNC)
                assert fh & FH_CACHED
            else:
                await node.vfs.setattr(ino, Change(size=0), OP)
            after = node.vfs.getattr(ino)
            assert (after.cached, after.size) == (1, 0)
            assert after.version > before.version
            assert node.store.reads == []
            assert await node.read(reader, 0, 10) == b"", "the reader sees old contents"

    run(make(), test)


def test_a_late_download_does_not_overwrite_new_data(make: Make) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)
        go, began = threading.Event(), threading.Event()

        def before(offset: int, size: int) -> None:
            began.set()
            go.wait(DEADLINE_S)

        node.store.before = before
        reader = await node.open(ino)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.read, reader, 0, 10)
            await trio.to_thread.run_sync(began.wait)
            fh = await node.open(ino, os.O_WRONLY | os.O_TRUNC)
            fd = node.arena.open(ino)
            os.pwrite(fd, b"new", 0)
            os.close(fd)
            go.set()
        await node.vfs.flush(fh)
        await trio.sleep(0.1)
        assert node.backing(ino) == b"new"

    run(make(), test)


@pytest.mark.parametrize("size", [5, len(DATA) - 1, len(DATA) + MIB])
def test_truncation_keeps_the_remaining_bytes(make: Make, size: int) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)
        attr = await node.vfs.setattr(ino, Change(size=size), OP)
        assert (attr.size, attr.cached) == (size, 1)
        assert node.backing(ino) == DATA[:size] + bytes(max(0, size - len(DATA)))

    run(make(), test)


def test_attributes_change_without_a_download(make: Make) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)
        await node.vfs.setattr(ino, Change(mode=0o600, mtime_ns=123_456_789), OP)
        await node.vfs.link(ino, ROOT_INO, b"second", OP)
        await node.vfs.rename((ROOT_INO, b"f"), (ROOT_INO, b"g"), 0, OP)
        attr = node.vfs.getattr(ino)
        assert stat.S_IMODE(attr.mode) == 0o600
        assert (attr.mtime_ns, attr.nlink, attr.size) == (123_456_789, 2, len(DATA))
        assert node.store.reads == []
        await node.fetcher.ensure_cached(ino)
        assert node.arena.stat(ino).st_mtime_ns == 123_456_789

    run(make(), test)


def test_empty_files_need_no_object(make: Make) -> None:
    async def test(node: FetchNode) -> None:
        for flags in (os.O_RDONLY, os.O_RDWR):
            ino = await node.remote(f"f{flags}", b"")
            node.store.delete(f"f{flags}")
            assert await node.open(ino, flags) & FH_CACHED

    run(make(), test)


def test_prefetch_reports_progress(make: Make) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)
        reported: list[tuple[int, int]] = []
        await node.fetcher.ensure_cached(ino, lambda *at: reported.append(at))
        assert node.attr(ino).cached
        assert node.backing(ino) == DATA
        assert reported == sorted(reported)
        assert reported[-1] == (len(DATA), len(DATA))

    run(make(), test)


def test_a_file_larger_than_the_arena_can_be_read(make: Make) -> None:
    data = random.Random(5).randbytes(80 * MIB)

    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", data)
        fh = await node.open(ino)
        for at in range(0, len(data), 256 << 10):
            assert await node.read(fh, at, 256 << 10) == data[at : at + (256 << 10)]
            if at % (8 * MIB) == 0:
                assert node.arena.space().used_bytes <= 48 * MIB
        assert not node.attr(ino).cached
        with pytest.raises(FsError) as error:
            await node.open(ino, os.O_RDWR)
        assert error.value.errno == errno.ENOSPC

    run(make(size_bytes=48 * MIB), test)


def test_a_deleted_open_file_can_be_read_to_the_end(make: Make) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)
        fh = await node.open(ino)
        await read_one_block(node, fh)
        node.store.before = lambda offset, size: threading.Event().wait(0.1)
        await node.vfs.unlink(ROOT_INO, b"f", OP)
        assert node.fetcher.holds("f"), "the object must not be deleted yet"
        while node.fetcher.holds("f"):  # noqa: ASYNC110 (no event to wait for)
            await trio.sleep(0.01)
        node.store.delete("f")
        assert await node.read_all(fh, len(DATA)) == DATA
        await node.vfs.release(fh)
        assert ino not in node.arena.inodes()

    run(make(), test)


def test_a_new_worker_discards_partial_files(make: Make, tmp_path: Path) -> None:
    """The list of cached blocks is lost with the worker, so a new worker does not trust partial files."""
    store = OddStore()
    first = make(store=store)

    async def begin(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)
        fh = await node.open(ino)
        await read_one_block(node, fh)
        fd = node.arena.open(ino)
        os.pwrite(fd, b"damage", 0)
        os.close(fd)

    run(first, begin)
    ino = first.arena.inodes()[0]
    first.index.close()
    second = make(store=store)

    async def go_on(node: FetchNode) -> None:
        node.vfs.recover([(ino, 1)], fresh_mount=False)
        assert await node.read_all(ino, len(DATA)) == DATA

    run(second, go_on)
    second.index.close()
    third = make(store=store)
    third.evict(ino)
    third.arena.create(ino)
    third.vfs.recover([], fresh_mount=True)
    assert third.arena.inodes() == []


def test_unknown_checksums_come_from_object_metadata(make: Make) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)
        node.index.db.execute("DELETE FROM digest")
        spoilt = iter([True])

        def spoil(offset: int, view: memoryview) -> None:
            if next(spoilt, False):
                view[0] ^= 1

        node.store.spoil = spoil
        fh = await node.open(ino)
        assert await node.read_all(fh, len(DATA)) == DATA
        assert node.objects.digests(ino, node.attr(ino).version) is not None

    run(make(), test)


def test_a_read_waits_for_an_object_during_a_rename(make: Make) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)

        def before(offset: int, size: int) -> None:
            raise ObjectMissing("not now")

        node.store.before = before
        node.dirty.add(ino)  # a rename is pending: the object will appear under its new key
        fh = await node.open(ino)
        with trio.move_on_after(0.5) as scope:
            await node.read(fh, 0, 1)
        assert scope.cancelled_caught
        node.dirty.clear()
        with pytest.raises(FsError):
            await node.read(fh, 0, 1)

    run(make(), test)


def test_a_missing_copy_does_not_end_retries_of_another(make: Make) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)
        version = node.attr(ino).version
        with node.index.transaction():
            node.objects.put(StoredObject("missing copy", ino, version, len(DATA), "", 0))
        failures = iter(range(4))

        def before(offset: int, size: int) -> None:
            if node.store.reads[-1][0] == "f" and next(failures, None) is not None:
                raise StoreError("too slow")

        node.store.before = before
        assert await node.read_all(await node.open(ino), len(DATA)) == DATA

    run(make(), test)


@pytest.mark.parametrize(
    "bad", [None, b"short", bytes(len(DATA))], ids=["missing", "short", "corrupt"]
)
def test_one_good_object_of_a_file_with_links_is_enough(make: Make, bad: bytes | None) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("the last", DATA)
        version = node.attr(ino).version
        for key in ("1", "2", "3", "4"):
            etag = "" if bad is None else node.store.put(key, bad, {})
            with node.index.transaction():
                node.objects.put(StoredObject(key, ino, version, len(DATA), etag, 0))
        assert await node.read_all(await node.open(ino), len(DATA)) == DATA

    run(make(), test)


class Finder:
    """Names the object "other" for every block."""

    async def name_nodes(self, *blocks: int) -> list[str]:
        return ["other"]

    async def find(self, ino: int, version: int, size: int, offset: int, node: str) -> FoundBlock:
        return FoundBlock(StoredObject("other", ino, version, size, "", 0), is_downloading=True)


@pytest.mark.parametrize("other", [None, bytes(len(DATA))], ids=["missing", "corrupt"])
def test_reads_fall_back_from_a_bad_copy_of_the_finder(make: Make, other: bytes | None) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", DATA)
        if other is not None:
            node.store.put("other", other, {})
        fh = await node.open(ino)
        assert await node.read_all(fh, len(DATA)) == DATA
        assert {read[0] for read in node.store.reads} == {"f", "other"}

    run(make(finder=Finder()), test)


def test_the_corrupt_copy_is_reported(make: Make) -> None:
    """Blocks are downloaded at the same time from two copies, one of which is corrupt."""
    data = random.Random(9).randbytes(96 * MIB)

    async def test(node: FetchNode) -> None:
        ino = await node.remote("good", data)
        etag = node.store.put("corrupt", bytes(len(data)), {})
        with node.index.transaction():
            version = node.attr(ino).version
            node.objects.put(StoredObject("corrupt", ino, version, len(data), etag, 0))
        copies, reported, rng = node.objects.of(ino), [], random.Random(1)
        node.objects.of = lambda _: copies[:1] if reported else rng.sample(copies, 2)
        node.objects.failed = lambda found, error: reported.append(found.key)
        copies.sort(key=lambda copy: copy.key == "corrupt")
        await node.fetcher.ensure_cached(ino)
        assert node.backing(ino) == data
        assert set(reported) == {"corrupt"}

    run(make(), test)


def test_good_copy_is_not_blamed_for_a_mixed_block(make: Make) -> None:
    """The two ranges of one block come from two copies, one of which is corrupt."""
    data = DATA[: 9 * MIB]

    async def test(node: FetchNode) -> None:
        ino = await node.remote("good", data)
        (good,) = node.objects.of(ino)
        corrupt = good._replace(key="corrupt", etag=node.store.put("corrupt", bytes(len(data)), {}))
        with node.index.transaction():
            node.objects.set_digests(ino, good.version, Digests(len(data), 16 * MIB, digest(data)))
        orders, reported = itertools.cycle([[corrupt, good], [good, corrupt]]), []
        node.objects.of = lambda _: [*next(orders)]
        node.objects.failed = lambda found, error: reported.append(found.key)
        await node.fetcher.ensure_cached(ino)
        assert node.backing(ino) == data
        assert reported == ["corrupt"]

    run(make(), test)


def test_complete_copy_of_the_finder_is_read_in_parallel(make: Make) -> None:
    class CompleteFinder(Finder):
        async def find(
            self, ino: int, version: int, size: int, offset: int, node: str
        ) -> FoundBlock:
            return FoundBlock(other, is_downloading=False)

    async def test(node: FetchNode) -> None:
        nonlocal other
        ino = await node.remote("f", DATA)
        other = node.objects.of(ino)[0]._replace(
            key="other", etag=node.store.put("other", DATA, {})
        )
        together = threading.Barrier(3, timeout=DEADLINE_S)
        node.store.before = lambda offset, size: together.wait()
        await node.fetcher.ensure_cached(ino)
        assert [read[0] for read in node.store.reads] == ["other"] * 3

    other = None
    run(make(finder=CompleteFinder()), test)


def test_blocks_lent_to_other_nodes_stay_cached(make: Make) -> None:
    async def test(node: FetchNode) -> None:
        ino = await node.remote("f", random.Random(3).randbytes(20 * MIB))
        version = node.attr(ino).version
        fh = await node.open(ino)
        await node.read(fh, 17 * MIB, 10)
        await node.idle()
        fetcher = node.fetcher
        assert await fetcher.await_block(ino, version, 16 * MIB)
        assert not await fetcher.await_block(ino, version, 0)
        assert not await fetcher.await_block(ino, version, 20 * MIB), "the file is incomplete"
        assert not await fetcher.await_block(ino, version + 1, 16 * MIB)
        with fetcher.lend(ino, version, 0, MIB) as fd:
            assert fd is None
        with fetcher.lend(ino, version, 17 * MIB, MIB) as fd:
            assert fd is not None
            assert fetcher.drop_blocks(1, opened=True) == 0
        assert fetcher.drop_blocks(1, opened=True) == 4 * MIB

    run(make(), test)
