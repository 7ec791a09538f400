"""Reports the progress and the result of a start to `ckptfs mount` and to systemd."""

import contextlib
import json
import logging
import os
from typing import Any

from mount.daemon.supervision.systemd import Notifier

log = logging.getLogger("ckptfs.supervisor")


class StartReport:
    """*ready_fd*: the socket to `ckptfs mount`; None in the foreground, and after the command has answered."""

    def __init__(self, ready_fd: int | None, systemd: Notifier) -> None:
        self.ready_fd = ready_fd
        self._systemd = systemd

    def extend(self, timeout_s: float) -> None:
        """Extends the start timeouts of systemd and of `ckptfs mount`."""
        self._systemd.notify(f"EXTEND_TIMEOUT_USEC={round(timeout_s * 1e6)}", "STATUS=starting")
        if self.ready_fd is not None:
            with contextlib.suppress(BrokenPipeError):
                os.write(self.ready_fd, b"\n")

    def fail(self, why: str, code: str = "") -> None:
        log.error("not mounted: %s", why)
        self._systemd.notify(f"STATUS=not mounted: {why}")
        self.reply({"error": why, "code": code})

    def reply(self, message: dict[str, Any]) -> None:
        if self.ready_fd is not None:
            with contextlib.suppress(BrokenPipeError):
                os.write(self.ready_fd, json.dumps(message).encode())

    def read_confirmation(self) -> bool:
        """Returns whether `ckptfs mount` has confirmed the mount. If it has not, it was interrupted or killed."""
        assert self.ready_fd is not None
        answer = b""
        with contextlib.suppress(ConnectionResetError):
            answer = os.read(self.ready_fd, 1)
        os.close(self.ready_fd)
        self.ready_fd = None
        return bool(answer)
