"""Many nodes read one file at the same time, and brokers decide from which node each of them reads a block."""

import heapq
import random
from collections import Counter, defaultdict
from typing import NamedTuple

import pytest

from replicator.replicas import broker as broker_module
from replicator.replicas.broker import BlockKey, Broker, broker_of

BLOCKS = 64
AT_ONCE = 8  # blocks that a reader requests at a time


class Outcome(NamedTuple):
    """Time until the last reader is done (one reader alone: 1); files sent by the source and by the busiest reader."""

    time: float
    source: float
    busiest: float


def simulate(readers: int, *, lost: float = 0.0) -> Outcome:
    """Simulates readers of one file on links that carry one block per unit of time.

    *lost*: the share of requests that no broker answers.
    """
    rng = random.Random(readers)
    names = [f"n{number}" for number in range(readers)]
    brokers = {name: Broker() for name in names}
    now = 0.0
    has: dict[tuple[str, int], float] = {}
    waiting: defaultdict[tuple[str, int], list[str]] = defaultdict(list)
    sends_until: defaultdict[str, float] = defaultdict(float)
    receives_until: defaultdict[str, float] = defaultdict(float)
    sent: Counter[str] = Counter()
    wanted = {name: iter(range(BLOCKS)) for name in names}
    events: list[tuple[float, str, int | None]]
    events = [(rng.random() / 10, name, None) for name in names for _ in range(AT_ONCE)]
    heapq.heapify(events)

    def send(source: str, block: int, reader: str) -> None:
        sends_until[source] = max(sends_until[source], now) + 1
        receives_until[reader] = max(sends_until[source], receives_until[reader] + 1)
        sent[source] += 1
        heapq.heappush(events, (receives_until[reader], reader, block))

    while events:
        now, reader, arrived = heapq.heappop(events)
        if arrived is not None:
            has[reader, arrived] = now
            for other in waiting.pop((reader, arrived), ()):
                send(reader, arrived, other)
        block = next(wanted[reader], None)
        if block is None:
            continue
        key = BlockKey(1, 1, block)
        found = None
        if rng.random() >= lost:
            found = brokers[broker_of(key, names)].name_reader(key, reader)
        if found is None or (found, block) in has:
            send(found or "source", block, reader)
        else:
            waiting[found, block].append(reader)
    assert len(has) == readers * BLOCKS
    from_source = sent.pop("source") / BLOCKS
    return Outcome(now / BLOCKS, from_source, max(sent.values(), default=0) / BLOCKS)


@pytest.mark.parametrize(
    ("readers", "time"), [(1, 1.01), (2, 1.2), (8, 1.5), (100, 3), (1000, 3.5)]
)
def test_many_readers_take_little_longer_than_one(readers: int, time: float) -> None:
    outcome = simulate(readers)
    assert outcome.time <= time
    assert outcome.source == 1
    assert outcome.busiest <= broker_module.MAX_NAMED


def test_lost_brokers_cost_reads_from_the_source_only() -> None:
    outcome = simulate(8, lost=1 / 8)
    assert outcome.time <= 2.5
    assert outcome.source <= 2.5


def test_no_node_reads_from_itself() -> None:
    broker, block = Broker(), BlockKey(1, 1, 0)
    assert broker.name_reader(block, "a") is None
    assert broker.name_reader(block, "a") is None  # it has lost the block
    assert broker.name_reader(block, "b") == "a"


def test_node_that_lost_a_block_misleads_few_readers() -> None:
    broker, block = Broker(), BlockKey(1, 1, 0)
    named = Counter(broker.name_reader(block, f"n{number}") for number in range(1000))
    assert max(named.values()) <= broker_module.MAX_NAMED


def test_broker_table_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(broker_module, "MAX_BLOCKS", 10)
    broker = Broker()
    for offset in range(20):
        for number in range(1000):
            broker.name_reader(BlockKey(1, 1, offset), f"n{number}")
    kept = broker._readers
    assert len(kept) == 10
    assert all(len(readers) <= broker_module.MAX_READERS for readers in kept.values())
    assert broker.name_reader(BlockKey(1, 1, 19), "new") is not None
    assert broker.name_reader(BlockKey(1, 1, 0), "new") is None


def test_brokers_share_the_work() -> None:
    members = [f"n{number}" for number in range(8)]
    asked = Counter(broker_of(BlockKey(7, 1, number << 23), members) for number in range(4000))
    assert len(asked) == len(members)
    assert min(asked.values()) > 400
