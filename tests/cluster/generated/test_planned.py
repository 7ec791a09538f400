"""Wherever a generated job is killed, a recovery changes nothing, or returns it to a state that it has had."""

import functools
from collections import Counter

import pytest

from fs.writers import bursts
from fs.writers.locks import without_locks
from tests.cluster.generated.faults import (
    MISNAMED,
    NO_RESUME,
    faults_of,
)
from tests.cluster.generated.kills import KINDS, KilledJob, KilledWorkload, kills
from tests.cluster.generated.simulated import simulate
from tests.cluster.generated.workload_kinds import WORKLOADS
from tests.support.tiers import by_tier

# by seed, and the number of calls before the kill
RARE_KILLS = {
    "a torn best model": (286, 60),
    "an unknown temporary name": (186, 42),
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
UNKNOWN_NAMES = (
    "an unknown temporary name",
    "only the state, and a temporary file",
    "a deleted first save with a pause",
)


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
    "the state of an epoch": ("two-kinds", 159, 83),
    "two committed saves before a torn commit": ("two-kinds", 900011, 68),
    "a base after the deltas of two ranks": ("even", 800275, 94),
    "a rotated epoch": ("two-kinds", 1015, 80),
    "a commit above other jobs": ("sweep", 1051, 90),
    "a commit of fixed names above other jobs": ("sweep", 1063, 41),
}
# Only habits speak against these saves: their jobs have no declaration, and die between two closed files.
UNPROVEN = {
    "an early directory": ("even", 74, 13),
    "an epoch inside a save": ("two-kinds", 1148, 35),
}
MENDED = {
    "a torn output takes a whole save along": ("outputs", 0, 19),
    "an output counts as the start of a declared save": ("outputs", 18, 39),
    "weights return beside a later state": ("outputs", 43, 12),
    "a torn state returns beside later weights": ("early-state", 8, 23),
    "the numbered save of a finished trial returns": ("trials", 34, 21),
    "the fixed names of a finished trial return": ("trials", 26, 60),
    "a sibling counts as a part of the job": ("siblings", 1, 26),
    "a sibling blocks the recovery": ("siblings", 36, 11),
    "a torn early state takes a whole save along": ("early-state", 110, 45),
    "a late state goes back without its weights": ("early-state", 142, 47),
    "a late state goes back with the next save": ("early-state", 431, 25),
    "the pointer of a finished trial returns": ("trials", 135, 40),
    "a trial returns although its result has followed": ("trials", 204, 12),
    "a sibling at twice the pace goes back": ("siblings", 130, 29),
    "a torn output of an unknown name takes a save along": ("outputs", 398, 18),
    "two slots go back together": ("uneven", 458, 71),
    "a partner stays in its second save": ("in-step", 350, 30),
    "a late state goes back after its save": ("early-state", 338, 12),
    "an early state stays beside a deleted save": ("early-state", 339, 32),
    "the end of a trial counts as a habit": ("trials", 132, 19),
    "a part of a finished fold returns": ("trials", 471, 48),
    "a released lock returns": ("locked", 289, 20),
    "a save that is written again leaves": ("rewritten", 208, 83),
    "siblings go back with a lost first save": ("siblings-lost", 497, 21),
    "a resumed job dies while it makes room": ("resized", 5, 130),
    "one partner goes back alone": ("in-step", 43, 54),
    "a partner with a temporary file goes back alone": ("in-step-lost", 2, 67),
    "a torn export takes last/ back": ("copied", 80, 83),
    "an unknown output before a declared save moves": ("outputs", 57, 15),
    "a trial that dies while it deletes gets its save back": ("trials", 69, 17),
    "a late state counts as the start of the next save": ("early-state", 523, 41),
    "the first of two late states counts as that start": ("early-state", 751, 32),
    "an output inside a save stays without it": ("outputs", 11, 58),
    "a trial that dies after its last deletion gets its save back": ("trials", 181, 21),
    "a trial that dies among its deletions gets its save back": ("trials", 194, 113),
    "a partner keeps its first save beside a lost one": ("in-step-lost", 353, 16),
    "the only lock of a job returns": ("locked", 277, 17),
    "an open state stays without its weights": ("resized", 472, 82),
    "the torn state of a partner stays alone": ("in-step", 415, 32),
    "deleted weights return without their early state": ("in-step-lost", 182, 69),
    "a partner that cannot go back stays alone": ("in-step-lost", 437, 62),
    "the shards of an older save return as state": ("two-kinds", 330, 168),
    "a torn output brings back a deleted save": ("outputs", 549, 33),
    "a trial with a torn result gets an older save back": ("trials", 692, 23),
    "the open result of a trial counts as the start of a save": ("trials", 721, 21),
    "a slot goes back with the temporary file of the next": ("uneven", 602, 55),
    "the first shard of a late rank counts for the save before": ("late", 2036, 121),
    "a torn table takes a second save under unknown names along": ("outputs", 2047, 18),
    "a torn table takes a later one along": ("outputs", 2047, 36),
    "new ranks look like workers with one counter": ("resized", 2083, 135),
    "the temporary file of the next save counts for a whole one": ("resized", 2098, 79),
    "a torn state goes back by two versions": ("rewritten", 2080, 58),
    "a whole save leaves with its renamed directory": ("trials", 5012, 76),
    "the last deletion of a trial is undone": ("trials", 6010, 30),
    "a trial gets an older save back while it deletes its last": ("trials", 1064, 109),
    "the pointer of a first slot goes back": ("uneven", 1090, 34),
    "a slot goes back with the torn state of the next": ("uneven", 8350, 46),
    "a slot goes back with its link": ("uneven", 8494, 92),
    "half of a save that is written again leaves": ("rewritten", 8010, 36),
    "the other ranks of such a save leave": ("rewritten", 8468, 47),
    "such a save leaves under its temporary names": ("rewritten", 8376, 151),
    "a late state goes back after a first save": ("early-state", 6047, 11),
}
# Kills whose recovery still does harm. Each leaves a state that has existed, so the final check accepts it.
KNOWN_FAULTS = {
    "the early state of a second save stays beside the first": ("uneven", 8306, 16),
    "an open, empty marker takes a job back by several saves": ("two-kinds", 8320, 53),
    "a finished undeclared save leaves after uneven pauses": ("uneven", 12088, 96),
    "the lock of an undone save stays": ("locked", 12005, 25),
}
SEEDS = 100
STUCK = "has a declaration, but does not resume"
# The faults among the kills of these seeds. The aim is none, so the counts may only fall.
MOST_FAULTS = {
    "uneven": {STUCK: 1},
    "two-kinds": {MISNAMED: 2, STUCK: 2},
    "sweep": {MISNAMED: 1},
    "best": {STUCK: 1},
    "rewritten": {STUCK: 1},
    "late": {STUCK: 1},
    "resized": {STUCK: 2},
    "copied": {MISNAMED: 6, STUCK: 2},  # the report may name the copy in last/
    "locked": {MISNAMED: 1},
    "outputs": {STUCK: 6},
    "early-state": {STUCK: 19},
    "in-step": {STUCK: 19},
    "in-step-lost": {STUCK: 17},
}
MORE_OFTEN_STUCK = "even", "uneven", "two-kinds", "chatty", "sweep", "best", "late", "resized"


