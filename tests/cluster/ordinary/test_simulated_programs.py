"""A sample of the generated programs. To see one: python -m tests.cluster.ordinary SEED"""

import pytest

from tests.cluster.ordinary.limits import faults_among
from tests.cluster.ordinary.programs import (
    MOVING_SEEDS,
    REOPENING_SEEDS,
    SAVE_LIKE_SEEDS,
    STOPPING_SEEDS,
    Program,
)
from tests.cluster.ordinary.simulated import Circumstances, simulate

pytestmark = pytest.mark.slow

DEFAULT_SEEDS = 3, 6, 9, 13, 20, 49, 265, MOVING_SEEDS, 20_005, 30_020, 30_025
RARE_SEEDS = 498, 857, 886, 991, 4543, 4874, 4889, 5137, 5234, 5491, 5595, 5685, 5702, 5723, 5729
RARE_SEEDS += 7027, 7042, 7371
MENDED_SEEDS = 829, 4960, 4986, 7279, 7342, 10054
MENDED_SEEDS += 477, 592, 622, 655, 668, 960, 980, 4635, 5638, 10003
MENDED_SEEDS += 502, 667, 672, 726, 968, 30_027, 30_039, 30_161, 31_513
MENDED_SEEDS += 31_171, 31_226, 31_502, 31_678, 31_744
FAULTS = {
    30_322: "the job overwrites its first save before that is safe, so the one before returns",
    31_108: "a recovery moves the synced file of a torn save aside",
    31_535: "a deleted output passes for the last safe checkpoint, and stays in the store",
    31_589: "inside a switch, the store has a renamed file before an earlier synced one",
    31_996: "inside a switch, the store has weights before an earlier synced file",
    33_085: "inside a switch, the store has weights before an earlier synced file",
    33_133: "inside a switch, the store has weights before an earlier synced file",
    33_151: "inside a switch, the store has weights before an earlier synced file",
    33_490: "inside a switch, the store has weights before an earlier synced file",
    33_275: "a recovery sets a whole save aside, because its empty marker was open",
    33_508: "a recovery takes back a note that was written before a later msync",
    33_720: "a synced marker reaches the store without the synced file before it",
    33_904: "a recovery sets finished, synced outputs aside, because all are named after one epoch",
    33_955: "a recovery sets a synced file aside that was still open",
}
SEEDS = {*range(450), *RARE_SEEDS, *FAULTS, *range(SAVE_LIKE_SEEDS, SAVE_LIKE_SEEDS + 100)}
SEEDS |= {*MENDED_SEEDS, *range(STOPPING_SEEDS, STOPPING_SEEDS + 50)}
SEEDS |= {*range(REOPENING_SEEDS, REOPENING_SEEDS + 40), *range(MOVING_SEEDS, MOVING_SEEDS + 50)}


def case(seed):
    marks = [] if seed in DEFAULT_SEEDS else [pytest.mark.long]
    if reason := FAULTS.get(seed):
        marks.append(pytest.mark.xfail(reason=reason, strict=True, raises=AssertionError))
    return pytest.param(seed, marks=marks)


@pytest.mark.parametrize("seed", list(map(case, sorted(SEEDS))))
def test_synced_bytes_survive_with_any_later_change(seed):
    # A fault need not show in every order.
    for order in (seed, *range(10)) if seed in (*FAULTS, *MENDED_SEEDS) else [seed]:
        assert not faults_among(simulate(Program(seed), Circumstances.of(seed), order=order))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1000, 1040))
def test_synced_bytes_survive_on_replicas(seed):
    assert not faults_among(simulate(Program(seed), Circumstances.of(seed, lose="one")))
