"""`ckptfs logs`, and what `unsaved` says if all is safe."""

import os
import subprocess
import sys

import pytest

from mount.cli import logs
from mount.cli.main import cli, run
from mount.monitoring import log_format
from mount.system import mounts, run_dir
from tests.mount.cli.test_narrow_terminal import on_terminal
from tests.mount.control.test_permissions import BOB, as_user
from tests.support import harness
from tests.support.waiting import DEADLINE_S


@pytest.fixture
def add_log(tmp_path, monkeypatch):
    """Creates what a failed mount leaves, on a machine that seems to have no mounts."""
    monkeypatch.setenv("CKPTFS_RUN_DIR", str(tmp_path))
    monkeypatch.setattr(mounts, "mounts", list)

    def add(name, data):
        (tmp_path / name).mkdir()
        (tmp_path / name / "log").write_bytes(data)
        return tmp_path / name / "log"

    return add


def test_last_lines_reach_into_the_rotated_log(add_log, capsys):
    add_log("mnt-a", b"3\n4 \x1b[2J \xff\n5").with_suffix(".old").write_text("1\n2\n")
    for arguments, count in ([], 5), (["/mnt/a", "-n4"], 4), (["mnt-a", "-n0"], 0):
        assert run(cli, ["logs", *arguments]) == 0
        lines = ["1", "2", "3", r"4 \x1b[2J \xff", "5"]
        assert capsys.readouterr().out.splitlines() == lines[5 - count :]
    assert run(cli, ["logs", "-n1", "--all"]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 5


def test_errors_name_the_logs_that_exist(add_log, capsys):
    assert run(cli, ["logs"]) == 3
    assert "no ckptfs mounts" in capsys.readouterr().err
    add_log("a", b"")
    ended = add_log("b", b"").parent
    (ended / "lock").touch()
    (ended / "mountpoint").write_text("/b")
    for arguments, status in ([], 2), (["/c"], 3):
        assert run(cli, ["logs", *arguments]) == status
        (line,) = capsys.readouterr().err.splitlines()
        assert "a, b" in line
    run_dir.RunDir("in-foreground").make()
    assert run(cli, ["logs", "in-foreground"]) == 1
    assert "--foreground logs to its standard error" in capsys.readouterr().err


def test_follow_misses_no_line_and_ends_with_the_log(add_log, monkeypatch, capsys):
    path = add_log("a", b"1\n2\nthr")
    monkeypatch.setattr(log_format, "MAX_FILE_BYTES", 1)
    with open(path, "ab", buffering=0) as log:
        steps = iter(
            [
                lambda: log.write(b"ee\n"),
                lambda: (log.write(b"4\n"), log_format.rotate(path), log.write(b"5\n")),
                lambda: (log.write(b"6\n"), path.unlink()),
            ]
        )
        monkeypatch.setattr(logs.time, "sleep", lambda _: next(steps)())
        assert run(cli, ["logs", "-n1", "-f"]) == 0
    assert capsys.readouterr().out.split() == ["2", "three", "4", "5", "6"]


def test_log_of_a_mount_that_fails_runs_and_ends(make_mount, tmp_path):
    mount = make_mount()
    log = mount.run_dir / mount.name / "log"
    running = mount.cli("logs", "--all")
    assert running.stdout
    assert log.read_text().startswith(running.stdout)
    assert not running.stderr
    mount.umount(discard=False)
    assert mount.cli("logs", str(mount.path), "--all").stdout == log.read_text()
    mount.umount()
    store = ("--durable", f"file://{tmp_path}/missing")
    assert mount.cli("mount", str(mount.path), *store, check=False).returncode
    for arguments in [], [str(mount.path)]:
        assert f"{tmp_path}/missing" in mount.cli("logs", *arguments).stdout


def test_unsaved_tells_people_but_not_programs(make_mount, tmp_path):
    mount = make_mount(extra_args=("--durable", f"file://{tmp_path}"))
    with open(mount.path / "a", "wb") as file:
        os.write(file.fileno(), b"x")
        assert not mount.cli("unsaved").stderr
    mount.cli("wait", str(mount.path))
    done = mount.cli("unsaved")
    assert done.stdout == ""
    assert "all is safe" in done.stderr
    assert "all is safe" in " ".join(on_terminal(mount, "unsaved"))
    merged = subprocess.check_output(
        [sys.executable, "-m", "mount.cli.main", "unsaved"],
        stderr=subprocess.STDOUT,
        env=mount.env,
        cwd=harness.REPO_ROOT,
        timeout=DEADLINE_S,
    )
    assert merged == b""


def test_only_the_owner_reads_the_log(mnt_obj):
    status, text = as_user(mnt_obj, BOB)("logs", str(mnt_obj.path))
    assert status == 1
    (line,) = text.splitlines()
    assert "sudo -u root ckptfs" in line
