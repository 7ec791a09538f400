"""Commands without a path use the only mount."""

import json
import os

import pytest

from mount.cli.main import cli, run
from mount.console.output import only_mount
from mount.system import mounts, run_dir


@pytest.fixture
def add_mount(tmp_path, monkeypatch):
    """Creates run directories, on a machine that seems to have no other mounts."""
    monkeypatch.setenv("CKPTFS_RUN_DIR", str(tmp_path))
    monkeypatch.setattr(mounts, "mounts", list)
    locks = []

    def add(name, *, runs=True):
        directory = run_dir.RunDir(name)
        directory.make()
        directory.mountpoint_file.write_text(f"/{name}")
        if runs:
            locks.append(directory.lock())

    yield add
    for lock in locks:
        os.close(lock)


@pytest.mark.parametrize("command", ["unsaved", "top", "access-log", "scrub"])
def test_no_mount_or_several_are_one_line(add_mount, capsys, command):
    assert run(cli, [command]) == 3
    (line,) = capsys.readouterr().err.splitlines()
    assert "no ckptfs mounts; start one with `ckptfs mount" in line
    add_mount("a")
    add_mount("b")
    assert run(cli, [command]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "several mounts: name one of /a, /b" in line


def test_an_ended_mount_counts_only_if_none_runs(add_mount):
    add_mount("ended", runs=False)
    assert only_mount() == "/ended"
    add_mount("running")
    assert only_mount() == "/running"


def test_commands_use_the_only_mount(mnt_obj):
    assert str(mnt_obj.path) in mnt_obj.cli("top").stdout


def test_unsaved_uses_the_only_mount(make_mount, tmp_path):
    mount = make_mount(extra_args=("--durable", f"file://{tmp_path}"))
    assert json.loads(mount.cli("unsaved", "--json").stdout)["path"] == str(mount.path)


def test_a_mount_that_still_starts_is_not_mounted(add_mount, capsys):
    add_mount("starting")
    assert run(cli, ["status", "starting", "--json"]) == 3
    assert json.loads(capsys.readouterr().out)["state"] == "unmounted"
