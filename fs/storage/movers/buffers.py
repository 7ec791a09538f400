"""Buffers that the worker shares with its movers.

Invariant: a mover writes only into such a buffer, never into a backing file. So a mover that is late, or has outlived
its worker, cannot change a file.
"""

import ctypes
import mmap
import os
import weakref
from typing import NamedTuple

from fs.syscalls import memfd_create

MIN_MOVED_BYTES = 1 << 20  # an order for less saves the worker nothing


class SharedBuffer(mmap.mmap):
    """Memory that another process can map by the descriptor `fd`."""

    fd: int


class BufferPlace(NamedTuple):
    """The start of a view in a SharedBuffer. *fd* is valid while the view exists."""

    fd: int
    offset: int


Buffer = SharedBuffer | bytearray


def new_buffer(size_bytes: int) -> Buffer:
    """Returns a buffer of zeros; a private one if the system refuses to share memory."""
    try:
        fd = memfd_create("ckptfs-buffer")
    except OSError:
        return bytearray(size_bytes)
    try:
        os.ftruncate(fd, size_bytes)
        buffer = SharedBuffer(fd, size_bytes)
    except OSError:
        os.close(fd)
        return bytearray(size_bytes)
    buffer.fd = fd
    weakref.finalize(buffer, os.close, fd)
    return buffer


def place_of(view: memoryview) -> BufferPlace | None:
    """Returns where a view that is not empty begins; None if it is not in a SharedBuffer."""
    buffer = view.obj
    if not isinstance(buffer, SharedBuffer):
        return None
    return BufferPlace(buffer.fd, _address(view) - _address(buffer))


def is_movable(view: memoryview) -> bool:
    """Returns whether a mover can fill a view, and whether that is worth an order."""
    return len(view) >= MIN_MOVED_BYTES and isinstance(view.obj, SharedBuffer)


def map_view(fd: int, offset: int, size_bytes: int) -> memoryview:
    """Returns a range of another process's SharedBuffer. It stays mapped until it is deleted."""
    start, flags = offset - offset % mmap.PAGESIZE, mmap.MAP_SHARED | mmap.MAP_POPULATE
    mapping = mmap.mmap(fd, offset + size_bytes - start, flags, offset=start)
    return memoryview(mapping)[offset - start :]


def _address(memory: memoryview | SharedBuffer) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))
