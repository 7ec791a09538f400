"""The bytes and fsyncs that a directory store gets for renames, links and logs."""

import os
import threading
from collections import Counter

import pytest
import trio

from fs.storage.directory.store import DirectoryStore
from replicator.writeback import publisher
from tests.support.nodes.durable_node import MIB, DurableNode, run

LARGE = os.urandom(9 * MIB)


@pytest.fixture
def root(tmp_path):
    (tmp_path / "store").mkdir()
    return tmp_path / "store"


@pytest.fixture
def node(tmp_path, root):
    node = DurableNode(tmp_path / "node", DirectoryStore(str(root), use_xattrs=False))
    yield node
    node.close()


@pytest.fixture
def cost(root, monkeypatch):
    """Counts the bytes and the syncs in the store."""
    counts, lock = Counter(), threading.Lock()

    def count(name):
        call = getattr(os, name)

        def counted(fd, *args):
            if os.readlink(f"/proc/self/fd/{fd}").startswith(str(root)):
                with lock:
                    counts.update({"bytes": len(args[0])} if args else ["syncs"])
            return call(fd, *args)

        monkeypatch.setattr(os, name, counted)

    for name in ("pwrite", "fsync", "fdatasync"):
        count(name)
    return counts


def test_links_and_renames_write_no_byte_again(node, root, cost):
    async def story():
        for name in "ab":
            await node.mkdir(name)
        await node.write("a/w", LARGE)
        for name in ("a/x", "b/y", "z"):
            await node.link("a/w", name)
        async with node.running():
            await node.drained()
            await node.rename("a", "c")
            await node.chmod("z", 0o600)
            await node.drained()

    run(story)
    assert all((root / name).samefile(root / "z") for name in ("c/w", "c/x", "b/y"))
    assert ((root / "z").stat().st_nlink, (root / "z").stat().st_mode & 0o777) == (4, 0o600)
    assert cost["bytes"] // MIB == 9


@pytest.mark.parametrize("size_mib", [17, pytest.param(128, marks=pytest.mark.long)])
def test_eight_files_cost_at_most_30_fsyncs(node, root, cost, size_mib):
    async def story():
        await node.mkdir("step_1")
        for rank in range(8):
            await node.write(f"step_1/rank_{rank}.bin", bytes(size_mib * MIB + rank))
        async with node.running():
            await node.drained()

    run(story)
    assert len(os.listdir(root / "step_1")) == 8
    assert 8 < cost["syncs"] <= 30


@pytest.mark.parametrize("size", [100, len(LARGE)])
def test_log_grows_in_place_unless_it_is_rewritten(node, root, cost, size):
    async def save(data):
        await node.write("train.log", data, truncate=False)
        await node.drained()
        assert (root / "train.log").read_bytes() == data

    async def story():
        node.schedule.draining = True
        async with node.running():
            for data in (LARGE[:size], b"header" + LARGE[:size]):
                await save(data)
                cost.clear()
                await save(data + b"line\n")
                assert cost["bytes"] == 5

    run(story)


@pytest.mark.long
def test_log_does_not_wait_for_a_slow_checkpoint(node, root, cost, monkeypatch):
    monkeypatch.setattr(publisher, "LOG_PATIENCE_S", 0)
    may_send, put_part = threading.Event(), node.store.put_part
    node.store.put_part = lambda *args: may_send.wait() and put_part(*args)
    log = root / "train.log"

    async def story():
        await node.write("step_1.bin", LARGE)
        await node.write("train.log", b"1")
        async with node.running():
            try:
                for text in (b"12", b"123"):
                    await node.settled(is_blocked=True)
                    await node.write("train.log", text, truncate=False)
                    while not log.exists() or log.read_bytes() != text:  # noqa: ASYNC110
                        await trio.sleep(0.01)
            finally:
                may_send.set()
            await node.drained()

    run(story)
    assert (log.read_bytes(), cost["bytes"] // MIB) == (b"123", 9)
