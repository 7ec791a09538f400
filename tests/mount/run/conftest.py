import pytest

from tests.mount.run.lib import JobSite


@pytest.fixture
def site(tmp_path, _nothing_left):
    made = JobSite(tmp_path)
    yield made
    made.close()
