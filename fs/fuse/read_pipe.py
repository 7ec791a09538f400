"""Answers reads by splice(2), so that the bytes are copied once and never enter this process.

Invariants:
- The device receives a reply as a whole or not at all. So a worker that dies in between leaves the request unanswered.
- The pipe is empty between two replies. After any failure it is replaced.
- No call waits: a reply that might not fit into the pipe is left to the caller.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from mmap import PAGESIZE

from fs.fuse import protocol

PIPE_BYTES = 1 << 20  # the kernel's default limit without CAP_SYS_RESOURCE
MIN_SPLICE_BYTES = 64 << 10  # copying fewer bytes is cheaper than the additional system calls


class ReadPipe:
    """A pipe that holds one reply: its header, and references to pages of a backing file."""

    def __init__(self) -> None:
        self._ends: tuple[int, int] | None = None
        self._pages = 0

    def fill(self, unique: int, fd: int, offset: int, size: int) -> int:
        """Puts the reply to a read of *fd* into the pipe. Returns its length; 0: the caller has to copy the bytes."""
        if size < MIN_SPLICE_BYTES:
            return 0
        try:
            _, inlet = self._ends or self._open()
            count = min(size, os.fstat(fd).st_size - offset)
            # the header and each page that the range touches take one slot
            slots = 1 + -(-(offset % PAGESIZE + count) // PAGESIZE)
            if count < MIN_SPLICE_BYTES or slots > self._pages:
                return 0
            length = protocol.REPLY_HEADER_BYTES + count
            os.write(inlet, protocol.REPLY_HEADER.pack(length, 0, unique))
            if os.splice(fd, inlet, count, offset_src=offset) == count:
                return length
        except OSError:
            pass  # the caller's own read reports the error, if it has one too
        self.close()
        return 0

    def send(self, device_fd: int, length: int) -> None:
        """Passes the reply that `fill` has prepared to the device. Raises OSError."""
        assert self._ends is not None
        sent = 0
        try:
            sent = os.splice(self._ends[0], device_fd, length)
        finally:
            if sent != length:
                self.close()

    def _open(self) -> tuple[int, int]:
        ends = self._ends = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        with contextlib.suppress(OSError):  # then only smaller replies fit
            fcntl.fcntl(ends[1], fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        self._pages = fcntl.fcntl(ends[1], fcntl.F_GETPIPE_SZ) // PAGESIZE
        return ends

    def close(self) -> None:
        """Drops the pipe with its contents. The next reply opens a new one."""
        for end in self._ends or ():
            os.close(end)
        self._ends = None
