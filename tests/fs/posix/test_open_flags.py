"""Flags of open(2) whose result POSIX leaves open."""

import os

from tests.fs.posix.lib import write_file


def test_o_trunc_without_write_access_empties_the_file(ckpt):
    path = write_file(ckpt / "f", b"gone")
    os.close(os.open(path, os.O_RDONLY | os.O_TRUNC))
    assert path.stat().st_size == 0
    assert path.read_bytes() == b""
