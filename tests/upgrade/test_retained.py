"""The checkpoints that release 0.9.0 has retained stay, although a deleted run no longer keeps its keys."""

import shutil
import time

import pytest

from tests.upgrade.installing import PREVIOUS, install

RULE = '[[rules]]\npath = "runs"\nretain = "all"\n'
RETAINED = ["runs/deleted/step_1", "runs/deleted/step_2", "runs/rotated/step_1"]


def weights(path):
    return path.encode() * 5000


@pytest.mark.parametrize("store", ["directory", pytest.param("s3", marks=pytest.mark.long)])
def test_retained_checkpoints_are_listed_and_restored(site, tmp_path, store):
    this_release, site.command = site.command, install(tmp_path / "code", PREVIOUS)
    site.settings = f"replicas = 0\n{RULE}"
    old = site.mount("a", "cluster", store)
    for path in (*RETAINED, "runs/rotated/step_2"):
        (old.path / path).mkdir(parents=True)
        (old.path / path / "model.pt").write_bytes(weights(path))
        old.run("wait")
    shutil.rmtree(old.path / "runs/rotated/step_1")
    shutil.rmtree(old.path / "runs/deleted")
    old.run("wait")
    old.run("umount")

    site.command, site.settings = this_release, f"trash_s = 1\n{site.settings}"
    new = site.mount("b", "cluster", store)
    new.run("wait")
    time.sleep(2.5)  # without the rule, the trash would expire
    assert [path.parent.name for path in new.path.rglob("model.pt")] == ["step_2"]
    listed = new.json("ls --store")["retained"]
    assert sorted(key for one in listed for key in one["keys"]) == RETAINED
    for path in RETAINED:
        new.run("restore", path=path)
        assert (new.path / path / "model.pt").read_bytes() == weights(path)
