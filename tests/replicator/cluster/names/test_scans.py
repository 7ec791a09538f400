"""The requests to etcd of scans over many checkpoints, and of the listings that a node keeps."""

import random
from unittest import mock

import pytest
import trio
import trio.testing

from fs.fuse.pending_calls import PendingCalls
from replicator.cluster.names.lookup import scans
from replicator.cluster.names.lookup.scans import is_in_call
from tests.support.nodes.etcd_model import EtcdModel
from tests.support.nodes.offline_nodes import OP, Node

MARKER = b"state.json"


class Run:
    """A directory with checkpoints that node a has saved, and that node b reads."""

    def __init__(self, a, b):
        self.a, self.b = a, b
        self.requests = b.line.txn = mock.AsyncMock(side_effect=b.line.txn)

    async def save(self, count):
        top = await self.a.vfs.mkdir((await self.a.find("")).ino, b"run", 0o755, OP)
        self.names = [f"run/{number}" for number in range(count)]
        for number, name in enumerate(self.names):
            await self.a.vfs.mkdir(top.ino, b"%d" % number, 0o755, OP)
            handle = await self.a.open_file(f"{name}/{MARKER.decode()}")
            await self.a.vfs.flush(handle)
            await self.a.vfs.release(handle)
        random.Random(0).shuffle(self.names)

    async def scan(self, pause_s=0.0):
        """Makes the calls of the kernel. Returns the number of requests."""
        await trio.sleep(2)
        self.requests.reset_mock()
        await self.b.catalog.open_directory((await self.b.find("run")).ino)
        for name in self.names:
            marker = await self.b.catalog.lookup((await self.b.find(name)).ino, MARKER)
            assert marker is not None
            await self.b.catalog.refresh(marker.ino)
            await trio.sleep(pause_s)
        return self.requests.call_count


@pytest.fixture
def play(tmp_path, monkeypatch):
    monkeypatch.setattr(PendingCalls, "pid_of", lambda calls, number: -1)
    monkeypatch.setattr(scans, "is_in_call", lambda pid, calls: True)

    async def main(count, story):
        model, nodes = EtcdModel(), []
        async with trio.open_nursery() as nursery:
            for name in "ab":
                nodes.append(node := Node(tmp_path / name, model, name, nodes, 0))
                await node.begin()
                await nursery.start(node.run)
            await (run := Run(*nodes)).save(count)
            await story(run)
            nursery.cancel_scope.cancel()
        for node in nodes:
            node.close()

    return lambda *args: trio.run(main, *args, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_scan_asks_once_for_ten_checkpoints_at_most(play):
    async def story(run):
        assert await run.scan() <= 20
        assert await run.scan(pause_s=0.005) <= 30  # longer than answers stay valid
        run.names.sort()
        assert await run.scan(pause_s=0.005) <= 30
        assert await run.scan(pause_s=0.05) <= 100

    play(300, story)


def test_lookups_that_are_no_stat_always_ask_etcd(play, monkeypatch):
    monkeypatch.setattr(scans, "is_in_call", is_in_call)  # /proc does not show this thread

    async def story(run):
        assert await run.scan() > 20

    play(20, story)


def test_a_slow_scan_stops_reading_ahead(play):
    async def story(run):
        reader = run.b.catalog.reader
        with mock.patch.object(reader, "read_in", side_effect=reader.read_in) as read_in:
            assert await run.scan(pause_s=2) > 20
        assert read_in.call_count == 1

    play(20, story)
