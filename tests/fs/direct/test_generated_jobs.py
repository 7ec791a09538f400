"""Runs the generated jobs in the direct lane. They take so long that they are in another part of the long tier."""

import pytest

from tests.fs.direct.test_other_suites import run_in_direct_lane

pytestmark = [pytest.mark.mount, pytest.mark.long, pytest.mark.timeout(1200)]


@pytest.mark.parametrize("kind", ["next_step", "[all-", "[nothing-"])
def test_generated_jobs_pass_in_the_direct_lane(kind):
    run_in_direct_lane("tests/cluster/generated/test_restarted.py", "--long", "-k", kind)
