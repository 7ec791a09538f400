"""Clients on five machines see one filesystem under faults, with shortened timeouts."""

import pytest

from tests.cluster.healing.lib import MARKS, check_series

pytestmark = MARKS


@pytest.mark.parametrize("seed", [1, 2])
def test_the_history_has_no_violation(seed: int) -> None:
    check_series(seed, rounds=25, package=__package__)
