"""Reports the state to systemd with the protocol of sd_notify(3). Standard library only.

Without NOTIFY_SOCKET it does nothing, and it never blocks. Child processes do not inherit the variable.
https://www.freedesktop.org/software/systemd/man/latest/sd_notify.html
"""

import contextlib
import os
import socket
from collections.abc import MutableMapping


class Notifier:
    """The connection to the service manager. *enabled*: whether the manager started this very process."""

    def __init__(self, *, enabled: bool, environ: MutableMapping[str, str] = os.environ) -> None:
        address = environ.pop("NOTIFY_SOCKET", "")
        watchdog = environ.pop("WATCHDOG_USEC", "")
        is_for_us = environ.pop("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        self._address = address if enabled and address[:1] in ("/", "@") else ""
        self.is_watched = bool(self._address and watchdog.isdigit() and is_for_us)

    def notify(self, *lines: str) -> None:
        """Sends assignments such as "READY=1". Replaces line breaks in them."""
        if not self._address:
            return
        text = "\n".join(line.replace("\n", " ") for line in lines)
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        with (
            contextlib.suppress(OSError),
            socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as out,
        ):
            out.setblocking(False)
            out.sendto(text.encode(), address)
