"""The decision between found, join, wait, take over and follow, in all orders for four nodes."""

import itertools
import random

import msgspec
import pytest

from fs.safety_times import RENEW_S, TERM_S, VALID_S, WATCH_S, term_of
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
from fs.storage.use_mark import UseMark
from mount.forming.ownership import takeover_decision
from mount.forming.ownership.takeover_decision import NextStep, Sighting, Situation, decide
from tests.mount.forming import interleavings as model
from tests.support.nodes.memory_store import MemoryStore

NOW_NS = 10**18
FIRST = Generation(1, "a")


def record(age_s=0.0, *, ids="abc", generation=FIRST, **changes):
    at_ns = NOW_NS - round(age_s * 1e9)
    address = ClusterAddress("0" * 64, generation, model.listed_nodes(ids), at_ns)
    return msgspec.structs.replace(Owner("x", "cluster", None, at_ns, cluster=address), **changes)


def member(owner, node_id, cluster_id, **facts):
    return Situation(owner, node_id=node_id, cluster_id=cluster_id, generation=FIRST, **facts)


def steps_in(states):
    return {text.partition(": ")[2] for text, _ in filter(None, states.values())}


def test_nodes_that_start_at_once_become_one_cluster():
    states = model.explore(model.fresh())
    assert {"FOUND, without a reply", "JOIN"} <= steps_in(states)


def test_every_order_of_steps_heals_after_any_fault():
    states = model.explore(model.running(1))
    steps = {
        "TAKE_OVER, without a reply",
        "FOLLOW",
        "STAND_BY",
        "CLAIM",
        "DISCARD",
        "believes its disk",
    }
    assert steps <= steps_in(states)


@pytest.mark.parametrize("count", [100, pytest.param(1000, marks=pytest.mark.long)])
def test_random_orders_heal_after_several_faults(count):
    steps = set()
    for seed in range(count):
        trace = model.walk(model.running(2 + seed % 3), random.Random(seed))
        steps |= {text.partition(": ")[2].partition(",")[0] for text in trace}
    assert {"TAKE_OVER", "FOUND", "loses the store"} <= steps


def trusting_the_clock(now, record, decide=takeover_decision._decide_beside_other_owner):
    return decide(now._replace(unrenewed_s=max(now.unrenewed_s, record.age_s())), record)


@pytest.mark.parametrize(
    ("name", "mistake", "finding"),
    [
        ("WATCH_S", TERM_S - RENEW_S, "has lost the store can change it"),
        ("_decide_beside_other_owner", trusting_the_clock, "a clock decides"),
        ("_has_old_database", lambda now: False, "an old database is believed"),
        (
            "_has_old_database",
            lambda now: now.position is not None,
            "a current database is deleted",
        ),
        ("_was_last_owner", lambda now: False, "has lost the store|left its cluster"),
    ],
)
def test_the_exploration_notices_a_mistake(monkeypatch, name, mistake, finding):
    monkeypatch.setattr(takeover_decision, name, mistake)
    model.ask.cache_clear()
    try:
        with pytest.raises(AssertionError, match=finding):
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
        ({"record": None, "is_used": True, "unrenewed_s": VALID_S}, NextStep.WAIT),
        ({"record": None, "is_used": True, "unrenewed_s": TERM_S}, NextStep.FOUND),
        ({"record": None, "cluster_id": "x", "has_quorum": True}, NextStep.CLAIM),
        ({"record": None, "cluster_id": "x", "may_be_old": True}, NextStep.FOUND),  # emptied
        (
            {"record": None, "cluster_id": "x", "mark": UseMark("y", 1, 1), "is_used": True},
            NextStep.WAIT,
        ),
        ({"record": record(released=True)}, NextStep.FOUND),
        ({"record": record(1e6), "unrenewed_s": VALID_S}, NextStep.WAIT),
        ({"record": record(-1e9), "unrenewed_s": TERM_S}, NextStep.FOUND),
        ({"record": record(term_s=term_of(60)), "unrenewed_s": TERM_S}, NextStep.WAIT),
        (
            {"record": record(), "unrenewed_s": 1e6, "answers": (Sighting(FIRST),)},
            NextStep.JOIN,
        ),
        ({"record": record(released=True, cluster=None), "cluster_id": "y"}, NextStep.FOUND),
        ({"record": record(released=True), "cluster_id": "y"}, NextStep.FOUND),
    ],
)
def test_a_starting_node_decides_by_the_record(facts, step):
    assert decide(Situation(**facts)) is step


@pytest.mark.parametrize("lease_s", [2, 10, 30, 600])
def test_a_takeover_outwaits_the_lease_in_force(lease_s):
    """Until its lease has ended, a quorum that lives on elsewhere has no reason to take a node off the list."""
    now = member(record(), "b", "x", lease_s=lease_s, lag_s=0.0)
    assert decide(now._replace(unled_s=2 * lease_s, gone_s=2 * lease_s)) is NextStep.STAY
    assert decide(now._replace(unled_s=2 * lease_s + 5, gone_s=1e6)) is NextStep.TAKE_OVER
    assert decide(now._replace(unled_s=2 * lease_s + RENEW_S)) is NextStep.STAY
    assert decide(now._replace(unled_s=term_of(lease_s))) is NextStep.TAKE_OVER


@pytest.mark.parametrize(
    ("mark", "has_mark", "step"),
    [
        (UseMark("x", 1, 7), True, NextStep.STAY),
        (UseMark("x", 0, 99), True, NextStep.STAY),  # of the generation before
        (UseMark("x", 1, 8), True, NextStep.DISCARD),
        (UseMark("x", 2, 1), True, NextStep.DISCARD),
        (None, True, NextStep.DISCARD),
        (None, False, NextStep.STAY),  # of 0.9.0
    ],
)
def test_a_booted_member_compares_its_log_with_the_mark(mark, has_mark, step):
    owner = record(cluster=msgspec.structs.replace(record().cluster, has_mark=has_mark))
    assert decide(member(owner, "a", "x", mark=mark, may_be_old=True, position=7)) is step


@pytest.mark.parametrize("is_auto", [False, True])
def test_only_auto_gives_up_a_released_cluster(is_auto):
    """With tokens, a new cluster would need a person."""
    now = member(record(released=True), "d", "x", is_auto=is_auto, unled_s=WATCH_S)
    assert decide(now._replace(node_id="a")) is NextStep.DISSOLVE  # the last node has lost its copy
    assert decide(now) is (NextStep.DISSOLVE if is_auto else NextStep.STAY)
    assert decide(now._replace(record=record())) is NextStep.STAY
    assert decide(now._replace(answers=(Sighting(FIRST, 0.0),))) is NextStep.STAY
    assert takeover_decision.is_stranded(now) == is_auto
    assert not takeover_decision.is_stranded(now._replace(answers=(Sighting(FIRST, 0.0),)))
    assert not takeover_decision.is_stranded(now._replace(node_id="a", lag_s=0.0))


def test_no_node_takes_over_beside_release_0_8():
    survivor = member(None, "b", "x", lag_s=0.0, unled_s=1e6, gone_s=1e6)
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
            now = member(found, "b", rng.choice(["", "x"]), lag_s=0.0, unled_s=1e3)
            if (step := decide(now)) not in (NextStep.FOUND, NextStep.JOIN, NextStep.WAIT):
                takeover_decision.next_record(now, step, record(), ListedNode("b", "::1", 1))
            assert all(
                "\n" not in node.host for node in (found.cluster.nodes if found.cluster else ())
            )
            decided += 1
    assert decided > 100
