"""A sample of the generated jobs. To see one: python -m tests.cluster.generated SEED --lose LOSS"""

import pytest

from replicator.writeback.cutting.cuts import Cuts
from tests.cluster.generated import claims
from tests.cluster.generated.faults import NO_RESUME
from tests.cluster.generated.habits import (
    ERROR,
    FORCES,
    MIXTURE,
    SPECIAL,
    large_names,
    special_habits,
)
from tests.cluster.generated.kills import KilledWorkload
from tests.cluster.generated.script import JobScript
from tests.cluster.generated.simulated import FAST_UPLOAD, HELD_BACK, LOSSES, simulate
from tests.cluster.generated.workload_kinds import WORKLOADS
from tests.support.tiers import mostly_long

pytestmark = pytest.mark.slow

RARE_SEEDS = 1090, 1091, 1097, 1101, 3094  # slots, deltas, a pause after the first mkdir
RARE_DELETIONS = 1038, 1044, 1052, 1075, 1193, 2040, 2110, 2204  # parts, slots, state, pointers
FAULTS = {
    ("one", 2049): "a new file outside of any save is lost, and gives EIO",
}


def case(loss, seed):
    marks = [] if seed == (13 if loss == "all" else 0) else [pytest.mark.long]
    if reason := FAULTS.get((loss, seed)):
        marks.append(pytest.mark.xfail(reason=reason, strict=True, raises=AssertionError))
    return pytest.param(loss, seed, marks=marks)


@pytest.mark.parametrize(
    ("loss", "seed"),
    [case(loss, n) for loss in LOSSES for n in (*range(40 if loss == "all" else 20), *RARE_SEEDS)]
    + [case(*one) for one in (*FAULTS, ("one", 4010), ("all", 3041))],
)
def test_failure_leaves_a_state_that_the_run_has_had(loss, seed):
    judgements = simulate(JobScript(seed), loss)
    assert {place: one for place, one in judgements.items() if one.faults} == {}


@pytest.mark.parametrize("seed", mostly_long((7, 10, 16, 20, 21, 25), 10))
def test_overwritten_large_index_reaches_amazons_bucket(seed):
    judgements = simulate(JobScript(seed, **large_names(seed)), "all")
    assert {place: one for place, one in judgements.items() if one.faults} == {}


@pytest.mark.long
def test_manifest_is_written_after_a_kill_with_a_large_pointer():
    script = JobScript(200167, **large_names(200167))
    script.stop = len(script.calls) - 1
    simulate(script, "job", rules="ceph")


@pytest.mark.long
@pytest.mark.parametrize("force", FORCES)
@pytest.mark.parametrize("seed", range(20, 32))
def test_a_new_mount_takes_back_the_half_save_of_a_forced_cut(force, seed):
    """Without replicator.saves.evidence.begun_saves, seed 25 loads a mixture where a plain directory gives an error."""
    found = simulate(JobScript(seed, force=force), "all")["new mount"]
    assert not found.faults and found.loads != MIXTURE


@pytest.mark.long
@pytest.mark.parametrize("seed", [*range(3000, 3009), 11042])
def test_a_killed_job_with_a_commit_resumes(seed):
    assert not simulate(JobScript(seed, has_commit=True), "job")["mount"].faults


@pytest.mark.long
@pytest.mark.parametrize("kind", SPECIAL)
@pytest.mark.parametrize("seed", range(6))
def test_a_kill_destroys_no_whole_file_and_no_unfinished_save_counts(kind, seed):
    script = JobScript(seed, **{"has_commit": seed % 2 == 1} | special_habits(kind, seed))
    assert not simulate(script, "job")["mount"].faults


@pytest.mark.long
def test_a_job_of_a_sweep_resumes_although_no_quiet_cut_has_a_save(monkeypatch):
    """The last cut gives this job an error, and the last quiet one would start it anew."""
    script, quiet, choose = JobScript(11, force="sweep"), [], Cuts.choose

    def observed(cuts, unit):
        choice = choose(cuts, unit)
        if not (choice.wait_s or choice.is_forced):
            quiet.extend(cuts._differences.units.get(unit, ()))
        return choice

    monkeypatch.setattr(Cuts, "choose", observed)
    for seed in range(100):  # in about one order of events out of six, the loss follows such a cut
        quiet.clear()
        found = simulate(script, "all", is_one_unit=True, seed=seed)
        assert found["new mount"].loads == 3
        if found["store"].loads != 3:
            break
    assert found["store"].loads == ERROR
    assert "config.yaml" in quiet
    assert not {path for save in (1, 2, 3) for path in script.habits.files(save)} & {*quiet}


@pytest.mark.parametrize(
    ("kind", "seed"),
    mostly_long([(kind, seed) for kind in SPECIAL[3:] for seed in range(1, 12, 2)], ("resized", 1)),
)
def test_a_declared_save_waits_only_for_its_upload(kind, seed):
    habits = special_habits(kind, seed) | {"upload": FAST_UPLOAD, "samplers": 0, "size": 140_000}
    script = JobScript(seed, **{"has_commit": seed % 4 == 1} | habits)
    script.stop = script.ends[-1]
    assert HELD_BACK not in simulate(script, "job", rules="ceph")["mount"].faults


@pytest.mark.parametrize(
    ("kind", "seed"),
    mostly_long(
        [(kind, seed) for kind in claims.KINDS for seed in range(20)]
        + [("deleted", seed) for seed in RARE_DELETIONS],
        ("deleted", 0),
        ("copied", 1),
    ),
)
def test_status_calls_nothing_safe_that_does_not_load(kind, seed):
    assert claims.claim(kind, seed) != claims.WRONGLY_SAFE


@pytest.mark.parametrize(
    ("kind", "seed"),
    mostly_long(
        [(kind, seed) for kind in WORKLOADS for seed in range(2, 6)],
        ("final-model", 2),
        ("trials", 2),
    ),
)
def test_the_keeper_does_a_workload_no_harm(kind, seed):
    job = KilledWorkload(kind, seed, has_keeper=True)
    assert set(job.faults(job.moments()[0])) <= {NO_RESUME}
