"""Delivers signals through a pipe, so that the supervisor's loop handles them like other events."""

from __future__ import annotations

import contextlib
import os
import signal

STOP_SIGNALS = frozenset({signal.SIGTERM, signal.SIGINT})
# After an unmount: end, although the mount is still in use. Schedulers send SIGUSR1 and SIGUSR2 to whole jobs.
DISCONNECT_SIGNAL = signal.SIGRTMAX


class SignalPipe:
    """`fd` becomes readable when a signal arrives."""

    def __init__(self) -> None:
        self.fd, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        for number in (
            signal.SIGTERM,
            signal.SIGINT,
            signal.SIGHUP,
            signal.SIGCHLD,
            DISCONNECT_SIGNAL,
        ):
            signal.signal(number, lambda *_: None)  # arrives through the wakeup pipe
        # also delivers signals that arrived since `ckptfs mount` started
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)

    def read(self) -> set[int]:
        seen: set[int] = set()
        with contextlib.suppress(BlockingIOError):
            while data := os.read(self.fd, 64):
                seen.update(data)
        return seen
