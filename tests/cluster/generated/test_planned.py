"""Wherever a generated job is killed, a recovery returns it to a state that it has had, with a whole save."""

from collections import Counter

import pytest

from fs.writers import bursts
from fs.writers.locks import without_locks
from tests.cluster.generated.kills import (
    KINDS,
    MISNAMED,
    NO_RESUME,
    SAVE_LOST,
    KilledJob,
    faults_of,
    kills,
)
from tests.cluster.generated.oracle import NEVER_EXISTED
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
    "half a deletion of the only committed save": (1807, 22),
}
UNKNOWN_NAMES = "only the state, and a temporary file", "a deleted first save with a pause"


# Each of these was worse after its recovery than without ckptfs.
HARMED = {
    "a new base after a delta": ("even", 1074, 26),
    "a torn best model after a whole save": ("uneven", 1150, 37),
    "the state of the other slot": ("uneven", 1006, 75),
    "an early state": ("uneven", 5110, 47),
    "an early state with a commit": ("uneven", 5047, 58),
    "a gap between two parts": ("uneven", 70040, 83),
    "a torn best model after a slot": ("uneven", 70194, 45),
    "a torn best model after a second save": ("uneven", 70026, 16),
    "two slots in one save": ("uneven", 1046, 35),
    "a delta without a base": ("uneven", 1102, 44),
    "an epoch without a step": ("two-kinds", 1022, 90),
    "a step soon after an epoch": ("two-kinds", 1137, 26),
    "an epoch inside a save": ("two-kinds", 1148, 35),
    "the state of an epoch": ("two-kinds", 159, 83),
    "two committed saves before a torn commit": ("two-kinds", 900011, 68),
    "a base after the deltas of two ranks": ("even", 800275, 94),
    "a rotated epoch": ("two-kinds", 1015, 80),
    "a commit above other jobs": ("sweep", 1051, 90),
    "a commit of fixed names above other jobs": ("sweep", 1063, 41),
}
LOCK_LIKE_STATE = "locked", 31, 17
# The faults of the jobs without a declaration among 100 of each kind. These counts may only fall.
MOST_FAULTS = {kind: {NO_RESUME: 2, MISNAMED: 1} for kind in KINDS} | {
    "two-kinds": {NO_RESUME: 7, MISNAMED: 3, NEVER_EXISTED: 1},
    "best": {NO_RESUME: 3},
    "rewritten": {NO_RESUME: 7, MISNAMED: 2},
    "final": {},
    "locked": {NO_RESUME: 6, MISNAMED: 1},  # as the same jobs without their locks
    "resized": {
        SAVE_LOST: 3,
        NEVER_EXISTED: 2,
    },  # a reader dies with the job, and looks like a rank
}


def script_of(seed, done):
    return KilledJob("even", seed).killed(done)


@pytest.mark.parametrize("kind", KINDS)
def test_no_recovery_is_worse_than_none(kind):
    found = [kill for kill in kills(kind, range(by_tier(6, 100))) if kill[-1]]
    if kind == "copied":  # the report may name the copy in last/
        found = [kill for kill in found if kill[-1] != [MISNAMED]]
    found = [kill for kill in found if (kind, *kill[:2]) != LOCK_LIKE_STATE]
    assert not [kill for kill in found if KilledJob(kind, kill[0]).script.habits.is_declared]
    counts = Counter(fault for *_, faults in found for fault in faults)
    assert counts <= Counter(MOST_FAULTS[kind]), found


@pytest.mark.xfail(
    reason="after one save, nothing tells it from a state file that the next save removes first",
    strict=True,
    raises=AssertionError,
)
def test_a_lock_named_like_state_does_not_return_after_the_first_save():
    kind, seed, done = LOCK_LIKE_STATE
    assert not KilledJob(kind, seed).faults(done)


@pytest.mark.parametrize("kind", ["even", "uneven", "two-kinds", "sweep", "best", "rewritten"])
def test_no_file_of_a_save_is_taken_for_a_lock(kind, monkeypatch):
    def keeping_all(writes):
        assert without_locks(writes) == writes, (seed, done)
        return writes

    monkeypatch.setattr(bursts, "without_locks", keeping_all)
    for seed in range(by_tier(3, 200)):
        job = KilledJob(kind, seed)
        for done in range(1, job.script.ends[-1], by_tier(3, 1)):
            bursts.under_final_names(job.recorded(done).writes_of(0))


@pytest.mark.parametrize("name", RARE_KILLS)
def test_a_rare_kill_is_planned_for(name):
    seed, done = RARE_KILLS[name]
    assert not KilledJob("even", seed).faults(done)


@pytest.mark.parametrize("name", HARMED)
def test_an_irregular_job_keeps_its_finished_save(name):
    kind, seed, done = HARMED[name]
    assert not KilledJob(kind, seed).faults(done)


@pytest.mark.parametrize(
    ("kind", "seed", "done"),
    [("uneven", 310128, 18), ("two-kinds", 310046, 20), ("two-kinds", 320036, 37)],
)
def test_a_torn_file_stays_with_the_first_half_of_its_save(kind, seed, done):
    assert KilledJob(kind, seed).faults(done) == [NO_RESUME]


@pytest.mark.long
@pytest.mark.parametrize("name", HARMED)
def test_the_keeper_leaves_an_irregular_job_its_save(name):
    kind, seed, done = HARMED[name]
    found = simulate(KilledJob(kind, seed).killed(done), "job", is_one_unit=True)["mount"]
    assert set(faults_of(found)) <= {NO_RESUME}, found


@pytest.mark.long
@pytest.mark.parametrize("name", RARE_KILLS)
def test_the_keeper_recovers_from_a_rare_kill(request, name):
    if name in UNKNOWN_NAMES:
        reason = "one save under unknown names is no series yet"
        request.applymarker(pytest.mark.xfail(reason=reason, strict=True, raises=AssertionError))
    found = simulate(script_of(*RARE_KILLS[name]), "job")["mount"]
    assert not found.faults and found.loads == found.saves


def test_a_second_save_with_a_very_early_state_stays():
    assert not KilledJob("uneven", 330072).faults(55)


def test_a_kill_inside_the_marker_of_an_epoch_brings_back_the_last_step():
    assert not KilledJob("two-kinds", 500109).faults(64)
