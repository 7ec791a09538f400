"""The cluster heals by itself, with shortened timeouts."""

import pytest

from tests.cluster.healing.lib import MARKS, check_series

pytestmark = MARKS


@pytest.mark.parametrize("seed", [7, 8])
def test_cluster_heals_and_job_resumes(seed: int) -> None:
    check_series(seed, rounds=10)
