"""Whether systemd-logind deletes the files of a mount at a logout."""

import os
import pwd
from pathlib import Path

import pytest

from mount.cli.main import cli, run
from mount.doctor.command import check_logout
from mount.system import logind
from tests.mount.run.node.test_containers import RUN, account

__all__ = ["account"]

NOBODY = pwd.getpwnam("nobody").pw_uid
BASE = Path(f"/dev/shm/ckptfs-{NOBODY}")
MAIN, DROP_IN = "etc/systemd/logind.conf", "systemd/logind.conf.d"
SYSTEMD = """mkdir -p /run/systemd/system /run/systemd/logind.conf.d; mount -t tmpfs none /etc/pam.d
    echo session optional pam_systemd.so > /etc/pam.d/sshd
    echo RemoveIPC=yes > /run/systemd/logind.conf.d/zz.conf"""
PAM, MODULE = "etc/pam.d", "pam_systemd.so"


@pytest.mark.parametrize(
    ("files", "deletes"),
    [
        ({}, True),
        ({MAIN: "[Login]\n#RemoveIPC=yes\n"}, True),
        ({MAIN: "[Login]\n#RemoveIPC=no\n"}, False),
        ({MAIN: "#RemoveIPC=no\n RemoveIPC = yes\n"}, True),
        ({MAIN: "RemoveIPC=Off\n#RemoveIPC=yes\n"}, False),
        ({MAIN: "RemoveIPC=yes", f"usr/lib/{DROP_IN}/a.conf": "RemoveIPC=no"}, False),
        ({f"usr/lib/{DROP_IN}/a.conf": "RemoveIPC=no", f"etc/{DROP_IN}/a.conf": ""}, True),
        ({f"run/{DROP_IN}/b.conf": "RemoveIPC=0", f"etc/{DROP_IN}/a.conf": "RemoveIPC=1"}, False),
        ({"var/lib/systemd/linger/nobody": ""}, False),
        ({"var/lib/systemd/linger/other": "", MAIN: "\udcff"}, True),
        ({f"{PAM}/common-session": f"session optional {MODULE}"}, True),
        ({f"{PAM}/sshd": "@include a", "usr/lib/pam.d/a": f"-session optional {MODULE}"}, True),
        ({f"{PAM}/sshd": f"#-session optional {MODULE}", f"{PAM}/systemd-user": MODULE}, False),
    ],
)
def test_the_configuration_of_logind_decides(files, deletes, tmp_path):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text, errors="surrogateescape")
    assert not logind.deletes_at_logout(BASE, NOBODY, tmp_path)  # systemd does not run
    (tmp_path / "run/systemd/system").mkdir(parents=True)
    assert logind.deletes_at_logout(BASE, NOBODY, tmp_path) == deletes
    assert not logind.deletes_at_logout(BASE, 999, tmp_path)
    assert not logind.deletes_at_logout(Path("/tmp/ckptfs"), NOBODY, tmp_path)


def test_masked_logind_deletes_nothing(tmp_path):
    (units := tmp_path / "run/systemd/system").mkdir(parents=True)
    (units / "systemd-logind.service").symlink_to(os.devnull)
    assert not logind.deletes_at_logout(BASE, NOBODY, tmp_path)


def fake_loginctl(directory, status):
    (directory / "loginctl").write_text(
        f'#!/bin/sh\necho "$@" >> {directory}/calls; echo Access denied >&2; exit {status}\n'
    )
    (directory / "loginctl").chmod(0o755)


@pytest.mark.parametrize(
    ("deletes", "status", "problem"),
    [(False, 1, ""), (True, 0, ""), (True, 1, "Access denied"), (True, None, "No such file")],
)
def test_user_lingers_only_where_a_logout_deletes(tmp_path, monkeypatch, deletes, status, problem):
    if status is not None:
        fake_loginctl(tmp_path, status)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(logind, "deletes_at_logout", lambda *_: deletes)
    told = []
    found = logind.prevent_deletion(BASE, NOBODY, told.append)
    assert problem in found and bool(found) == bool(problem)
    assert len(told) == (status == 0)
    calls = [path.read_text().split()[1:] for path in tmp_path.glob("calls")]
    assert calls == [["enable-linger", str(NOBODY)]] * (deletes and status is not None)


@pytest.mark.mount
@pytest.mark.long
@pytest.mark.parametrize("may_linger", [True, False])
def test_files_stay_out_of_ram_that_a_logout_would_delete(account, may_linger):
    """The account's machine has a /run of its own, and so no D-Bus."""
    fake_loginctl(account.base / "env/bin", int(not may_linger))
    job = "if stat -fc %T $CKPTFS_DIR | grep -q fuse; then echo on-mount; else echo on-bare; fi"

    def run(line):
        line = f"{line} || echo refused"
        output = account.run(line, job, as_root=SYSTEMD)
        return " ".join(output.split())

    over = run(f"{RUN} --over . -- $JOB")
    assert ("on-mount" if may_linger else "on-bare") in over
    assert ("enabled lingering" if may_linger else "RemoveIPC=no") in over
    assert ("on-mount" if may_linger else "refused") in run(f"{RUN} --durable $PWD -- $JOB")
    assert "on-mount" in run(f"{RUN} --durable none -- $JOB")
    assert "on-mount" in run(f"{RUN} --over . --read-only -- $JOB")
    mount = "ckptfs mount ../mnt --size 64MiB --durable $PWD"
    assert ("refused" in run(f"{mount} && ckptfs umount ../mnt")) != may_linger
    assert "refused" not in run(f"{mount} --read-only && ckptfs umount ../mnt")


def test_dry_run_and_doctor_warn_of_a_logout(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(logind, "deletes_at_logout", lambda *_: True)
    assert [finding.level for finding in check_logout()] == ["warn"]
    assert run(cli, ["mount", str(tmp_path), "--size", "64MiB", "--dry-run"]) == 0
    assert "loginctl enable-linger" in " ".join(capsys.readouterr().err.split())
