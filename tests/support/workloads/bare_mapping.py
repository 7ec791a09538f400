"""Mappings that keep no descriptor, like those of torch.from_file. Python's mmap keeps one."""

import contextlib
import ctypes
import mmap
import os

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p


def bare_mapping(path, size):
    """Creates or extends a file, and yields its bytes."""
    return _mapping(path, size, os.O_RDWR | os.O_CREAT, mmap.MAP_SHARED)


def read_mapping(path):
    """Yields the bytes of a file, mapped as by torch.load(mmap=True)."""
    return _mapping(path, os.stat(path).st_size, os.O_RDONLY, mmap.MAP_PRIVATE)


@contextlib.contextmanager
def _mapping(path, size, flags, sharing):
    fd, length = os.open(path, flags, 0o644), ctypes.c_size_t(size)
    try:
        if os.fstat(fd).st_size < size:
            os.ftruncate(fd, size)
        protection = mmap.PROT_READ | mmap.PROT_WRITE
        address = _libc.mmap(None, length, protection, sharing, fd, ctypes.c_long(0))
        assert address != ctypes.c_void_p(-1).value, os.strerror(ctypes.get_errno())
    finally:
        os.close(fd)
    try:
        yield memoryview((ctypes.c_char * size).from_address(address)).cast("B")
    finally:
        _libc.munmap(ctypes.c_void_p(address), length)
