import pytest

from tests.fs.direct.lib import Direct, open_lane
from tests.support.harness import Mount


@pytest.fixture(scope="session")
def direct(tmp_path_factory):
    return Direct(tmp_path_factory.mktemp("direct"))


@pytest.fixture(scope="session")
def eager(tmp_path_factory):
    """A build that asks for a permit at any size."""
    return Direct(tmp_path_factory.mktemp("eager"), "eager")


@pytest.fixture(scope="module")
def job_mount(_nothing_left):
    mount = open_lane(Mount.start(lane="plain"))
    yield mount
    mount.close()
