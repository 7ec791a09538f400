"""The decision between found, join, wait, take over and follow, in all orders for four nodes."""

import itertools
import random

import msgspec
import pytest

from fs.safety_times import EXPIRED_S, SILENT_S, WATCH_S
from fs.storage.base import OWNER_KEY
from fs.storage.owner import (
    ClusterAddress,
    Generation,
    ListedNode,
    Owned,
    Owner,
    decode_owner,
    read_owner,
)
from fs.storage.ownership import Ownership
from mount.daemon.bootstrap import decision
from mount.daemon.bootstrap.decision import NextStep, Sighting, Situation, decide
from tests.mount.bootstrap import interleavings as model
from tests.support.nodes.memory_store import MemoryStore

NOW_NS = 10**18
FIRST = Generation(1, "a")


def record(age_s=0.0, *, ids="abc", generation=FIRST, **changes):
    at_ns = NOW_NS - round(age_s * 1e9)
    address = ClusterAddress("0" * 64, generation, model.listed_nodes(ids), at_ns)
    return msgspec.structs.replace(Owner("x", "cluster", None, at_ns, cluster=address), **changes)


def steps_in(states):
    return {text.partition(": ")[2] for text, _ in filter(None, states.values())}


def test_nodes_that_start_at_once_become_one_cluster():
    states = model.explore(model.fresh())
    assert {"FOUND, without a reply", "JOIN"} <= steps_in(states)


def test_every_order_of_steps_heals_after_any_fault():
    states = model.explore(model.running(1))
    assert {"TAKE_OVER, without a reply", "FOLLOW", "STAND_BY"} <= steps_in(states)


@pytest.mark.parametrize("count", [100, pytest.param(1000, marks=pytest.mark.long)])
def test_random_orders_heal_after_several_faults(count):
    steps = set()
    for seed in range(count):
        trace = model.walk(model.running(2 + seed % 3), random.Random(seed))
        steps |= {text.partition(": ")[2].partition(",")[0] for text in trace}
    assert {"TAKE_OVER", "FOUND", "loses the store"} <= steps


def test_the_exploration_notices_a_takeover_that_is_too_early(monkeypatch):
    monkeypatch.setattr(decision, "VALID_S", decision.RENEW_S)
    model.ask.cache_clear()
    try:
        with pytest.raises(AssertionError, match="has lost the store can change it"):
            model.explore(model.running(1))
    finally:
        model.ask.cache_clear()
        model.ticks_to_heal.cache_clear()


@pytest.mark.parametrize("fault", ["pause", "cut", "cut from the store too"])
def test_a_fault_of_one_period_changes_no_generation(fault):
    def settled(world):
        while steps := model.work(world):
            world = steps[0][1]
        return world

    for count in range(1, 5):
        for indices in itertools.combinations(range(4), count):
            world = model.tick(settled(model.hit(model.running(1), fault, indices)))
            world = settled(model.mend(settled(world), fault))
            assert model.is_whole(world) and world.record.generation == FIRST


@pytest.mark.parametrize(
    ("facts", "step"),
    [
        ({"record": None}, NextStep.FOUND),
        ({"record": None, "is_damaged": True}, NextStep.WAIT),
        ({"record": None, "is_damaged": True, "unrenewed_s": SILENT_S}, NextStep.FOUND),
        ({"record": None, "cluster_id": "x"}, NextStep.CLAIM),
        ({"record": record(released=True)}, NextStep.FOUND),
        ({"record": record(EXPIRED_S)}, NextStep.WAIT),  # the store may just have returned
        ({"record": record(EXPIRED_S), "unrenewed_s": WATCH_S}, NextStep.FOUND),
        (
            {"record": record(-1e6), "unrenewed_s": EXPIRED_S},
            NextStep.FOUND,
        ),  # a clock is far ahead
        (
            {"record": record(EXPIRED_S), "unrenewed_s": 1e6, "answers": (Sighting(FIRST),)},
            NextStep.JOIN,
        ),
        ({"record": record(released=True, cluster=None), "cluster_id": "y"}, NextStep.CLAIM),
        ({"record": record(released=True), "cluster_id": "y"}, NextStep.FOUND),
    ],
)
def test_a_starting_node_decides_by_the_record(facts, step):
    assert decide(Situation(now_ns=NOW_NS, **facts)) is step


@pytest.mark.parametrize("is_auto", [False, True])
def test_only_auto_gives_up_a_released_cluster(is_auto):
    """With tokens, a new cluster would need a person."""
    now = Situation(record(released=True, cluster=None), NOW_NS, "d", "y", FIRST, is_auto=is_auto)
    assert decide(now) is (NextStep.FOUND if is_auto else NextStep.CLAIM)
    now = now._replace(record=record(released=True), cluster_id="x", unled_s=WATCH_S)
    assert decide(now) is (NextStep.DISSOLVE if is_auto else NextStep.STAY)
    assert decide(now._replace(record=record())) is NextStep.STAY
    assert decide(now._replace(answers=(Sighting(FIRST, 0.0),))) is NextStep.STAY
    assert decision.is_stranded(now) == is_auto
    assert not decision.is_stranded(now._replace(answers=(Sighting(FIRST, 0.0),)))
    assert not decision.is_stranded(now._replace(node_id="a", lag_s=0.0))


def test_no_node_takes_over_beside_release_0_8():
    survivor = Situation(None, NOW_NS, "b", "x", FIRST, lag_s=0.0, unled_s=1e6, gone_s=1e6)
    assert decide(survivor._replace(record=record())) is NextStep.TAKE_OVER
    for old in (record(cluster=None), record(ids=["", "b"])):
        assert decide(survivor._replace(record=old)) is NextStep.STAY


def test_the_elected_node_of_an_old_generation_changes_nothing():
    store = MemoryStore()
    store.put(OWNER_KEY, msgspec.json.encode(record()), {})
    ownership = Ownership(store, Owner("x", "cluster"))
    ownership.begin_term(FIRST)
    ownership.claim()
    ownership.require()
    assert read_owner(store).cluster.nodes == record().cluster.nodes

    later = record(generation=Generation(2, "b"))
    store.put(OWNER_KEY, msgspec.json.encode(later), {})
    ownership.begin_term(FIRST)
    with pytest.raises(Exception, match="no ownership lease"):
        ownership.require()
    with pytest.raises(Owned, match="other nodes have restarted"):
        ownership.claim()
    assert read_owner(store) == later


def test_a_changed_record_is_damaged_or_gets_a_decision():
    rng, data, decided = random.Random(115), msgspec.json.encode(record()), 0
    values = ['"x\\n"', '""', "-1", "1e99", "null", "[]", "{}", str(1 << 70), '"::1"', "true", "7"]
    for _ in range(2000):
        start = rng.choice([at + 1 for at, byte in enumerate(data) if byte == ord(":")])
        end = start + min(data[start:].find(mark) % len(data) for mark in (b",", b"}"))
        if (
            found := decode_owner(data[:start] + rng.choice(values).encode() + data[end:])
        ) is not None:
            now = Situation(
                found, NOW_NS, "b", rng.choice(["", "x"]), FIRST, lag_s=0.0, unled_s=1e3
            )
            if (step := decide(now)) not in (NextStep.FOUND, NextStep.JOIN, NextStep.WAIT):
                decision.next_record(now, step, record(), ListedNode("b", "::1", 1))
            assert all(
                "\n" not in node.host for node in (found.cluster.nodes if found.cluster else ())
            )
            decided += 1
    assert decided > 100
