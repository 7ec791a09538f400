"""Tests the system calls that some builds of Python lack."""

import errno
import os

import pytest

from fs.syscalls import copy_file_range, memfd_create


def test_copy_between_memory_files_without_help_from_os(monkeypatch):
    for name in ("memfd_create", "copy_file_range", "MFD_CLOEXEC"):
        monkeypatch.delattr(os, name, raising=False)
    with open(memfd_create("a"), "rb") as first, open(memfd_create("b"), "rb") as second:
        source, target, far = first.fileno(), second.fileno(), 5 << 30
        assert not os.get_inheritable(source)
        os.pwrite(source, b"abcdef", 0)
        assert copy_file_range(source, target, 1 << 32, 2, far) == 4
        assert os.pread(target, 10, far) == b"cdef"
        assert [copy_file_range(source, target, 4) for _ in range(3)] == [4, 2, 0]
        assert os.pread(target, 6, 0) == b"abcdef"
        with pytest.raises(OSError) as caught:
            copy_file_range(source, -1, 1)
        assert caught.value.errno == errno.EBADF
