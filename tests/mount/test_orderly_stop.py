"""Stops that do not come from `ckptfs umount`: umount(8), fusermount3 and signals. They store the files first."""

import os
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from mount.daemon.supervision.signals import SHUTDOWN_SIGNAL
from mount.system import mount_helper, mounts
from tests.mount.test_drain import wait_for_end
from tests.support.disk import Disk, MakeMount, durable_mount
from tests.support.harness import Mount, pid_alive
from tests.support.waiting import DEADLINE_S, wait_until

MNT_FORCE = 1


def with_pending_file(make_mount: MakeMount, disk: Disk, **settings: object) -> Mount:
    mount = durable_mount(make_mount, disk, **settings)
    disk.go_offline()
    (mount.path / "a").write_bytes(b"a")
    return mount


def wait_for_line(mount: Mount, text: str) -> None:
    wait_until(lambda: text in mount.log(), f"{text!r} in the log")


@pytest.mark.parametrize("way", ["path", "symlink", "helper"])
def test_umount_8_returns_when_files_are_stored(make_mount, disk, tmp_path, way) -> None:
    mount = with_pending_file(make_mount, disk)
    supervisor, link = mount.supervisor_pid, tmp_path / "link"
    link.symlink_to(mount.path)
    commands = {
        "path": ["umount", f"{mount.path}/"],
        "symlink": ["umount", link],
        "helper": [mount_helper.install(tmp_path)[1], mount.path],
    }
    umount = subprocess.Popen(commands[way], env=mount.env)
    with pytest.raises(subprocess.TimeoutExpired):
        umount.wait(1.5)
    (mount.path / "b").write_bytes(b"b")  # the mount still works
    disk.go_online()
    assert umount.wait(DEADLINE_S) == 0
    assert (disk.path / "a").read_bytes() + (disk.path / "b").read_bytes() == b"ab"
    wait_for_end(mount, supervisor)


def test_other_calls_do_not_wait_for_the_store(make_mount, disk, tmp_path) -> None:
    mount = with_pending_file(make_mount, disk)
    helper = mount_helper.install(tmp_path)[1]
    (bound := tmp_path / "bound").mkdir()
    script = """stat -f $1
        for umount in umount $3; do mount --bind $1 $2; $umount $2; done
        unshare --mount umount $1
        $3 $1 -l"""
    command = ["sh", "-ec", script, "-", mount.path, bound, helper]
    subprocess.run(command, env=mount.env, check=True, timeout=DEADLINE_S)
    assert not os.path.ismount(mount.path)


def take_device_number(mount, device) -> None:
    """Mounts FUSE filesystems without a daemon until one has a free number. The harness removes them."""
    for _ in range(32):  # a filesystem of another test may get it instead
        if Path("/sys/class/bdi", device).exists():
            return
        with open("/dev/fuse", "r+b", buffering=0) as fuse:
            options = f"fd={fuse.fileno()},rootmode=40000,user_id=0,group_id=0"
            command = (
                "mount",
                "-it",
                "fuse",
                "-o",
                options,
                "other",
                tempfile.mkdtemp(dir=mount.base),
            )
            subprocess.run(command, pass_fds=[fuse.fileno()], check=True)


@pytest.mark.parametrize("is_number_reused", [False, True])
def test_last_close_after_a_lazy_unmount_is_stored(make_mount, disk, is_number_reused) -> None:
    mount = durable_mount(make_mount, disk)
    device = mounts.info_at(str(mount.path)).device
    supervisor, worker = mount.supervisor_pid, mount.worker_pid
    disk.go_offline()
    sender, receiver = socket.socketpair()
    with sender, receiver:  # they hold the file until the worker cannot read its release
        with open(mount.path / "a", "wb") as file:
            mounts.umount(str(mount.path), mounts.MNT_DETACH)
            socket.send_fds(sender, [b"file"], [file.fileno()])
            # after the opener's close, only the release shows the end of another process's writes
            writer = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=file)
        writer.communicate(b"a", DEADLINE_S)
        os.kill(worker, signal.SIGSTOP)
        wait_until(lambda: ") T " in Path(f"/proc/{worker}/stat").read_text(), "its stop")
    if is_number_reused:
        take_device_number(mount, device)
    os.kill(worker, signal.SIGCONT)
    wait_for_line(mount, "draining for as long as it advances")
    disk.go_online()
    wait_for_end(mount, supervisor)
    assert (disk.path / "a").read_bytes() == b"a"
    assert "everything is durable" in mount.log()


