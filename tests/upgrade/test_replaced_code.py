"""Jobs and mounts go on after an upgrade has replaced the files of their code."""

import contextlib
import importlib
import os
import re
import signal
import subprocess

import pytest

from tests.mount.run.lib import JobSite
from tests.mount.run.node.test_signals import state_of
from tests.mount.run.test_alone import HOURLY, SAVE
from tests.support.tiers import only_long
from tests.support.waiting import wait_until
from tests.upgrade.installing import code_of, copy_checkout, install

# Jobs import modules of each of these folders late.
MOVED = "fs.storage", "replicator.cluster", "mount.cli.checkpoints", "mount.run.restart"
# The status of its own mount takes longer than a job needs to read its code.
READY = 'ckptfs status "$CKPTFS_DIR" > /dev/null; echo ready; '


@pytest.fixture(scope="module")
def next_release(tmp_path_factory):
    """A working copy of this checkout, in which internal modules have other names."""
    top = tmp_path_factory.mktemp("next")
    copy_checkout(top)
    names = re.compile(rf"\b({'|'.join(MOVED)})\b")
    for path in top.rglob("*.py"):
        if names.search(text := path.read_text()):
            path.write_text(names.sub(r"\1_moved", text))
    for name in MOVED:
        folder = top / name.replace(".", "/")
        folder.rename(f"{folder}_moved")
    return top


def replace(link, target):
    link.unlink()
    link.symlink_to(target)


@pytest.fixture
def jobs(tmp_path, monkeypatch, _nothing_left):
    """A site whose jobs run the installation `code`."""
    command = install(tmp_path / "code")
    monkeypatch.setattr(
        "tests.mount.run.lib.Script",
        lambda words, server, **options: subprocess.Popen([*command, *words[1:]], **options),
    )
    with contextlib.closing(JobSite(tmp_path)) as site:
        site.config.write_text(HOURLY)
        yield site


def check_end(site, task, step):
    wait_until(lambda: not task.node.pids(), "the end of all processes")
    assert (site.store / f"step_{step}/w.pt").read_text() == f"{step}\n"
    assert not list(task.node.run_dir.glob("job-*"))


def test_each_module_that_the_release_starts_has_a_main(previous):
    top, names = code_of(previous), {"mount.run.leaving.guard"}
    for path in top.glob("mount/**/*.py"):
        own = ".".join(path.relative_to(top).with_suffix("").parts)
        starts = re.findall(r'isolated\.command\(\s*(?:"([\w.]+)"|__name__)', path.read_text())
        names |= {name or own for name in starts}
    assert "mount.daemon.worker" in names
    # Only a `ckptfs mount` of 0.9.0 starts it, and that is unmounted for this upgrade (docs/changelog.md).
    names.discard("mount.cli.remount")
    # A mount or a job of 0.9.0 starts its agent from the old installation, which stays until both have ended.
    names.discard("mount.daemon.bootstrap.agent")
    # Only the removed modes of `ckptfs bench` start these.
    names = {name for name in names if not name.startswith("mount.bench.mounts.")}
    for name in names:
        assert callable(importlib.import_module(name).main), name


@pytest.mark.mount
def test_failed_job_releases_the_store(jobs, next_release):
    task = jobs.start(SAVE.format(1) + READY + "await end; exit 3", "--restart-follows")
    task.until_printed("ready")
    replace(jobs.base / "code", next_release)
    jobs.flag("end")
    assert task.wait() == 3, task.output
    assert jobs.is_released()


@pytest.mark.mount
@pytest.mark.long
@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=pytest.mark.services)])
def test_job_outlives_its_workers_and_uploads(jobs, next_release, nodes):
    scripts = dict.fromkeys(nodes, READY + "await go")
    scripts["a"] = SAVE.format(1) + READY + "await go; " + SAVE.format(2)
    tasks = jobs.start_step(scripts)
    for task in tasks:
        task.until_printed("ready")
    replace(jobs.base / "code", next_release)
    first = tasks[0]
    # The standby has the old code. If it dies too, the supervisor starts the new code.
    for victims in (["worker_pid"], ["standby_pid", "worker_pid"]):
        wait_until(lambda: state_of(first)["standby_pid"], "the standby")
        pids = [state_of(first)[name] for name in victims]
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        wait_until(lambda dead=(None, *pids): state_of(first)["worker_pid"] not in dead, "a worker")
    jobs.flag("go")
    for task in tasks:
        assert "Traceback" not in task.succeeds()
    assert f" checkpoint: {jobs.store}/step_2" in first.whole_output
    check_end(jobs, first, 2)


@pytest.mark.mount
@pytest.mark.parametrize("release", ["previous", only_long("this")])
def test_guard_uploads_after_a_kill(jobs, previous, request, release):
    if release == "previous":
        install(jobs.base / "code", previous)
    new = code_of(None) if release == "previous" else request.getfixturevalue("next_release")
    task = jobs.start(SAVE.format(1) + SAVE.format(2) + "echo ready; await end")
    task.until_printed("ready")
    replace(jobs.base / "code", new)
    task.process.kill()
    task.wait()
    check_end(jobs, task, 2)


@pytest.mark.long
def test_mount_outlives_its_worker_and_restarts(site, tmp_path, next_release):
    site.command = install(tmp_path / "code")
    mount = site.mount("a", "directory")
    replace(tmp_path / "code", next_release)
    mount.wait_new_worker(mount.kill_worker())
    for name in ("old", "new"):
        (mount.path / name).write_text(name)
        mount.run("wait")
        assert (site.store / name).read_text() == name
        mount.run("restart")
    assert "Traceback" not in mount.log()
