"""Flags of open(2) whose result POSIX leaves open."""

import os

from tests.fs.posix.lib import write_file


def test_o_trunc_without_write_access_keeps_the_contents(ckpt):
    """An exception: tmpfs empties the file."""
    path = write_file(ckpt / "f", b"kept")
    os.close(os.open(path, os.O_RDONLY | os.O_TRUNC))
    assert path.stat().st_size == 4
    assert path.read_bytes() == b"kept"
