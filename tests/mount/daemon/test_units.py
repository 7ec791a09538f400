"""The transient units that order a mount in systemd's shutdown. tests/deploy/platforms/reboots.py runs them."""

import subprocess

import pytest

from mount.daemon.supervision import units
from tests.frameworks.lib import need_command


@pytest.mark.parametrize(
    ("cgroups", "unit"),
    [
        ("0::/system.slice/system-ckptfs.slice/ckptfs@ckpt.service", "ckptfs@ckpt.service"),
        ("4:memory:/\n1:name=systemd:/system.slice/ckpt.mount\n0::/", "ckpt.mount"),
        ("0::/user.slice/user-0.slice/session-3.scope", "session-3.scope"),
        ("0::/user.slice/user-7.slice/user@7.service/app.slice/terminal.service", "user.slice"),
        (
            "0::/machine.slice/machine-a.scope/payload/system.slice/slurmd.service/job",
            "slurmd.service",
        ),
        ("0::/", ""),
    ],
)
def test_unit_comes_from_the_cgroup(cgroups: str, unit: str) -> None:
    assert units.unit_in(cgroups) == unit


def test_names_of_mount_units_are_those_of_systemd() -> None:
    need_command("systemd-escape")
    paths = ["/", "/fsx", "/mnt/shared-fs/a b", "/.hidden/.x", "/größe/a\\b:c_d", "/50%"]
    names = subprocess.check_output(
        ["systemd-escape", "--path", "--suffix=mount", *paths], text=True
    )
    assert [units.mount_unit(path) for path in paths] == names.split()


def test_store_needs_the_filesystems_of_a_link_and_its_target(tmp_path) -> None:
    (tmp_path / "link").symlink_to("/not/mounted/yet")
    names = set(units.mounts_above([f"{tmp_path}/link/store"]))
    assert {"not.mount", "not-mounted-yet-store.mount", units.mount_unit(str(tmp_path))} <= names
