"""The write of a repair, on a kernel without MADV_POPULATE_READ."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from fs.integrity.repair import WRITE_BYTES, _write_mapped
from mount.system import mounts
from tests.support import harness, seccomp

pytestmark = pytest.mark.mount


def test_repair_keeps_the_times_and_reports_a_full_arena(tmp_path, request):
    harness.mount_tmpfs(tmp_path, f"size={WRITE_BYTES * 3 // 2}")
    request.addfinalizer(lambda: mounts.umount(str(tmp_path), mounts.MNT_DETACH))
    data = memoryview(os.urandom(WRITE_BYTES))
    with (
        ThreadPoolExecutor(1, initializer=seccomp.remove, initargs=seccomp.RHEL_8) as old_kernel,
        open(tmp_path / "file", "w+b") as file,
    ):
        file.truncate(3 * WRITE_BYTES)
        os.utime(fd := file.fileno(), (1, 1))
        old_kernel.submit(_write_mapped, fd, 0, data).result()
        assert (file.read(WRITE_BYTES) == data, os.fstat(fd).st_mtime) == (True, 1)
        for offset in WRITE_BYTES, 2 * WRITE_BYTES:  # room for a half, and for nothing
            assert isinstance(
                old_kernel.submit(_write_mapped, fd, offset, data).exception(), OSError
            )
