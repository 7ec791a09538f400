"""The oracle accepts what a plain directory shows, and finds each kind of fault."""

import os

import pytest

from tests.cluster.generated import oracle
from tests.cluster.generated.oracle import StateOracle
from tests.cluster.generated.player import make_call
from tests.cluster.generated.script import JobScript
from tests.cluster.generated.trees import LOG, TORN, BeingWritten, read_directory
from tests.support.tiers import mostly_long


def job_with(**habits):
    script = JobScript(0, **{"persist": "always", "samplers": 0} | habits)
    return script, StateOracle(script)


@pytest.mark.parametrize("seed", mostly_long(range(100), *range(8)))
def test_plain_directory_has_no_fault(seed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    script, files = JobScript(seed), {}
    judge = StateOracle(script)
    for done, call in enumerate(script.calls, 1):
        make_call(script, call, files)
        if done in (script.stop, len(script.calls)):
            found = judge.judge(judge.identify(read_directory(".")), done)
            assert not found.faults and found.loads == found.loads_without_ckptfs
    for fd in files.values():
        os.close(fd)


def test_late_part_beside_an_older_early_one_is_a_mixture():
    script, judge = job_with(layout="fixed", ranks=1, parts=["model", "optim"], waits_after=0)
    old, new = (judge.states[end] for end in script.ends[4:6])
    model = next(iter(script.habits.files(1)))
    assert not judge.judge(old, script.ends[5]).faults
    faults = judge.judge(new | {model: old[model]}, script.ends[5]).faults
    assert faults == [oracle.NEVER_EXISTED, oracle.SILENT_MIXTURE, oracle.WORSE_THAN_PLAIN]


def test_state_before_a_wait_and_torn_file_are_faults():
    script, judge = job_with(
        layout="directories", renames="directory", keeps=0, end="", waits_after=2
    )
    assert (
        oracle.OLDER_THAN_WAIT in judge.judge(judge.states[script.ends[0]], script.ends[2]).faults
    )
    tree = judge.states[script.ends[2]] | dict.fromkeys(script.habits.files(3), TORN) | {LOG: b"?"}
    assert {oracle.NOT_CRASH_SAFE, oracle.BAD_LOG} < set(judge.judge(tree, script.ends[2]).faults)


def test_rule_may_skip_only_whole_saves():
    script, judge = job_with(layout="directories", keeps=0, persist="latest", end="marker")
    tree = dict(judge.states[script.ends[2]])
    del tree[script.habits.marker_of(script.habits.label(2))]
    assert judge.judge(tree, script.ends[2]).faults == [oracle.NEVER_EXISTED]
    for path in script.habits.files(2):
        del tree[path]
    assert not judge.judge(tree, script.ends[2]).faults


def test_samplers_are_never_quiet_together():
    script, judge = job_with(samplers=2)
    for tree in judge.states[script.ends[0] : script.ends[-1]]:
        assert any(isinstance(one, BeingWritten) for one in tree.values())
