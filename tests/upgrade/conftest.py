"""Fixtures of the upgrade tests."""

from __future__ import annotations

import contextlib

import pytest

from tests.upgrade.site import Site


@pytest.fixture
def site(rgw, etcd, tmp_path):
    with contextlib.closing(Site(rgw, etcd, tmp_path)) as site:
        yield site
        for mount in site.mounts.values():
            print(mount.log())
