"""The store identifies the RAM of a killed job, whatever name and path the next start uses."""

import json
import os
import shutil

import pytest

from mount.config import active, loader
from mount.lifecycle import MountBusy
from mount.run.leftovers.other_names import last_start, take_ram
from mount.run.node import places
from mount.run.node.job_mark import JobMark, inode_of
from mount.system.run_dir import RunDir
from tests.mount.run.leftovers.test_leftovers import AT_RISK, in_ram
from tests.mount.run.restart.test_restart_habits import CD, LATEST, kill_when_ready
from tests.mount.run.test_alone import HOURLY
from tests.mount.run.test_cluster import with_etcd
from tests.mount.run.test_directory_is_truth import bare, in_bucket, killed, over, seen_by_all
from tests.support.waiting import wait_until

long, mount = pytest.mark.long, pytest.mark.mount
KILLED = f"{AT_RISK}; echo ready; await never"


def loaded(store, s3=None, **more):
    return loader.load_all(None, {"durable": str(store), **more}, s3 or {})


def left_behind(base, name, store, s3=None, **more):
    """Makes the run directory of an ended job."""
    run, before = RunDir(name, base / "ram"), loaded(store, s3, **more)
    run.make()
    (run.index / "index.sqlite").touch()
    active.save_for_mount(run, before)
    JobMark(store_inode=inode_of(before.settings.store_directory)).write(run)
    return run


def found(base, store, s3=None, **more):
    run = last_start(RunDir("new", base / "ram"), loaded(store, s3, **more).settings)
    return run and run.name


@pytest.fixture
def store(tmp_path):
    (path := tmp_path / "store").mkdir()
    (tmp_path / "link").symlink_to(path)
    return path


def test_the_last_job_of_the_store_is_found(tmp_path, store):
    for time_s, name in enumerate(["z", "last", "last.aside-1"], 1):
        os.utime(left_behind(tmp_path, name, tmp_path / "link").job_mark, (time_s, time_s))
    left_behind(tmp_path, "reader", store, read_only=True)
    left_behind(tmp_path, "mount", store).job_mark.unlink()
    assert found(tmp_path, store) == found(tmp_path, tmp_path / "link") == "last"
    assert found(tmp_path, store, read_only=True) is None


def test_the_ram_of_another_store_is_not_found(tmp_path, store):
    left_behind(tmp_path, "old", link := tmp_path / "link")
    copy = shutil.copytree(store, tmp_path / "copy")
    link.unlink()
    link.symlink_to(copy)
    assert found(tmp_path, copy) is found(tmp_path, link) is None
    left_behind(tmp_path, "bucket", "s3://bucket/a", s3 := {"endpoint_url": "http://127.0.0.1:1"})
    assert found(tmp_path, "s3://bucket/a/", s3) == "bucket"
    assert found(tmp_path, "s3://bucket/a") is found(tmp_path, "s3://bucket/b", s3) is None


def test_the_ram_of_another_user_is_not_found(tmp_path, store, monkeypatch):
    left_behind(tmp_path, "old", store)
    monkeypatch.setattr(os, "getuid", lambda uid=os.getuid(): uid + 1)  # noqa: B008
    assert found(tmp_path, store) is None


def test_the_ram_of_a_job_is_taken_only_after_its_end(tmp_path, store):
    old, new = left_behind(tmp_path, "old", store), RunDir("new", tmp_path / "ram")
    with places.reserved(old), pytest.raises(MountBusy):
        take_ram(new, loaded(store).settings, 0)
    lock_fd = old.lock()  # its daemons
    with pytest.raises(MountBusy, match="ckptfs umount old"):
        take_ram(new, loaded(store).settings, 0)
    os.close(lock_fd)
    assert (old.has_data(), new.has_data()) == (True, False)
    take_ram(new, loaded(store).settings, 0)
    assert (old.has_data(), new.has_data()) == (False, True)


@mount
@with_etcd
@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=long)])
def test_job_with_another_name_and_path_is_warm(site, nodes):
    site.config.write_text(HOURLY)
    (link := site.base / "scratch").symlink_to(site.store)
    place = "--mountpoint", str(site.store)
    killed(site, nodes, AT_RISK, *place, "--name", "train-7", "--durable", str(link))
    script = "cat latest; ckptfs status train-8 > /dev/null"
    seen, output = seen_by_all(site, nodes, script, *place, "--name", "train-8")
    assert (seen, output, bare(site.store, "cat latest")) == ("step_3", "", "step_3")
    assert site.leftovers() == []


@mount
@long
def test_job_with_another_name_is_warm_in_a_bucket(site, rgw):
    site.config.write_text(HOURLY)
    _, options, variables = in_bucket(site, rgw)
    kill_when_ready(site.start(CD + KILLED, *options, "--name", "train-7", **variables))
    assert "resumed step_3" in site.start(CD + LATEST, *options, **variables).succeeds()


@mount
@long
def test_name_that_has_served_another_store_keeps_the_saves_of_both(site):
    site.config.write_text(HOURLY)
    (other := site.base / "other").mkdir()
    kill_when_ready(over(site, KILLED, "--name", "one"))
    script = f"{CD}{KILLED}".replace("save 3", "save 3 other")
    kill_when_ready(site.start(script, "--name", "two", "--durable", str(other)))
    output = over(site, LATEST, "--name", "two").succeeds()
    assert "resumed step_3" in output and str(other) in output
    assert "other" in in_ram(site)


@mount
@long
def test_job_beside_a_live_one_leaves_its_ram_alone(site):
    site.config.write_text(HOURLY)
    script = f"{AT_RISK}; echo ready; await done; ckptfs status one --json > $SHARED/status"
    (first := site.start(CD + script, "--name", "one")).until_printed("ready")
    second = site.start(CD + LATEST, "--name", "two")
    wait_until(lambda: "the end of another `ckptfs run`" in second.whole_output, "the notice")
    site.flag("done")
    first.succeeds()
    assert "resumed step_3" in second.succeeds()
    assert json.loads((site.base / "status").read_text())
    assert bare(site.store, "cat latest") == "step_3"
