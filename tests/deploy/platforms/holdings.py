"""The files that a process has open, as /proc shows them. The platform `linux5.10` has no inode numbers there."""

import os

from fs.posix.holdings import holdings_by_process


def test_only_writable_descriptors_of_the_mount_are_held(make_mount, tmp_path):
    directory = make_mount(size="64MiB").path
    before = holdings_by_process([os.getpid()])[os.getpid()].opened
    (directory / "read").touch()
    with (
        open(directory / "written", "w") as file,
        open(directory / "read"),
        open(tmp_path / "other", "w"),
    ):
        opened = holdings_by_process([os.getpid()])[os.getpid()].opened
        assert opened == before | {os.fstat(file.fileno()).st_ino}
