"""Wherever a generated job is killed, a recovery returns it to a state that it has had, with a whole save."""

import random

import pytest

from tests.cluster.generated.oracle import StateOracle
from tests.cluster.generated.planned import RecordedJob
from tests.cluster.generated.script import JobScript
from tests.cluster.generated.simulated import simulate
from tests.support.tiers import by_tier

# by seed, and the number of calls before the kill
RARE_KILLS = {
    "a torn best model": (286, 60),
    "an unknown temporary name": (186, 42),
    "an early directory": (74, 13),
    "an early state in its directory": (1122, 41),
    "only the state of a second save": (167, 23),
    "only the state, and a temporary file": (613, 22),
    "a pause inside a slot": (134, 69),
    "the pointer of a new slot": (21, 33),
    "between two renames": (40, 32),
    "a deleted first save with a pause": (683, 21),
    "a deleted first save of two series": (390, 36),
    "deleted deltas": (292, 94),
}
FAULTS = {
    "a first deletion does not prove that a save has begun": (1807, 22),
    "a new base takes the delta before it along": (1074, 26),
}
UNKNOWN_NAMES = "only the state, and a temporary file", "a deleted first save with a pause"


def script_of(seed, done=None):
    script = JobScript(seed, has_commit=seed % 2 == 1, samplers=0, waits_after=0, persist="always")
    return script if done is None else killed(script, done)


def killed(script, done):
    times_s = (call.at_s for call in script.calls[done - 1 : done + 1])
    script.stop, script.fails_at_s = done, random.Random(done).uniform(*times_s)
    return script


def check(script, oracle, further=0):
    """*further*: the whole saves that may be undone too, as with a torn best.pt."""
    job, kill = RecordedJob(script, script.stop), (script.seed, script.stop)
    tree = job.tree_after(job.decision(script.fails_at_s))
    if tree is not None:
        found = oracle.judge(tree, script.stop)
        assert not found.faults and isinstance(found.loads, int), (kill, found)
        assert found.saves - found.loads <= further, (kill, found)
    elif script.habits.has_commit:
        assert isinstance(script.habits.load(oracle.states[script.stop]), int), kill


def test_a_recovery_returns_to_a_whole_save():
    for seed in range(by_tier(20, 300)):
        oracle = StateOracle(script := script_of(seed))
        for done in random.Random(seed).sample(range(script.ends[0], script.ends[-1]), 6):
            check(killed(script, done), oracle, further=1)


@pytest.mark.parametrize("name", RARE_KILLS | FAULTS)
def test_a_rare_kill_is_planned_for(request, name):
    if name in FAULTS:
        request.applymarker(pytest.mark.xfail(reason=name, strict=True, raises=AssertionError))
    script = script_of(*(RARE_KILLS | FAULTS)[name])
    check(script, StateOracle(script))


@pytest.mark.long
@pytest.mark.parametrize("name", RARE_KILLS)
def test_the_keeper_recovers_from_a_rare_kill(request, name):
    if name in UNKNOWN_NAMES:
        reason = "one save under unknown names is no series yet"
        request.applymarker(pytest.mark.xfail(reason=reason, strict=True, raises=AssertionError))
    found = simulate(script_of(*RARE_KILLS[name]), "job")["mount"]
    assert not found.faults and found.loads == found.saves
