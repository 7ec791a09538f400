"""Fixtures: one mount that the tests of a module share, each with its own directory; and separate mounts."""

import itertools
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.s3.mounted.lib import S3Mount, mounted
from tests.support import harness
from tests.support.harness import Mount
from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.rgw import Rgw
from tests.support.waiting import wait_until

_numbers = itertools.count()


def _lane() -> str:
    return "plain" if harness.why_no_passthrough() else "passthrough"


@pytest.fixture(scope="package")
def _environment() -> Iterator[None]:
    """Hides the AWS settings of the user."""
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        yield


@pytest.fixture(scope="module")
def settings() -> dict[str, Any]:
    """The settings of the shared mount. A module can override this fixture."""
    return {}


@pytest.fixture(scope="module")
def _shared(
    rgw: Rgw, settings: dict[str, Any], _environment: None, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[S3Mount]:
    base = tmp_path_factory.mktemp("s3mount")
    with FaultProxy(rgw.port) as proxy:
        shared = mounted(lambda **kw: Mount.start(lane=_lane(), **kw), rgw, proxy, base, **settings)
        yield shared
        shared.mount.close()
    assert proxy.errors == []


@pytest.fixture
def node(_shared: S3Mount) -> Iterator[S3Mount]:
    """The shared mount, without faults."""
    yield _shared
    _shared.proxy.heal()


@pytest.fixture
def directory(node: S3Mount) -> Iterator[Path]:
    """An empty directory on the shared mount. After the test, deleting it must empty the bucket."""
    # without digits: numbered directories that come and go are a series of checkpoints
    path = node.path / (
        "d" + str(next(_numbers)).translate(str.maketrans("0123456789", "ghijklmnop"))
    )
    node.proxy.requests.clear()
    path.mkdir()
    node.wait_durable()
    yield path
    node.proxy.heal()
    shutil.rmtree(path)
    node.wait_durable()
    wait_until(lambda: node.bucket.uploads() == [], "no upload is left over")
    wait_until(lambda: node.bucket.keys() == [], "the release of the last checkpoint")
    assert node.durable_status()["troubles"] == []
    assert node.proxy.errors == []


@pytest.fixture
def own(
    make_mount: Callable[..., Mount],
    rgw: Rgw,
    _environment: None,
    proxy: FaultProxy,
    tmp_path: Path,
) -> Callable[..., S3Mount]:
    """Returns a function that creates a separate mount behind `proxy`. Keywords are those of `mounted`."""

    def make(**settings: Any) -> S3Mount:
        return mounted(make_mount, rgw, proxy, tmp_path, **settings)

    return make