def script_of(seed, done):
    return KilledJob("even", seed).killed(done)


@functools.cache
def faulty_kills(kind):
    seeds = range(by_tier(25 if kind in WORKLOADS else 6, SEEDS))
    return [kill for kill in kills(kind, seeds) if kill.faults]


@pytest.mark.parametrize("kind", [*KINDS, *WORKLOADS])
def test_no_recovery_is_worse_than_none(kind):
    harmed = [kill for kill in faulty_kills(kind) if kill.faults != [NO_RESUME]]
    counts = Counter(fault for kill in harmed for fault in kill.faults if fault != NO_RESUME)
    assert counts <= Counter(MOST_FAULTS.get(kind, {})), harmed


@pytest.mark.parametrize("kind", [*KINDS, *WORKLOADS])
def test_declared_jobs_resume(request, kind):
    """Without a declaration, a job may fail to resume, as in a bare directory."""
    if kind in by_tier((), MORE_OFTEN_STUCK):
        reason = "a job that dies just after deleting its only save does not get it back"
        request.applymarker(pytest.mark.xfail(reason=reason, strict=True, raises=AssertionError))
    stuck = [kill for kill in faulty_kills(kind) if kill.is_declared and NO_RESUME in kill.faults]
    assert len(stuck) <= MOST_FAULTS.get(kind, {}).get(STUCK, 0), stuck


@pytest.mark.parametrize("name", UNPROVEN)
def test_a_habit_moves_nothing(name):
    kind, seed, done = UNPROVEN[name]
    job = KilledJob(kind, seed)
    record = job.recorded(done)
    assert not record.decision(job.script.fails_at_s).writes
    assert job.faults(done) == [NO_RESUME]


@pytest.mark.parametrize("layout", ["files", "fixed"])
def test_a_torn_single_file_is_undone_without_a_declaration(layout):
    habits = {"layout": layout, "parts": ["model"], "ranks": 1, "state": "", "end": ""}
    for seed in range(0, by_tier(10, SEEDS), 2):
        job = KilledJob("even", seed, **habits, renames="", rotates="after")
        first, *_, last = job.script.ends
        for done in range(first, last):
            assert not job.faults(done), (seed, done)


@pytest.mark.parametrize("name", MENDED)
def test_a_known_fault_has_ended(name):
    kind, seed, done = MENDED[name]
    job = (KilledWorkload if kind in WORKLOADS else KilledJob)(kind, seed)
    assert set(job.faults(done)) <= (set() if job.is_declared else {NO_RESUME})


@pytest.mark.xfail(
    reason="as without ckptfs: nothing shows that a save follows",
    strict=True,
    raises=AssertionError,
)
def test_the_only_committed_save_returns_if_its_job_dies_after_deleting_it():
    assert not KilledJob("even", 1807).faults(22)


@pytest.mark.parametrize(("kind", "seed", "done"), [("two-kinds", 5, 110), ("best", 27, 48)])
def test_a_finished_deletion_stays_although_the_job_usually_deletes_first(kind, seed, done):
    job = KilledJob(kind, seed)
    record = job.recorded(done)
    assert job.script.calls[done - 1].kind in ("unlink", "rmdir")
    assert record.recovered(record.decision(job.script.fails_at_s))[0] is None


@pytest.mark.xfail(reason="it is not mended", strict=True, raises=AssertionError)
@pytest.mark.parametrize("name", KNOWN_FAULTS)
def test_a_rare_kill_does_no_harm(name):
    kind, seed, done = KNOWN_FAULTS[name]
    assert set(KilledJob(kind, seed).faults(done)) <= {NO_RESUME}


@pytest.mark.parametrize(
    ("kind", "seed", "done"),
    [("resized", 5007, 120), ("two-kinds", 8041, 49), ("two-kinds", 8179, 30)],
)
def test_a_new_state_file_never_stays_beside_the_save_before(kind, seed, done):
    """No earlier save of the record has a file like it."""
    assert set(KilledJob(kind, seed).faults(done)) <= {NO_RESUME}


def test_a_lock_named_like_state_does_not_return_after_the_first_save():
    assert not KilledJob("locked", 31).faults(17)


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
