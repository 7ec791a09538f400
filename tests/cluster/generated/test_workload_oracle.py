"""The oracle of workloads accepts a bare directory, and finds each kind of harm."""

import pytest

from tests.cluster.generated.faults import (
    DELETED_RETURNS,
    MADE_WORSE,
    NO_RESUME,
    OUTPUT_LOST,
    SAVE_LOST,
    SIBLING_STUCK,
)
from tests.cluster.generated.oracle import NEVER_EXISTED
from tests.cluster.generated.trees import UNREADABLE
from tests.cluster.generated.workload_kinds import WORKLOADS
from tests.cluster.generated.workload_oracle import WorkloadOracle


def at_its_end(kind, seed):
    """Returns a workload that fails after its last call, its oracle, and its files."""
    script = WORKLOADS[kind](seed)
    script.fail_after(len(script.calls))
    oracle = WorkloadOracle(script)
    return script, oracle, oracle.states[-1]


def tree_at(script, oracle, at_s):
    return oracle.states[sum(call.at_s <= at_s for call in script.calls)]


@pytest.mark.parametrize("kind", WORKLOADS)
def test_a_bare_directory_has_no_harm(kind):
    for seed in range(20):
        script, oracle, whole = at_its_end(kind, seed)
        assert not oracle.faults(whole, set()), seed
        for done in script.moments(6):
            script.fail_after(done)
            assert set(oracle.faults(oracle.states[done], set())) <= {NO_RESUME, SIBLING_STUCK}


@pytest.mark.parametrize(("kind", "fault"), [("final-model", OUTPUT_LOST), ("in-step", SAVE_LOST)])
def test_an_earlier_state_must_not_lack_finished_work(kind, fault):
    script, oracle, _ = at_its_end(kind, 0)
    faults = oracle.faults(tree_at(script, oracle, script.jobs[0].ends_s[-2]), set())
    assert fault in faults and NEVER_EXISTED not in faults


def test_the_save_of_a_finished_trial_must_not_return():
    script, oracle, _ = at_its_end("trials", 0)
    earlier = tree_at(script, oracle, script.jobs[1].ends_s[-1])
    assert DELETED_RETURNS in oracle.faults(earlier, set())


def test_one_saver_must_not_go_back_alone():
    script, oracle, whole = at_its_end("in-step", 43)
    earlier = tree_at(script, oracle, script.jobs[0].ends_s[1])
    mixed = whole | {path: earlier[path] for path in script.habits.files(2)}
    assert {NEVER_EXISTED, MADE_WORSE} <= set(oracle.faults(mixed, set()))


def test_a_lost_file_may_give_an_error_but_no_fresh_start():
    script, oracle, whole = at_its_end("in-step-lost", 0)
    lost = set(script.habits.files(len(script.jobs[0].ends_s)))
    assert oracle.faults(whole | dict.fromkeys(lost, UNREADABLE), lost) == [NO_RESUME]
    assert MADE_WORSE in oracle.faults({}, lost)
