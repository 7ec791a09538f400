"""Blocks that are fetched on a guess, and those of another program's file that come from a node."""

import contextlib
import threading

import pytest
import trio
import trio.testing

from fs.cache.downloads.streamed_range import StreamedRange
from fs.cache.prefetch import BUCKET_BLOCK_S, FileRange, Prefetcher, RequestWindow, part_of
from fs.storage.checksums import MIN_BLOCK_BYTES, digest
from fs.threads import run_in_thread
from fs.types import FH_CACHED
from tests.fs.cache.downloads.test_fetcher import DATA, Finder, run
from tests.support.nodes.fetch_node import MIB, FetchNode
from tests.support.waiting import DEADLINE_S


def check(tmp_path, test, **options):
    with contextlib.closing(FetchNode(tmp_path, **options)) as node:
        run(node, test)


async def guess(node, ino, position=0, nodes=1):
    files = [FileRange("f", node.attr(ino), range(len(DATA)))]
    prefetcher = Prefetcher(node.vfs.catalog, node.open_files, node.cache, 0.05)
    return await prefetcher.fetch_guess(
        part_of(files, position, nodes), RequestWindow(8), trio.lowlevel.checkpoint
    )


@pytest.mark.parametrize("use", ["open", "prefetch"])
def test_parts_form_a_file_that_is_cached_at_its_use(tmp_path, use):
    async def test(node):
        ino = await node.remote("f", DATA)
        for position in range(5):
            assert await guess(node, ino, position, 5)
        assert not node.attr(ino).cached and len(node.store.reads) == 3
        if use == "open":
            assert await node.open(ino) & FH_CACHED
        else:
            await node.fetcher.ensure_cached(ino)
        assert node.attr(ino).cached and node.backing(ino) == DATA
        assert len(node.store.reads) == 3

    check(tmp_path, test)


def test_guess_evicts_nothing_and_is_dropped_first(tmp_path):
    async def test(node):
        ino, used = await node.remote("f", DATA), await node.add_durable("used", DATA[:MIB])
        assert not await guess(node, ino)
        assert await node.cache.evictor.free(MIB) == MIN_BLOCK_BYTES
        assert node.attr(used).cached and not node.arena.allocated_bytes(ino)

    check(tmp_path, test, size_bytes=32 * MIB)


@pytest.mark.parametrize("needed_by", [None, "program", "node"])
def test_cancelled_guess_ends_a_request_that_nobody_needs(tmp_path, needed_by):
    async def test(node):
        ino, asked, answer = await node.remote("f", DATA), trio.Event(), threading.Event()
        token = trio.lowlevel.current_trio_token()
        node.store.before = lambda *_: (token.run_sync_soon(asked.set), answer.wait(DEADLINE_S))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(guess, node, ino)
            await asked.wait()
            if needed_by == "program":
                await node.open(ino)
            elif needed_by == "node":
                nursery.start_soon(node.fetcher.await_block, ino, node.attr(ino).version, 0)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        await trio.testing.wait_all_tasks_blocked()
        assert node.fetcher.is_busy == bool(needed_by)
        answer.set()
        assert await guess(node, ino)
        assert await node.read_all(await node.open(ino), len(DATA)) == DATA
        assert len(node.store.reads) == (3 if needed_by else 4)

    check(tmp_path, test)


def test_late_answer_to_a_cancelled_guess_changes_nothing(tmp_path, monkeypatch):
    answer, has_ended, receive = threading.Event(), threading.Event(), StreamedRange.receive

    async def test(node):
        def receive_late(*arguments, **options):
            monkeypatch.undo()
            token.run_sync_soon(scope.cancel)
            answer.wait(DEADLINE_S)
            receive(*arguments, **options)
            has_ended.set()

        ino, token = await node.remote("f", DATA, digests=False), trio.lowlevel.current_trio_token()
        monkeypatch.setattr(StreamedRange, "receive", receive_late)
        with trio.CancelScope() as scope:
            await guess(node, ino)
        await node.idle()
        assert await guess(node, ino)
        node.store.spoil = lambda offset, view: view.__setitem__(0, view[0] ^ 1)
        answer.set()
        assert await run_in_thread(has_ended.wait, DEADLINE_S)
        assert node.backing(ino, 0, 16) == DATA[:16]

    check(tmp_path, test)


@pytest.mark.parametrize(("full_at", "sizes"), [(1, {1, 2}), (100, {16})])
def test_window_grows_only_while_the_link_has_room(full_at, sizes):
    window = RequestWindow(16)
    for _ in range(150):
        window.note_block(max(1, window.size / full_at))
    assert window.size in sizes


@pytest.mark.parametrize(("full_at", "sizes"), [(4, range(4, 11)), (1000, [128])])
def test_window_of_a_bucket_ignores_the_speed_of_nodes(full_at, sizes):
    window = RequestWindow(128, BUCKET_BLOCK_S)
    window.note_block(0.005)  # from another node
    for _ in range(127):  # seven round trips, if each block adds a request
        window.note_block(0.175 * max(1, window.size / full_at))
    assert window.size in sizes


@pytest.mark.parametrize(
    ("state", "sources"), [("intact", {"other"}), ("changed", {"other", "f"}), ("unknown", {"f"})]
)
def test_foreign_blocks_from_a_node_are_verified(tmp_path, state, sources):
    class Peer(Finder):
        async def checksum(self, ino, version, offset, node):
            return None if state == "unknown" else digest(DATA[offset : offset + MIN_BLOCK_BYTES])

    async def test(node):
        ino = await node.remote("f", DATA, digests=False)
        node.store.put("other", DATA if state == "intact" else bytes(len(DATA)), {})
        read = node.store.read_into
        node.store.read_into = lambda key, offset, buffer, etag: read(
            key, offset, buffer, etag or None
        )
        assert await node.read_all(await node.open(ino), len(DATA)) == DATA
        assert {key for key, *_ in node.store.reads} == sources
        passed_on = node.arena.sources.checksums_of(ino, node.attr(ino).version)
        assert passed_on[0] == digest(DATA[:MIN_BLOCK_BYTES])

    check(tmp_path, test, finder=Peer())
