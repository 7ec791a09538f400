"""An open downloads a whole file if the allowance covers it."""

import os
import threading

import pytest
import trio

from fs.cache.downloads import fetcher, readahead
from fs.cache.downloads.partial_file import AHEAD_BYTES, RANGE_BYTES
from fs.storage.base import StoreError
from fs.threads import for_each
from fs.types import FH_CACHED
from tests.support.nodes.fetch_node import FetchNode
from tests.support.waiting import DEADLINE_S

SIZE = 1000


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(fetcher, "MIN_LOAD_BYTES", 1)
    monkeypatch.setattr(fetcher, "LOAD_CHECK_S", DEADLINE_S)
    monkeypatch.setattr("mount.node.kernel.Kernel.has_passthrough", lambda kernel: True)
    node = FetchNode(tmp_path)
    yield node
    node.close()


def opens(node, *names):
    """Opens and closes files. Returns whether each open has fetched its file."""

    async def load(name):
        fh = await node.open(await node.remote(name, os.urandom(SIZE)))
        await node.vfs.release(fh)
        return bool(fh & FH_CACHED)

    async def main():
        async with node.running():
            return [await load(name) for name in names]

    return trio.run(main)


def test_opens_fetch_files_until_the_allowance_is_spent(node, monkeypatch):
    monkeypatch.setattr(readahead, "REFILL_S", 1e9)
    monkeypatch.setattr(fetcher, "LOAD_WAIT_S", DEADLINE_S)
    blocks = AHEAD_BYTES // RANGE_BYTES  # a small file counts as one
    looks = [f"{number}.pt" for number in range(blocks + 2)]
    assert opens(node, *looks) == [True] * blocks + [False] * 2


def test_all_readers_of_a_file_wait_for_one_download(node, monkeypatch):
    monkeypatch.setattr(fetcher, "LOAD_WAIT_S", DEADLINE_S)
    handles = []

    async def open_file(ino):
        handles.append(await node.open(ino))

    async def main():
        async with node.running():
            ino = await node.remote("a.pt", os.urandom(SIZE))
            node.fetcher._downloads.allowance_at_start().left_bytes = RANGE_BYTES
            await for_each([ino] * 4, open_file, 4)

    trio.run(main)
    assert all(fh & FH_CACHED for fh in handles)
    assert len(node.store.reads) == 1


@pytest.mark.parametrize("is_silent", [False, True])
def test_an_open_outlasts_a_failing_source(node, monkeypatch, is_silent):
    ended = threading.Event()

    def fail(offset, size):
        ended.wait(DEADLINE_S * is_silent)
        raise StoreError("no answer")

    node.store.before = fail
    monkeypatch.setattr(fetcher, "LOAD_CHECK_S", 0.2)
    monkeypatch.setattr(fetcher, "LOAD_WAIT_S", 0.2)
    assert opens(node, "b.pt") == [False]
    ended.set()
