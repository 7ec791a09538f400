"""In root's job, the direct lane serves the files that get no passthrough, and only those."""

import os

import pytest

from tests.fs.direct.lib import DATA, NEW, NEW_READABLE, open_lane, opened
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount


def test_first_saves_are_direct_and_later_ones_passthrough(direct, make_mount, tmp_path):
    # with a disk, only a size that has repeated gets passthrough
    mount = open_lane(make_mount(size="256MiB", extra_args=("--disk", str(tmp_path / "disk"))))
    if mount.lane != "passthrough":
        pytest.skip("needs passthrough")
    direct.attach(mount)
    were_direct = []
    for step, flags in enumerate([NEW, NEW_READABLE, NEW]):
        with opened(path := mount.path / f"step_{step}.pt", flags) as fd:
            assert direct.write(fd, DATA) == len(DATA)
        were_direct.append(direct.take_count() > 0)
        wait_until(lambda: not mount.ask("status")["writers"]["open"], "the release")
        with opened(path, os.O_RDONLY) as fd:
            assert direct.read(fd, 2 * len(DATA)) == DATA
        assert not direct.take_count()
    assert were_direct == [True, True, False]
