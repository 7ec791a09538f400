"""A reader asks a second copy while the first is late, and keeps only the first answer."""

import random
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest import mock

import pytest
import trio

from fs.cache import hedged_request
from fs.cache.options import CacheOptions
from fs.cache.replica_reader import CopyRank
from fs.metadata.object_table import StoredObject
from fs.storage.base import StoreError
from tests.support.nodes import fetch_node
from tests.support.nodes.fetch_node import MIB, FetchNode, OddStore

DATA = random.Random(1).randbytes(33 * MIB)
SLOTS = 2


class TwoCopies(OddStore):
    """The copy "silent" answers only after `wake` is set, and is late once *late_after* calls wait for it."""

    def __init__(self, late_after: int) -> None:
        super().__init__()
        self.late_after = late_after
        self.wake = threading.Event()
        self.waiting: list[int] = []
        self.is_other_down = False

    def rank_of(self, found: StoredObject) -> CopyRank:
        if found.key != "silent":
            return CopyRank.STORE
        return CopyRank.LATE if len(self.waiting) >= self.late_after else CopyRank.REPLICA

    def read_into(self, key: str, offset: int, buffer: memoryview, etag: str | None) -> None:
        if key == "silent":
            self.waiting.append(offset)
            self.wake.wait()
        elif self.is_other_down:
            self.wake.set()
            raise StoreError("503 SlowDown")
        super().read_into(key, offset, buffer, etag)


def run(
    directory: Path,
    store: TwoCopies,
    silent_data: bytes,
    test: Callable[[FetchNode, int], Awaitable[None]],
) -> None:
    """Runs *test* with a file that has both copies."""

    def options(*args: object) -> CacheOptions:
        return CacheOptions(*args)._replace(rank_of=store.rank_of)

    async def main() -> None:
        async with node.running():
            ino = await node.remote("other", DATA)
            (other,) = node.objects.of(ino)
            silent = other._replace(key="silent", etag=store.put("silent", silent_data, {}))
            node.objects.of = lambda ino: sorted([silent, other], key=store.rank_of)
            await test(node, ino)

    with mock.patch.object(fetch_node, "CacheOptions", options):
        node = FetchNode(directory, store=store, transfers=SLOTS)
    try:
        trio.run(main)
    finally:
        store.wake.set()
        node.close()


def test_only_the_first_blocks_wait_for_a_silent_copy(tmp_path: Path) -> None:
    """The calls to the silent copy take all slots, and never end."""
    store = TwoCopies(late_after=SLOTS)

    async def test(node: FetchNode, ino: int) -> None:
        await node.fetcher.ensure_cached(ino)
        assert node.backing(ino) == DATA
        assert len(store.waiting) == SLOTS
        assert sorted(offset for _, offset, _ in store.reads) == [*range(0, len(DATA), 8 * MIB)]

    run(tmp_path, store, DATA, test)


def test_a_late_answer_does_not_change_a_verified_block(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = TwoCopies(late_after=1)
    ended, call = threading.Event(), hedged_request.HedgedRequest._call

    def call_and_report(request: hedged_request.HedgedRequest, found: StoredObject) -> object:
        answer = call(request, found)
        if found.key == "silent":
            ended.set()
        return answer

    monkeypatch.setattr(hedged_request.HedgedRequest, "_call", call_and_report)

    async def test(node: FetchNode, ino: int) -> None:
        fh = await node.open(ino)
        assert await node.read(fh, 9 * MIB, 100) == DATA[9 * MIB :][:100]
        store.wake.set()
        assert await trio.to_thread.run_sync(ended.wait, 10)
        assert await node.read(fh, 8 * MIB, MIB) == DATA[8 * MIB : 9 * MIB]

    run(tmp_path, store, bytes(len(DATA)), test)


def test_a_late_copy_is_used_if_the_second_one_fails(tmp_path: Path) -> None:
    store = TwoCopies(late_after=1)
    store.is_other_down = True

    async def test(node: FetchNode, ino: int) -> None:
        assert await node.read(await node.open(ino), 9 * MIB, 100) == DATA[9 * MIB :][:100]
        assert store.reads == [("silent", 8 * MIB, 8 * MIB)]

    run(tmp_path, store, DATA, test)
