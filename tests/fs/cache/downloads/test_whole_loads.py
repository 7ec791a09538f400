"""An open downloads a whole file if the allowance covers it, or for a program that has read similar files whole."""

import os
import threading

import pytest
import trio

from fs.cache.downloads import fetcher, readahead, whole_loads
from fs.cache.downloads.partial_file import AHEAD_BYTES, RANGE_BYTES
from fs.storage.base import StoreError
from fs.threads import for_each
from fs.types import FH_CACHED
from tests.support.nodes.fetch_node import FetchNode
from tests.support.waiting import DEADLINE_S

SIZE = 1000


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(whole_loads, "MIN_BYTES", 1)
    monkeypatch.setattr(fetcher, "LOAD_CHECK_S", DEADLINE_S)
    monkeypatch.setattr("mount.node.kernel.Kernel.has_passthrough", lambda kernel: True)
    monkeypatch.setattr("mount.node.cache.program_of", lambda pid: node.program)
    node = FetchNode(tmp_path)
    yield node
    node.close()


@pytest.fixture
def without_allowance(monkeypatch):
    monkeypatch.setattr(readahead.Readahead, "take_all", lambda *arguments: False)


def opens(node, *loads):
    """Runs loads of (name, share that is read, size, program). Returns whether each open has fetched its file."""

    async def load(name, share=1, size=SIZE, program="trainer"):
        node.program = program
        ino = await node.remote(name, data := os.urandom(size))
        fh = await node.open(ino)
        if count := int(share * size):
            assert await node.read(fh, 0, count) == data[:count]
            node.cache.loads.note_read(ino, count)
        await node.vfs.release(fh)
        return bool(fh & FH_CACHED)

    async def main():
        async with node.running():
            return [await load(*each) for each in loads]

    return trio.run(main)


@pytest.mark.parametrize(
    ("loads", "is_fetched"),
    [
        pytest.param([["model.pt"], ["optim.pt"]], True, id="similar"),
        pytest.param([["a.pt", 0.5], ["b.pt"]], False, id="slice"),
        pytest.param([["a.pt", 0.5], ["b.pt"], ["c.pt"]], False, id="slices and whole files"),
        pytest.param([["a.pt"], ["b.npy"]], False, id="other suffix"),
        pytest.param([["a1.pt"], ["a2.pt", 1, 9 * SIZE]], False, id="much larger"),
        pytest.param([["a1.pt"], ["a2.pt", 1, 2 * SIZE]], True, id="next shard"),
        pytest.param([["common.pt"], ["a2.pt", 1, 2 * SIZE]], False, id="other kind"),
        pytest.param([["a.pt"], ["b.pt", 1, SIZE, "head"]], False, id="other program"),
        pytest.param([["a.pt", 1, SIZE, None], ["b.pt", 1, SIZE, None]], False, id="unknown"),
    ],
)
@pytest.mark.usefixtures("without_allowance")
def test_an_open_fetches_only_after_whole_loads(node, loads, is_fetched):
    assert opens(node, *loads) == [False] * (len(loads) - 1) + [is_fetched]


def test_opens_fetch_files_until_the_allowance_is_spent(node, monkeypatch):
    monkeypatch.setattr(readahead, "REFILL_S", 1e9)
    monkeypatch.setattr(whole_loads, "ALLOWED_WAIT_S", DEADLINE_S)
    blocks = AHEAD_BYTES // RANGE_BYTES  # a small file counts as one
    looks = [(f"{number}.pt", 0) for number in range(blocks + 2)]
    assert opens(node, *looks) == [True] * blocks + [False] * 2


def test_all_readers_of_a_file_wait_for_one_download(node, monkeypatch):
    monkeypatch.setattr(whole_loads, "ALLOWED_WAIT_S", DEADLINE_S)
    node.program, handles = "trainer", []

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


@pytest.mark.usefixtures("without_allowance")
def test_a_program_that_turns_to_slices_is_noticed(node, monkeypatch):
    monkeypatch.setattr(whole_loads, "UNSEEN_PER_LOAD", 2)
    slices = [(f"{name}.pt", 0.1) for name in "bcde"]
    assert opens(node, ["a.pt"], *slices) == [False, True, True, False, False]


@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize("by_habit", [False, True])
def test_an_open_outlasts_a_failing_source(node, monkeypatch, request, is_silent, by_habit):
    if by_habit:
        request.getfixturevalue("without_allowance")
    ended = threading.Event()

    def fail(offset, size):
        ended.wait(DEADLINE_S * is_silent)
        raise StoreError("no answer")

    opens(node, ["a.pt"])
    node.store.before = fail
    monkeypatch.setattr(fetcher, "LOAD_CHECK_S", 0.2)
    monkeypatch.setattr(whole_loads, "ALLOWED_WAIT_S", 0.2)
    assert opens(node, ["b.pt", 0]) == [False]
    ended.set()
