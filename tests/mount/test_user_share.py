"""One user cannot use up the space for names and extended attributes."""

import errno
import os
import subprocess
from pathlib import Path

import pytest

from tests.fs.posix.lib import NOBODY, OTHER, in_child, outcome
from tests.support.harness import Mount
from tests.support.scrape import Scrape
from tests.support.waiting import DEADLINE_S, wait_until

VALUE = b"x" * 60_000


def fill(top: Path, value: bytes = VALUE) -> int:
    """Sets extended attributes until the quota is reached. Returns their number."""
    for number in range(10_000):
        path = top / f"f{number // 2}"
        try:
            path.touch()
            os.setxattr(path, f"user.{number}", value)
        except OSError as error:
            assert error.errno == errno.EDQUOT
            return number
    raise AssertionError("no quota error")


def save(top: Path) -> None:
    (top / "new").mkdir()
    (top / "new/model.pt").write_bytes(b"x" * 1000)
    (top / "new/latest").symlink_to("model.pt")
    (top / "new/model.pt").rename(top / "new/best.pt")
    os.setxattr(top / "new/best.pt", "user.loss", b"0.1")


@pytest.mark.mount
def test_one_user_cannot_stop_the_saves_of_others() -> None:
    mount = Mount.start(extra_args=("--metrics", "127.0.0.1:0"))
    try:
        index = mount.run_dir / mount.name / "index"
        # a smaller filesystem is full sooner
        subprocess.run(
            ["mount", "-o", "remount,size=40m", str(index)], check=True, timeout=DEADLINE_S
        )
        for name, uid in (("greedy", NOBODY), ("other", OTHER)):
            (mount.path / name).mkdir()
            os.chown(mount.path / name, uid, uid)
        greedy, other = mount.path / "greedy", mount.path / "other"
        assert in_child(lambda: fill(greedy), uid=NOBODY) > 200
        # names, directories, symlinks and hard links are refused as well
        for function, *args in (
            (os.mkdir, greedy / "d"),
            (os.symlink, "x" * 4000, greedy / "s"),
            (os.link, greedy / "f0", greedy / "l"),
            (os.mknod, greedy / "n"),
        ):
            assert in_child(lambda f=function, a=args: outcome(f, *a), uid=NOBODY) == "EDQUOT"
        in_child(lambda: save(other), uid=OTHER)
        # statfs, status, metrics and log show it
        assert in_child(lambda: os.statvfs(greedy).f_ffree, uid=NOBODY) == 0
        assert in_child(lambda: os.statvfs(other).f_ffree, uid=OTHER) > 10_000
        status = mount.status()
        assert status["metadata"]["users"][0]["uid"] == NOBODY
        assert f"user {NOBODY} uses most of it" in status["warnings"][0]
        assert Scrape.of(mount).value("ckptfs_metadata_bytes", state="largest_user") > 20 << 20
        assert f"user {NOBODY} cannot add names" in mount.log()
        # deleting files frees the quota
        in_child(lambda: [os.unlink(path) for path in sorted(greedy.iterdir())[1:]], uid=NOBODY)
        (greedy / "f0").unlink()
        wait_until(lambda: not mount.status()["warnings"], "the space of deleted files")
        in_child(lambda: save(greedy), uid=NOBODY)
    finally:
        mount.close()
