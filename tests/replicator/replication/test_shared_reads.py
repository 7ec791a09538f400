"""The search for a node that has a block: which copy it names, and that it waits for no late node."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import pytest
import trio

from replicator.replication.broker import Broker
from replicator.replication.shared_reads import SharedReads

SIZE = 64 << 20


class Peers:
    """Every broker names node "b". The request *silent_in* gets no answer, and then all nodes are late."""

    def __init__(self, silent_in: str = "") -> None:
        self.silent_in = silent_in
        self.unanswered = 0
        self.end = threading.Event()

    def _answer(self, request: str) -> None:
        if request == self.silent_in:
            self.unanswered += 1
            self.end.wait()

    def is_late(self, node: str) -> bool:
        return self.unanswered > 0

    def who_has(self, broker: str, ino: int, version: int, offset: int) -> str:
        self._answer("who_has")
        return "b"

    def await_block(self, key: object, offset: int) -> bool:
        self._answer("await_block")
        return True


def finder_of(peers: Peers) -> SharedReads:
    """Returns the finder of a node that is the broker of no block."""
    membership = SimpleNamespace(members=dict.fromkeys("abc"))
    locations = SimpleNamespace(live=lambda ino: ["a"], is_good=lambda found: True)
    return SharedReads("me", Broker(), peers, membership, locations, SimpleNamespace(ino=int))


@pytest.mark.parametrize("silent_in", ["who_has", "await_block"])
def test_late_node_is_neither_awaited_nor_asked_again(silent_in: str) -> None:
    peers = Peers(silent_in)

    async def test() -> None:
        finder = finder_of(peers)
        with trio.fail_after(20):
            for offset in range(0, SIZE, 8 << 20):
                assert await finder.find(7, 1, SIZE, offset) is None

    try:
        trio.run(test)
    finally:
        peers.end.set()
    assert peers.unanswered == 1
