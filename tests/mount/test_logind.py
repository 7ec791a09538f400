"""Whether systemd-logind deletes the files of a mount at a logout."""

import pwd
from pathlib import Path

import pytest

from mount.cli.main import cli, run
from mount.doctor.command import check_logout
from mount.system import logind

NOBODY = pwd.getpwnam("nobody").pw_uid
BASE = Path(f"/dev/shm/ckptfs-{NOBODY}")
MAIN, DROP_IN = "etc/systemd/logind.conf", "systemd/logind.conf.d"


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


def test_mount_and_doctor_warn_of_a_logout(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(logind, "deletes_at_logout", lambda *_: True)
    assert [finding.level for finding in check_logout()] == ["warn"]
    assert run(cli, ["mount", str(tmp_path), "--size", "64MiB", "--dry-run"]) == 0
    assert "loginctl enable-linger" in " ".join(capsys.readouterr().err.split())
