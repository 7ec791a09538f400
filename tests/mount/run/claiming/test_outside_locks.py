"""Only an exclusive lock outside the mount makes an update wait for the store."""

import fcntl
import subprocess

import pytest

from fs.posix.holdings import has_lock_outside


def is_found(path, operation):
    with open(path, "w+") as file:
        fcntl.flock(file, operation)
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[file.fileno()]) as holder:
            return has_lock_outside(holder.pid)


def test_only_an_exclusive_lock_counts(tmp_path):
    operations = fcntl.LOCK_UN, fcntl.LOCK_SH, fcntl.LOCK_EX
    assert [is_found(tmp_path / "lock", one) for one in operations] == [False, False, True]


@pytest.mark.mount
def test_a_lock_in_the_mount_does_not_count(mnt_obj):
    lock = mnt_obj.path / "lock"
    assert not is_found(lock, fcntl.LOCK_EX)
    lock.unlink()
