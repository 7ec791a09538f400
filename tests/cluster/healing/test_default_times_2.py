"""The cluster heals by itself, with the default timeouts."""

from tests.cluster.healing.lib import MARKS, check_series

pytestmark = MARKS


def test_cluster_heals_and_job_resumes() -> None:
    check_series(12, rounds=5, defaults=True)
