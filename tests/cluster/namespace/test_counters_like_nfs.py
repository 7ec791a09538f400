"""Random writers that count under locks, on real mounts. Their series is a part of the long tier by itself."""

import pytest

from tests.cluster.namespace.test_like_nfs import check_orderly, counters, series
from tests.cluster.namespace.test_shared_files import cluster, paths
from tests.support.tiers import only_long

__all__ = ["cluster", "paths"]


@series(2)
@pytest.mark.parametrize("is_hidden", [False, only_long(True)])
def test_counters_lose_nothing_and_get_no_error(paths, is_hidden, seeds):
    check_orderly(paths, counters, is_hidden, seeds)
