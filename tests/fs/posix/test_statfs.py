"""statfs reports size and free space of the arena."""

import os

from tests.fs.posix.lib import Opened, write_file
from tests.support.waiting import DEADLINE_S

MIB = 1 << 20


def free_bytes(path):
    got = os.statvfs(path)
    return got.f_bavail * got.f_frsize


def test_statfs_reports_the_size_of_the_arena(mnt_obj):
    got = os.statvfs(mnt_obj.path)
    assert got.f_blocks * got.f_frsize == mnt_obj.status()["arena"]["size_bytes"] == 4 << 30
    assert got.f_bfree <= got.f_blocks
    assert got.f_bavail == got.f_bfree
    assert got.f_namemax == 255


def test_write_uses_space_and_unlink_frees_it(ckpt):
    before = free_bytes(ckpt)
    path = write_file(ckpt / "f", b"x" * (32 * MIB))
    during = free_bytes(ckpt)
    # the index may grow meanwhile, and files of earlier tests may be freed
    assert 31 * MIB < before - during < 40 * MIB
    os.unlink(path)
    assert abs(free_bytes(ckpt) - before) < MIB


def test_truncate_and_rename_over_a_file_free_space(ckpt):
    before = free_bytes(ckpt)
    path = write_file(ckpt / "f", b"x" * (16 * MIB))
    os.truncate(path, 0)
    assert abs(free_bytes(ckpt) - before) < MIB
    write_file(path, b"x" * (16 * MIB))
    write_file(ckpt / "g", b"")
    os.rename(ckpt / "g", path)
    assert abs(free_bytes(ckpt) - before) < MIB


def test_unlinked_open_file_uses_space_until_its_close(ckpt):
    before = free_bytes(ckpt)
    path = write_file(ckpt / "f", b"x" * (16 * MIB))
    with Opened(path) as fd:
        os.unlink(path)
        assert before - free_bytes(ckpt) >= 16 * MIB
        assert os.pread(fd, 1, 0) == b"x"
    from tests.support.harness import wait_until

    # RELEASE is asynchronous.
    wait_until(
        lambda: abs(free_bytes(ckpt) - before) < MIB, "the space of an unlinked file to return"
    )


def test_inodes_are_counted(ckpt):
    """Inodes that earlier tests have deleted may still be freed during this test."""

    def used():
        status = os.statvfs(ckpt)
        assert 0 < status.f_ffree < status.f_files
        return status.f_files - status.f_ffree

    def create(step):
        before = used()
        for number in range(50):
            write_file(ckpt / f"{step}-{number}", b"")
        return used() - before

    assert any(create(step) == 50 for step in range(10))


def test_df_shows_the_mount(mnt_obj):
    import subprocess

    done = subprocess.run(
        ["df", "-B1", "--output=size,target", str(mnt_obj.path)],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=True,
    )
    size, target = done.stdout.splitlines()[1].split()
    assert (int(size), target) == (4 << 30, str(mnt_obj.path))
