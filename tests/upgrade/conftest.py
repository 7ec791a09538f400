"""Fixtures of the upgrade tests."""

from __future__ import annotations

import contextlib

import pytest

from tests.support.tiers import mostly_long
from tests.upgrade.installing import PREVIOUS, VERSIONS, has_history
from tests.upgrade.site import Site


def pytest_generate_tests(metafunc):
    """Upgrades from the previous release, and in the long tier from all that `ckptfs restart` can leave.

    A checkout without history can only upgrade from itself.
    """
    if "previous" in metafunc.fixturenames:
        releases = mostly_long([commit for commit in VERSIONS if commit], PREVIOUS)
        metafunc.parametrize("previous", releases if has_history() else [None])


@pytest.fixture
def site(rgw, etcd, tmp_path):
    with contextlib.closing(Site(rgw, etcd, tmp_path)) as site:
        yield site
        for mount in site.mounts.values():
            print(mount.log())
