"""A sample of the kills. To see one: python -m tests.cluster.simulation.kills SEED"""

import pytest

from tests.cluster.simulation.kills import run_kill
from tests.support.tiers import mostly_long

pytestmark = pytest.mark.slow


# 56: a node has cached a directory that moves aside. 55: the job restarts before its death is known.
# 1144: the keeper reads from the node that is lost. 1311: the recovery waits for the store.
@pytest.mark.parametrize("seed", mostly_long([*range(60), 1144, 1311], 55, 56, 1144, 1311))
def test_a_job_resumes_at_its_first_start_after_any_kill(seed):
    assert run_kill(seed) == []
