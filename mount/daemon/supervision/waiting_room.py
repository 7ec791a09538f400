"""Reads /dev/fuse while no worker can: lets calls on names wait, and fails those on open files.

Invariants:
- No lookup fails, because programs take an error for a missing file. A signal ends its wait, as with a worker.
- The next worker gets each request that waits. The kernel sends it again, or it is saved (before Linux 6.9).
- Commands can find and unmount the mount: statfs(2) fails at once, and stat(2) of the root gets its last answer.
"""

import contextlib
import errno
import math
import os
import select
import stat
import struct
import time
from pathlib import Path
from typing import NamedTuple

from fs.fuse import protocol
from fs.fuse.pending_signals import is_dying
from fs.fuse.takeover import SuspendedRequests, take_requests
from fs.syscalls import cached_fstat
from fs.types import ROOT_INO

_FAILING = {protocol.FLUSH, protocol.FSYNC, protocol.STATFS, protocol.NOT_SAVED}
_FAILING |= protocol.LOCAL | protocol.LOCKS
LISTED_PIDS = 10


def _getattr_reply(unique: int, status: os.stat_result) -> bytes:
    """Builds a reply to GETATTR that the kernel does not cache."""
    times = int(status.st_atime), int(status.st_mtime), int(status.st_ctime)
    owned = status.st_mode, status.st_nlink, status.st_uid, status.st_gid
    return protocol.reply(
        unique, struct.pack("<16xQQ8x3q12x4I12x", status.st_ino, status.st_size, *times, *owned)
    )


class _Call(NamedTuple):
    """A request that waits. *thread*: 0 if it is in another PID namespace, or if none waits."""

    request: bytes
    thread: int
    end_s: float


class WaitingRoom:
    """Reads the device of the mount on *target* from its creation until `close`. *epoll* must watch *device_fd*.

    Failing calls get the errno *code*. *limit_s*: the user's limit for a wait, which then gives EIO. Raises OSError.
    """

    def __init__(
        self,
        device_fd: int,
        epoll: select.epoll,
        run_dir: Path,
        target: str,
        code: int,
        limit_s: float = math.inf,
    ) -> None:
        self._device_fd = device_fd
        self._epoll = epoll
        self._index_dir = run_dir / "index"
        self._code = code
        self._limit_s = limit_s
        self._waiting: dict[int, _Call] = {}  # by the number of the request
        self._since = time.strftime("%H:%M:%S")
        root_fd = os.open(target, os.O_PATH | os.O_CLOEXEC)
        self._root = cached_fstat(root_fd)
        os.close(root_fd)
        unanswered = take_requests(self._index_dir)
        if not self._resend():
            for request in unanswered:
                self._admit(request)
        epoll.modify(device_fd, select.EPOLLIN)

    def close(self) -> None:
        """Leaves the device and the waiting requests to the next worker."""
        self._epoll.modify(self._device_fd, 0)
        if self._waiting and not self._resend():
            saved = SuspendedRequests(self._index_dir, fresh=False)
            for unique, call in self._waiting.items():
                if not saved.save(call.request):
                    self._send(protocol.error_reply(unique, errno.EIO))

    def read_requests(self) -> bool:
        """Reads the new requests. Returns False if the mount has ended."""
        buffer = bytearray(protocol.READ_BUFFER_BYTES)
        while True:
            try:
                self._admit(memoryview(buffer)[: os.readv(self._device_fd, [buffer])])
            except BlockingIOError:
                return True
            except OSError as error:
                if error.errno == errno.ENODEV:
                    return False

    def end_waits(self) -> None:
        """Ends the calls that are late, and those of threads that are killed. Call it regularly."""
        for unique, call in list(self._waiting.items()):
            is_signalled = call.thread and is_dying(call.thread)
            if is_signalled or time.monotonic() >= call.end_s:
                del self._waiting[unique]
                self._send(protocol.error_reply(unique, errno.EINTR if is_signalled else errno.EIO))

    def describe(self) -> str:
        """Says since when calls wait, and whose."""
        pids = sorted({call.thread for call in self._waiting.values()} - {0})[:LISTED_PIDS]
        text = f"calls {'wait' if self._limit_s else 'fail'} since {self._since}"
        return f"{text} (pid {', '.join(map(str, pids))})" if pids else text

    def _admit(self, request: bytes | memoryview) -> None:
        _, opcode, unique, node = protocol.REQUEST_HEADER.unpack_from(request)
        if opcode in protocol.IGNORED:
            return
        # The kernel checks permissions with this answer. It has no mode before its first GETATTR.
        if opcode == protocol.GETATTR and node == ROOT_INO and stat.S_IMODE(self._root.st_mode):
            self._send(_getattr_reply(unique, self._root))
        elif opcode in _FAILING:
            self._send(protocol.error_reply(unique, self._code))
        elif opcode in (protocol.RELEASE, protocol.RELEASEDIR):
            self._waiting[unique] = _Call(bytes(request), 0, math.inf)
        else:
            end_s = time.monotonic() + self._limit_s
            self._waiting[unique] = _Call(bytes(request), protocol.pid_of(request), end_s)

    def _resend(self) -> bool:
        """Asks the kernel to send all unanswered requests again. Returns whether it can."""
        return self._send(protocol.resend_notification())

    def _send(self, message: bytes) -> bool:
        with contextlib.suppress(OSError):
            return bool(os.write(self._device_fd, message))
        return False
