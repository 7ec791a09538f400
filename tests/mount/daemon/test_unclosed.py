"""Files that are not closed through the mount, on a single mount with an object store."""

import contextlib
import os
import zipfile

import pytest

from tests.support.disk import Disk, durable_mount
from tests.support.harness import why_no_passthrough
from tests.support.waiting import wait_until


@pytest.mark.skipif(bool(why_no_passthrough()), reason="only passthrough outlives a mount")
def test_writes_through_an_earlier_mount_are_uploaded(make_mount, tmp_path):
    disk = Disk(tmp_path)
    mount = durable_mount(make_mount, disk)
    path, stored = mount.path / "data.bin", disk.path / "data.bin"
    with contextlib.ExitStack() as stack:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT)
        stack.callback(close_quietly, fd)
        os.write(fd, b"before")
        mount.kill_supervisor()
        mount.mount(size="128MiB", extra_args=disk.option)
        mount.cli("wait", str(mount.path))
        mount.wait_new_worker(mount.kill_worker())
        mount.cli("evict", str(path), check=False)
        assert path.stat().st_size == 6
        os.write(fd, b" and after")
        assert path.stat().st_size == 16
        assert os.getxattr(path, "user.ckptfs.state") == b"writing"
    wait_until(lambda: stored.read_bytes() == b"before and after", "the upload")


def close_quietly(fd):
    with contextlib.suppress(OSError):  # its mount is dead
        os.close(fd)


def test_a_reopened_and_leaked_save_becomes_durable(make_mount, tmp_path):
    disk = Disk(tmp_path)
    path = durable_mount(make_mount, disk).path / "step_1.npz"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("weights.npy", os.urandom(100_000))
    wait_until(lambda: os.getxattr(path, "user.ckptfs.state") != b"writing", "the release")
    with open(path, "ab"):
        wait_until(lambda: os.getxattr(path, "user.ckptfs.state") == b"durable", "the upload")
        assert (disk.path / path.name).read_bytes() == path.read_bytes()


def test_wait_takes_the_lines_of_a_reopened_log(make_mount, tmp_path):
    disk = Disk(tmp_path)
    mount = durable_mount(make_mount, disk)
    for count in 1, 2:
        with open(mount.path / "loss.csv", "ab") as log:
            log.write(b"line\n")
        mount.cli("wait", str(mount.path))
        assert (disk.path / "loss.csv").read_bytes() == b"line\n" * count


def test_drain_uploads_open_logs_and_no_other_open_file(make_mount, tmp_path):
    disk = Disk(tmp_path)
    mount = durable_mount(make_mount, disk)
    os.close(os.open(mount.path / "DONE", os.O_RDONLY | os.O_CREAT))
    with open(mount.path / "train.log", "wb", 0) as log, open(mount.path / "a.pt", "wb", 0) as save:
        log.write(b"line\n")
        save.write(b"half")
        mount.ask("drain")
        assert (disk.path / "train.log").read_bytes() == b"line\n"
        assert (disk.path / "DONE").exists()
        assert not (disk.path / "a.pt").exists()
