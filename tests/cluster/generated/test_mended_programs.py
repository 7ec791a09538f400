"""Ordinary programs (tests/cluster/ordinary) that a recovery or an interrupted switch has once harmed."""

import pytest

from tests.cluster.ordinary.limits import faults_among
from tests.cluster.ordinary.programs import Program
from tests.cluster.ordinary.simulated import Circumstances, simulate

CASES = {
    "a result whose predecessor was deleted": (36, "one", "survivor"),
    "a file between two quick saves": (5020, "all", "new mount"),
    "a renamed log": (1120, "all", "new mount"),
    "a backup after a synced file": (5107, "all", "store"),
    "a marker inside a synced file": (5234, "all", "store"),
}
# It has failed in about one order of events out of twelve.
ORDERS = {"a result whose predecessor was deleted": range(40)}


@pytest.mark.long
@pytest.mark.parametrize("name", CASES)
def test_the_next_job_finds_all_synced_bytes(name):
    seed, lose, place = CASES[name]
    site = Circumstances.of(seed, lose=lose)
    for order in ORDERS.get(name, [seed]):
        assert place not in faults_among(simulate(Program(seed), site, order=order))
