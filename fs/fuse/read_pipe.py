"""Answers reads by splice(2), so that the bytes are copied once and never enter this process.

Invariants:
- The device receives a reply as a whole or not at all. So a worker that dies in between leaves the request unanswered.
- The pipe is empty between two replies. After any failure it is replaced.
- No call waits for the pipe: a reply that might not fit into it is copied.
"""

import contextlib
import errno
import fcntl
import os
from collections.abc import Callable
from mmap import PAGESIZE

from fs.fuse import protocol
from fs.fuse.request_stats import RequestStats

PIPE_BYTES = 1 << 20  # the kernel's default limit without CAP_SYS_RESOURCE
MIN_SPLICE_BYTES = 64 << 10  # copying fewer bytes is cheaper than the additional system calls
REPLY_UNWANTED = (errno.ENOENT, errno.ENODEV, errno.EPERM, errno.ECONNABORTED)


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


class RangeSender:
    """Answers reads with ranges of files, for one thread. *send_copy* sends a reply that is in memory."""

    def __init__(
        self, device_fd: int, stats: RequestStats, send_copy: Callable[[memoryview], object]
    ) -> None:
        self.pipe = ReadPipe()
        self._device_fd = device_fd
        self._stats = stats
        self._send_copy = send_copy
        self._buffer = memoryview(bytearray())

    def send(self, unique: int, fd: int, offset: int, size: int) -> None:
        """Answers a read. Raises OSError if the file cannot be read; the request is then unanswered."""
        if self._splice(unique, fd, offset, size):
            return
        head = protocol.REPLY_HEADER_BYTES
        # the kernel takes a short reply for the end of the file, and its requests can have any size
        if head + size > len(self._buffer):
            self._buffer = memoryview(bytearray(head + size))
        # do not read through a mapping: reading a hole there allocates memory, and fails if there is none
        count = os.preadv(fd, [self._buffer[head : head + size]], offset)
        protocol.REPLY_HEADER.pack_into(self._buffer, 0, head + count, 0, unique)
        self._send_copy(self._buffer[: head + count])

    def _splice(self, unique: int, fd: int, offset: int, size: int) -> bool:
        length = self.pipe.fill(unique, fd, offset, size)
        if not length:
            return False
        try:
            self.pipe.send(self._device_fd, length)
        except OSError as error:
            if error.errno not in REPLY_UNWANTED:
                return False
        self._stats.finished(protocol.reply(unique))
        return True
