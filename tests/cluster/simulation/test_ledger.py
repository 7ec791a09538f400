"""A sample of the ledger. To see a trial: python -m tests.cluster.simulation.ledger SEED"""

import pytest

from tests.cluster.simulation.ledger import FAULTS, run_ledger
from tests.support.tiers import mostly_long

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", mostly_long(range(3 * len(FAULTS)), 2))
def test_no_failure_undoes_the_work_of_users(seed):
    assert run_ledger(seed) == []
