"""`ckptfs latest`, `ls` and `rollback` group unknown numbered names as the keeper has learned them."""

import os

import pytest

from tests.mount.cli.test_rollback import roll_back, save, tree, with_store
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount


def test_commands_follow_a_learned_series(make_mount, tmp_path):
    mount = with_store(make_mount, tmp_path, "persist = 'always'")
    run, layout = mount.path / "run", {"G_#.pth": None, "D_#.pth": None, "latest": "G_#.pth"}

    def latest():
        found = mount.cli("latest", "-q", str(run), check=False).stdout
        return list(map(os.path.basename, found.split()))

    def save_at(layout, step):
        """Dates the files, so that no pause of this process falls between them."""
        (staged := run / "tmp").mkdir(parents=True)
        save(staged, layout, step)
        for name in [each.replace("#", str(step)) for each in layout]:
            os.utime(staged / name, (began_s + step / 10,) * 2)
            os.rename(staged / name, run / name)
        staged.rmdir()

    began_s = os.stat(mount.path).st_mtime - 60
    save(run, {"shard_#.pt": None}, 100, 200, 300)
    save_at(layout, 10)
    then = tree(run)
    for step in (20, 30, 40):
        save_at(layout, step)
    wait_until(lambda: latest() == ["D_40.pth", "G_40.pth"], "the lesson")
    save_at({"G_#.pth": None}, 50)
    assert latest() == ["D_40.pth", "G_40.pth"]
    assert "G_50.pth is not complete" in mount.cli("ls", str(run)).stdout
    roll_back(mount, run / "G_10.pth")
    assert tree(run) == then
