"""Reads /dev/fuse while no worker can: lets calls on names wait, and fails those on open files.

Invariants:
- No lookup fails, because programs take an error for a missing file. A signal ends its wait, as with a worker.
- The next worker gets each request that waits. The kernel sends it again, or it is saved (before Linux 6.9).
- Commands can find and unmount the mount: statfs(2) fails at once, and stat(2) of the root gets its last answer.
"""

import contextlib
import errno
import os
import select
import stat
import struct
import time
from pathlib import Path

from fs.fuse import protocol
from fs.fuse.pending_signals import has_ctrl_c, is_dying
from fs.fuse.takeover import SuspendedRequests, take_requests
from fs.syscalls import cached_fstat
from fs.types import ROOT_INO

_FAILING = {protocol.FLUSH, protocol.FSYNC, protocol.STATFS, protocol.NOT_SAVED}
_FAILING |= protocol.LOCAL | protocol.LOCKS
_WITHOUT_CALLER = protocol.RELEASE, protocol.RELEASEDIR


def _getattr_reply(unique: int, status: os.stat_result) -> bytes:
    """Builds a reply to GETATTR that the kernel does not cache."""
    times = int(status.st_atime), int(status.st_mtime), int(status.st_ctime)
    owned = status.st_mode, status.st_nlink, status.st_uid, status.st_gid
    return protocol.reply(
        unique, struct.pack("<16xQQ8x3q12x4I12x", status.st_ino, status.st_size, *times, *owned)
    )


class WaitingRoom:
    """Reads the device of the mount on *target* from its creation until `close`. *epoll* must watch *device_fd*.

    Failing calls get the errno *code*. *fails_all*: the user has set a time limit, so no call waits. Raises OSError.
    """

    def __init__(
        self,
        device_fd: int,
        epoll: select.epoll,
        run_dir: Path,
        target: str,
        code: int,
        *,
        fails_all: bool = False,
    ) -> None:
        self._device_fd = device_fd
        self._epoll = epoll
        self._index_dir = run_dir / "index"
        self._code = code
        self._fails_all = fails_all
        self._waiting: dict[int, bytes] = {}  # by the number of the request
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
            for unique, request in self._waiting.items():
                if not saved.save(request):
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

    def end_signalled(self) -> None:
        """Ends the calls of the threads that are being killed, or have got Ctrl-C. Call it regularly."""
        for unique, thread in self._callers().items():
            if is_dying(thread) or has_ctrl_c(thread):
                del self._waiting[unique]
                self._send(protocol.error_reply(unique, errno.EINTR))

    def describe(self) -> str:
        """Says since when calls wait, and whose."""
        if self._fails_all:
            return f"calls fail since {self._since}"
        pids = ", ".join(map(str, sorted(set(self._callers().values()))[:10]))
        return f"calls wait since {self._since}" + (f" (pid {pids})" if pids else "")

    def _callers(self) -> dict[int, int]:
        """Returns the thread of each request for which a visible thread waits."""
        return {
            unique: thread
            for unique, request in self._waiting.items()
            if (thread := protocol.pid_of(request))
            and protocol.REQUEST_HEADER.unpack_from(request)[1] not in _WITHOUT_CALLER
        }

    def _admit(self, request: bytes | memoryview) -> None:
        _, opcode, unique, node = protocol.REQUEST_HEADER.unpack_from(request)
        if opcode in protocol.IGNORED:
            return
        # The kernel checks permissions with this answer. It has no mode before its first GETATTR.
        if opcode == protocol.GETATTR and node == ROOT_INO and stat.S_IMODE(self._root.st_mode):
            self._send(_getattr_reply(unique, self._root))
        elif opcode in _FAILING or self._fails_all:
            self._send(protocol.error_reply(unique, self._code))
        else:
            self._waiting[unique] = bytes(request)

    def _resend(self) -> bool:
        """Asks the kernel to send all unanswered requests again. Returns whether it can."""
        return self._send(protocol.resend_notification())

    def _send(self, message: bytes) -> bool:
        with contextlib.suppress(OSError):
            return bool(os.write(self._device_fd, message))
        return False
