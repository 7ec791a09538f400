"""Supervisors and jobs of the previous release go on after an upgrade has replaced the files of their code."""

from __future__ import annotations

import contextlib
import importlib
import re
import subprocess

import pytest

from mount.system import isolated
from tests.mount.run.lib import JobSite
from tests.mount.run.test_alone import HOURLY, SAVE
from tests.support.waiting import wait_until
from tests.upgrade.installing import code_of, install


def test_each_module_that_the_release_starts_has_a_main(previous):
    top, names = code_of(previous), set(isolated.MOVED)
    for path in top.glob("mount/**/*.py"):
        own = ".".join(path.relative_to(top).with_suffix("").parts)
        starts = re.findall(r'isolated\.command\((?:"([\w.]+)"|__name__)', path.read_text())
        names |= {name or own for name in starts}
    assert "mount.daemon.worker" in names
    for name in names:
        assert callable(importlib.import_module(isolated.MOVED.get(name, name)).main), name


@pytest.mark.mount
@pytest.mark.usefixtures("_nothing_left")
@pytest.mark.parametrize("end", ["killed", "finished"])
def test_job_uploads_after_its_code_is_replaced(tmp_path, monkeypatch, previous, end):
    release = install(tmp_path / "code", previous)

    def start_release(arguments, server, **options):
        return subprocess.Popen([*release, *arguments[1:]], **options)

    monkeypatch.setattr("tests.mount.run.lib.Script", start_release)
    with contextlib.closing(JobSite(tmp_path)) as site:
        site.config.write_text(HOURLY)
        task = site.start(SAVE.format(1) + SAVE.format(2) + "echo ready; await end")
        task.until_printed("ready")
        install(tmp_path / "code")
        if end == "killed":
            task.process.kill()
            task.wait()
        else:
            site.flag("end")
            assert task.succeeds() == "ready\n"
            assert f" checkpoint: {site.store}/step_2" in task.whole_output
        wait_until(lambda: not task.node.pids(), "the end of all processes")
        assert (site.store / "step_2/w.pt").read_text() == "2\n"
        assert not list(task.node.run_dir.glob("job-*"))


@pytest.mark.mount
@pytest.mark.usefixtures("_nothing_left")
def test_failed_job_releases_the_store_after_its_code_is_replaced(tmp_path, monkeypatch, previous):
    release = install(tmp_path / "code", previous)
    monkeypatch.setattr(
        "tests.mount.run.lib.Script",
        lambda words, server, **options: subprocess.Popen([*release, *words[1:]], **options),
    )
    with contextlib.closing(JobSite(tmp_path)) as site:
        task = site.start(SAVE.format(1) + "echo ready; await end; exit 3", "--restart-follows")
        task.until_printed("ready")
        install(tmp_path / "code")
        site.flag("end")
        assert task.wait() == 3, task.output
        assert site.is_released()
