"""A sample of the generated jobs. To see one: python -m tests.cluster.generated SEED --lose LOSS"""

import pytest

from tests.cluster.generated.script import JobScript
from tests.cluster.generated.simulated import LOSSES, simulate

pytestmark = pytest.mark.slow

FAULTS = {
    ("one", 4): "a lost file of the first save leaves the later ones in place",
    ("one", 8): "a lost file of the first save leaves the later ones in place",
}


def case(loss, seed):
    marks = [] if seed == (13 if loss == "all" else 0) else [pytest.mark.long]
    if reason := FAULTS.get((loss, seed)):
        marks.append(pytest.mark.xfail(reason=reason, strict=True, raises=AssertionError))
    return pytest.param(loss, seed, marks=marks)


@pytest.mark.parametrize(
    ("loss", "seed"), [case(loss, n) for loss in LOSSES for n in range(40 if loss == "all" else 20)]
)
def test_failure_leaves_a_state_that_the_run_has_had(loss, seed):
    judgements = simulate(JobScript(seed), loss)
    assert {place: one for place, one in judgements.items() if one.faults} == {}
