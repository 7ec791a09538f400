"""Answers all requests with EIO while no worker can start, so that applications do not hang forever."""

import contextlib
import errno
import logging
import os
import select
from pathlib import Path

from fs.fuse import protocol
from fs.fuse.takeover import abandon_requests

log = logging.getLogger("ckptfs.supervisor")


class RequestRefusal:
    """Reads /dev/fuse between `begin` and `end`. *epoll* must watch *device_fd*."""

    def __init__(self, device_fd: int, epoll: select.epoll, run_dir: Path) -> None:
        self._device_fd = device_fd
        self._epoll = epoll
        self._run_dir = run_dir

    def begin(self) -> None:
        log.error("cannot start a worker; requests fail with EIO until one starts")
        with contextlib.suppress(OSError):
            os.write(self._device_fd, protocol.resend_notification())
        for unique in abandon_requests(self._run_dir / "index"):  # Linux before 6.9 resends none
            self._refuse(unique)
        self._epoll.modify(self._device_fd, select.EPOLLIN)

    def end(self) -> None:
        self._epoll.modify(self._device_fd, 0)

    def answer_requests(self) -> bool:
        """Refuses the waiting requests. Returns False if the mount has ended."""
        buffer = bytearray(protocol.READ_BUFFER_BYTES)
        while True:
            try:
                os.readv(self._device_fd, [buffer])
            except BlockingIOError:
                return True
            except OSError as error:
                if error.errno == errno.ENODEV:
                    return False
                continue
            _, opcode, unique, _ = protocol.REQUEST_HEADER.unpack_from(buffer)
            if opcode not in protocol.IGNORED:
                self._refuse(unique)

    def _refuse(self, unique: int) -> None:
        with contextlib.suppress(OSError):
            os.write(self._device_fd, protocol.error_reply(unique, errno.EIO))
