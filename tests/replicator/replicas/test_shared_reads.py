"""The search for a node that has a block: which copy it names, and that it waits for no late node."""

import threading
from types import SimpleNamespace

import pytest
import trio

from fs.cache.replica_reader import FoundBlock
from replicator.cluster.transport.peer_client import PeerKey
from replicator.replicas.broker import Broker
from replicator.replicas.shared_reads import SharedReads
from tests.support.waiting import DEADLINE_S

SIZE = 64 << 20
ON_B = PeerKey("b", 7, 1).as_copy(7, SIZE)


class Peers:
    """Every broker names node "b". The request *silent_in* gets no answer, and then all nodes are late."""

    def __init__(self, silent_in: str = "", *, is_complete: bool = False) -> None:
        self.is_complete = is_complete
        self.silent_in = silent_in
        self.unanswered = 0
        self.end = threading.Event()

    def _answer(self, request: str) -> None:
        if request == self.silent_in:
            self.unanswered += 1
            self.end.wait()

    def is_late(self, node: str) -> bool:
        return self.unanswered > 0

    def who_has_blocks(self, broker: str, *blocks: int) -> tuple[str, int]:
        self._answer("who_has")
        return "b", 1

    def has_file(self, key: object, size: int) -> bool:
        self._answer("has_file")
        return self.is_complete

    def await_block(self, key: object, offset: int) -> bool:
        self._answer("await_block")
        return True


def finder_of(peers: Peers, *, is_b_holder: bool = False) -> SharedReads:
    """Returns the finder of a node that is the broker of no block."""
    membership = SimpleNamespace(members=dict.fromkeys("abc"))
    live = ["a"]

    async def look_up(inos: list[int]) -> None:
        assert is_b_holder and "b" not in live, "needless request to etcd"
        live.append("b")

    locations = SimpleNamespace(
        record=lambda ino: None,
        live=lambda ino: live,
        is_good=lambda found: True,
        replicas=lambda ino: [ON_B] if is_b_holder else [],
        look_up=look_up,
    )
    return SharedReads("me", Broker(), peers, membership, locations, SimpleNamespace(ino=int))


async def find(finder: SharedReads, offset: int) -> FoundBlock | None:
    (node,) = await finder.name_nodes(7, 1, SIZE, offset, 1)
    return node and await finder.find(7, 1, SIZE, offset, node)


@pytest.mark.parametrize("silent_in", ["who_has", "has_file", "await_block"])
def test_late_node_is_neither_awaited_nor_asked_again(silent_in: str) -> None:
    peers = Peers(silent_in)

    async def test() -> None:
        finder = finder_of(peers)
        with trio.fail_after(DEADLINE_S):
            for offset in range(0, SIZE, 8 << 20):
                assert await find(finder, offset) is None

    try:
        trio.run(test)
    finally:
        peers.end.set()
    assert peers.unanswered == 1


@pytest.mark.parametrize(
    ("is_complete", "is_holder", "expected"),
    [
        pytest.param(False, False, FoundBlock(ON_B, is_downloading=True), id="reading"),
        pytest.param(False, True, FoundBlock(ON_B, is_downloading=True), id="copying"),
        pytest.param(True, False, FoundBlock(ON_B, is_downloading=False), id="cached"),
        pytest.param(True, True, None, id="replica"),
    ],
)
def test_only_a_downloading_node_is_read_block_by_block(
    is_complete: bool, is_holder: bool, expected: FoundBlock | None
) -> None:
    async def test() -> None:
        finder = finder_of(Peers(is_complete=is_complete), is_b_holder=is_holder)
        for offset in (0, 8 << 20):
            assert await find(finder, offset) == expected

    trio.run(test)
