"""A block from another node is written while it arrives. Late, broken and wrong answers leave nothing behind."""

import contextlib
import errno
import random
import threading
from unittest import mock

import pytest
import trio

from fs.cache.downloads import streamed_range
from fs.cache.downloads.streamed_range import StreamedRange
from fs.cache.options import CacheOptions
from fs.cache.replica_reader import CopyRank
from fs.storage.base import StoreError
from fs.storage.checksums import Digests, digest
from fs.storage.piece_tables import REPLICA_PREFIX
from replicator.cluster.transport.peer_client import PeerKey
from tests.replicator.cluster.transport.test_peers import FILE_VERSION, INO, Holder
from tests.support.nodes import fetch_node
from tests.support.nodes.fetch_node import MIB, FetchNode, OddStore
from tests.support.virtual.network import pour
from tests.support.waiting import DEADLINE_S

DATA = random.Random(1).randbytes(10 * MIB)
BLOCK = DATA[8 * MIB :]
WRONG = b"?" * len(BLOCK)


class WithReplica(OddStore):
    """Has an object, and a replica whose answers `send(store, sink)` gives."""

    def __init__(self, send):
        super().__init__()
        self.send, self.rank = send, CopyRank.REPLICA
        self.is_read, self.has_sent = threading.Event(), threading.Event()

    def rank_of(self, found):
        return self.rank if found.key == REPLICA_PREFIX else CopyRank.STORE

    def stream(self, key, offset, sink, etag):
        try:
            self.send(self, sink)
        finally:
            self.has_sent.set()


def intact(store, sink):
    pour(BLOCK, sink)


def repeated(store, sink):
    pour(WRONG[:MIB], sink)
    pour(BLOCK, sink)


def wrong(store, sink):
    pour(WRONG, sink)


def broken(store, sink):
    pour(WRONG[:MIB], sink)
    store.rank = CopyRank.LATE
    raise StoreError("connection closed by peer")


def late(store, sink):
    pour(WRONG[:MIB], sink)
    store.rank = CopyRank.LATE
    store.is_read.wait(DEADLINE_S)
    pour(WRONG, sink)


@pytest.mark.parametrize("send", [intact, repeated, wrong, broken, late])
def test_only_the_verified_answer_stays_in_the_file(tmp_path, send):
    store = WithReplica(send)

    async def main():
        async with node.running():
            ino = await node.remote("object", DATA)
            fh = await node.open(ino)
            await node.fetcher._file(ino)  # gets the checksums from the object
            (stored,) = node.objects.of(ino)
            copies = [stored._replace(key=REPLICA_PREFIX), stored]
            node.objects.of = lambda ino: sorted(copies, key=store.rank_of)
            assert await node.read(fh, 8 * MIB, 100) == BLOCK[:100]
            store.is_read.set()
            assert await trio.to_thread.run_sync(store.has_sent.wait, DEADLINE_S)
            assert node.backing(ino)[8 * MIB :] == BLOCK
            assert bool(store.reads) == (send not in (intact, repeated))

    def options(*args):
        return CacheOptions(*args)._replace(rank_of=store.rank_of)

    with mock.patch.object(fetch_node, "CacheOptions", options):
        node = FetchNode(tmp_path, store=store)
    try:
        trio.run(main)
    finally:
        store.is_read.set()
        node.close()


class Rivals:
    """Copies that lie, break off and start again. Between two windows, another one is asked or the range is cut."""

    def __init__(self, rng):
        self.rng, self.data, self.calls_left = rng, rng.randbytes(rng.randrange(9, 50)), 8
        self.file, self.end = bytearray(len(self.data)), len(self.data)
        checksums = b"".join(digest(self.data[at : at + 8]) for at in range(0, self.end, 8))
        self.range = StreamedRange(range(8, self.end), self.write, Digests(self.end, 8, checksums))

    def write(self, data, offset):
        assert self.range.done <= offset <= self.end - len(data)
        self.file[offset : offset + len(data)] = data

    def ask(self):
        self.calls_left -= 1
        with contextlib.suppress(StoreError):
            self.range.receive(
                self,
                self.rng.choice([REPLICA_PREFIX, "object"]),
                None,
                has_bucket=self.rng.random() < 0.5,
            )

    def read_into(self, key, offset, window, etag):
        window[:] = self.data[offset : offset + len(window)]
        (event,) = self.rng.choices(["none", "lie", "rival", "break", "cut"], [20, 6, 8, 2, 1])
        if event == "lie":
            window[0] ^= 1
        elif event == "rival" and self.calls_left:
            self.ask()
        elif event == "break":
            raise StoreError("connection closed by peer")
        elif event == "cut":
            self.end = min(self.end, 8 * self.rng.randrange(6))
            self.range.cut(self.end)

    def stream(self, key, offset, sink, etag):
        for size_bytes in (self.rng.randrange(sink.size_bytes), sink.size_bytes):
            for position in range(0, size_bytes, len(sink.window)):
                window = sink.window[: sink.size_bytes - position]
                self.read_into(key, offset + position, window, None)
                sink.take(position, window)


def test_pieces_that_are_done_have_the_right_bytes(monkeypatch):
    monkeypatch.setattr(streamed_range, "MIN_BLOCK_BYTES", 8)
    monkeypatch.setattr(streamed_range, "WINDOW_BYTES", 2)
    complete = 0
    for seed in range(500):
        rivals = Rivals(random.Random(seed))
        while rivals.calls_left:
            rivals.ask()
        done = rivals.range.done
        assert rivals.file[8:done] == rivals.data[8:done], seed
        complete += done == len(rivals.data)
    assert complete > 250


def test_full_arena_does_not_count_against_the_sender(tmp_path):
    a = Holder(tmp_path, BLOCK)

    def write(data, offset):
        raise OSError(errno.ENOSPC, "no space")

    def test():
        peers, key = a.peers(), PeerKey("a", INO, FILE_VERSION).text()
        with pytest.raises(OSError, match="no space"):
            StreamedRange(range(MIB), write).receive(peers, key, None)
        assert not peers.is_failing("a")

    a.serve(test)