def test_forced_unmount_stores_no_half_written_file(make_mount, disk) -> None:
    mount = durable_mount(make_mount, disk)
    supervisor = mount.supervisor_pid
    (mount.path / "a").write_bytes(b"whole")
    mount.cli("wait", str(mount.path))
    fd = os.open(mount.path / "a", os.O_WRONLY | os.O_TRUNC)
    os.write(fd, b"ha")
    mounts.umount(str(mount.path), MNT_FORCE | mounts.MNT_DETACH)
    wait_for_end(mount, supervisor)
    with pytest.raises(OSError, match="not connected"):
        os.close(fd)
    assert (disk.path / "a").read_bytes() == b"whole"
    assert "not durable: a (it is open for writing)" in mount.log()


def test_save_that_the_shutdown_has_killed_is_not_stored(make_mount, disk) -> None:
    mount = durable_mount(make_mount, disk)
    supervisor = mount.supervisor_pid
    save = "import os, sys; file = open(sys.argv[1], 'wb', 0); file.write(sys.argv[2].encode() * 99999); "
    last = mount.path / "last.pt"
    subprocess.run([sys.executable, "-c", f"{save}file.close()", last, "whole"], check=True)
    mount.cli("wait", str(mount.path))
    subprocess.run(
        [sys.executable, "-c", f"{save}os.kill(os.getpid(), 15)", last, "ha"], check=False
    )
    os.kill(supervisor, SHUTDOWN_SIGNAL)
    wait_for_end(mount, supervisor)
    assert (disk.path / "last.pt").read_bytes() == b"whole" * 99999


def test_log_names_all_files_that_stay_in_ram(make_mount, disk) -> None:
    mount = with_pending_file(make_mount, disk, umount_drain_s=0.2)
    supervisor = mount.supervisor_pid
    for number in range(30):
        (mount.path / f"f{number}").write_bytes(b"f")
    mounts.umount(str(mount.path))
    wait_for_end(mount, supervisor)
    log = mount.log(1 << 20)
    assert all(f"not durable: f{number} (" in log for number in range(30))
    assert "only on this node: 31" in log


@pytest.mark.parametrize("command", ["mount", "umount"])
def test_command_takes_over_from_the_last_drain(make_mount, disk, command) -> None:
    mount = with_pending_file(make_mount, disk)
    supervisor = mount.supervisor_pid
    mounts.umount(str(mount.path))
    wait_for_line(mount, "draining for")
    if command == "umount":
        assert mount.cli("umount", str(mount.path), "--no-drain", check=False).returncode == 6
    else:
        mount.cli(
            "mount",
            str(mount.path),
            "--name",
            mount.name,
            "--size",
            "128MiB",
            *disk.option,
            check=False,
        )
    assert not pid_alive(supervisor)


def test_uploads_go_on_after_the_unmount_of_a_shutdown(make_mount, disk) -> None:
    """The signal of the stop unit and the SIGTERM of a service are one request to stop, and not two."""
    mount = with_pending_file(make_mount, disk)
    supervisor = mount.supervisor_pid
    os.kill(supervisor, SHUTDOWN_SIGNAL)
    wait_for_line(mount, "draining for")
    os.kill(supervisor, signal.SIGTERM)
    # the default time for applications ends, and that for uploads does not
    wait_until(lambda: not os.path.ismount(mount.path), "the unmount")
    wait_until(lambda: mount.ask("status"), "the worker's answer")
    disk.go_online()
    wait_for_end(mount, supervisor)
    assert (disk.path / "a").read_bytes() == b"a"
