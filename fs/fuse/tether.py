"""The tether: a descriptor on the mount that the processes of a job inherit.

The kernel closes it when a process exits, and waits for the answer to that FLUSH. Meanwhile /proc shows the exit
status, which the parent cannot collect yet. That needs no privileges.

Invariants:
- Its empty file is in no listing, index or store. It has no state, so it survives the worker.
- No answer is ENOSYS: the kernel would stop sending that request for all files.
"""

import contextlib
import errno
import fcntl
import os
import stat
import struct
from collections.abc import Iterator
from pathlib import Path

from fs.fuse import protocol
from fs.types import FH_INO_MASK, ROOT_INO

NAME = ".ckptfs-tether"
NODE = FH_INO_MASK + 1  # no file has this node id
LOWEST_FD = 500  # scripts redirect low numbers, and 200 for flock

_GETXATTR = 22
_LOOKED_UP = NAME.encode() + b"\0"
_ATTRIBUTES = struct.pack("<Q52xII20x", NODE, stat.S_IFREG | 0o444, 1)  # ino, mode, nlink
_ANSWERS = {
    protocol.LOOKUP: struct.pack("<Q32x", NODE) + _ATTRIBUTES,
    protocol.GETATTR: bytes(16) + _ATTRIBUTES,
    protocol.OPEN: bytes(16),
    protocol.READ: b"",
    protocol.FLUSH: b"",
    protocol.RELEASE: b"",
}


def answer(request: memoryview, *, is_needed: bool) -> bytes | None:
    """Returns the reply to a request for the tether; None for any other request."""
    _, opcode, unique, node = protocol.REQUEST_HEADER.unpack_from(request)
    is_top_name = opcode == protocol.LOOKUP and node == ROOT_INO
    if node != NODE and not (
        is_top_name and request[protocol.REQUEST_HEADER_BYTES :] == _LOOKED_UP
    ):
        return None
    if opcode == protocol.OPEN and (protocol.open_access(request) or not is_needed):
        return protocol.error_reply(unique, errno.EPERM)
    if opcode in _ANSWERS:
        return protocol.reply(unique, _ANSWERS[opcode])
    return protocol.error_reply(unique, errno.ENODATA if opcode == _GETXATTR else errno.EPERM)


@contextlib.contextmanager
def inherited(mountpoint: Path) -> Iterator[None]:
    """Leaves the tether to the processes that start in the block, if the mount needs it."""
    with opened(mountpoint) as fd, passed_on(fd):
        yield


@contextlib.contextmanager
def opened(mountpoint: Path) -> Iterator[int | None]:
    """Yields the tether, if the mount needs it."""
    with contextlib.ExitStack() as stack:
        fd = None
        # a mount that needs a tether and gets none has a warning in its status
        with contextlib.suppress(OSError):
            fd = os.open(mountpoint / NAME, os.O_RDONLY)
            stack.callback(_close, fd)
            os.close(os.dup(fd))  # the worker counts it from its first FLUSH
        yield fd


@contextlib.contextmanager
def passed_on(fd: int | None) -> Iterator[None]:
    """Leaves the result of `opened` to the processes that start in the block."""
    with contextlib.ExitStack() as stack:
        if fd is not None:
            with contextlib.suppress(OSError):
                lowest = min(LOWEST_FD, os.sysconf("SC_OPEN_MAX") // 2)
                stack.callback(_close, fcntl.fcntl(fd, fcntl.F_DUPFD, lowest))
        yield


def _close(fd: int) -> None:
    with contextlib.suppress(OSError):  # the mount has ended
        os.close(fd)
