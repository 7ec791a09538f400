"""Fixtures of the upgrade tests."""

import contextlib

import pytest

from tests.upgrade.installing import PREVIOUS, has_history
from tests.upgrade.site import Site


def pytest_generate_tests(metafunc):
    """Upgrades from the previous release. A checkout without history can only upgrade from itself."""
    if "previous" in metafunc.fixturenames:
        metafunc.parametrize("previous", [PREVIOUS if has_history() else None])


@pytest.fixture
def site(rgw, etcd, tmp_path):
    with contextlib.closing(Site(rgw, etcd, tmp_path)) as site:
        yield site
        for mount in site.mounts.values():
            print(mount.log())
