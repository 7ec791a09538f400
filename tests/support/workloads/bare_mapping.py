"""A shared mapping that keeps no descriptor, like that of torch.from_file. Python's mmap keeps one."""

import contextlib
import ctypes
import mmap
import os

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p


@contextlib.contextmanager
def bare_mapping(path, size):
    """Creates or extends a file, and yields its bytes."""
    fd, length = os.open(path, os.O_RDWR | os.O_CREAT, 0o644), ctypes.c_size_t(size)
    try:
        if os.fstat(fd).st_size < size:
            os.ftruncate(fd, size)
        protection = mmap.PROT_READ | mmap.PROT_WRITE
        address = _libc.mmap(None, length, protection, mmap.MAP_SHARED, fd, ctypes.c_long(0))
        assert address != ctypes.c_void_p(-1).value, os.strerror(ctypes.get_errno())
    finally:
        os.close(fd)
    try:
        yield memoryview((ctypes.c_char * size).from_address(address)).cast("B")
    finally:
        _libc.munmap(ctypes.c_void_p(address), length)
