"""Delivers signals through a descriptor, so that the supervisor's loop handles them like other events."""

import contextlib
import os
import signal
import struct

from mount.system.signals import CATCHABLE, SI_QUEUE, signal_fd

STOP_SIGNALS = frozenset({signal.SIGTERM, signal.SIGINT})
# After an unmount: end, although the mount is still in use. Schedulers send SIGUSR1 and SIGUSR2 to whole jobs.
DISCONNECT_SIGNAL = signal.SIGRTMAX
# Like SIGTERM, but it never counts as the second signal, which would end the uploads.
SHUTDOWN_SIGNAL = signal.SIGPWR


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
            SHUTDOWN_SIGNAL,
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


class JobSignals:
    """Like SignalPipe, but only for the signals of `send_order`. All others are meant for the job's command.

    They stay blocked in the workers and the agent too. Raises OSError.
    """

    _INFO = struct.Struct("I4xi116x")  # struct signalfd_siginfo: number and code

    def __init__(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, CATCHABLE - {signal.SIGCHLD})
        self.fd = signal_fd({signal.SIGHUP, DISCONNECT_SIGNAL})

    def read(self) -> set[int]:
        seen: set[int] = set()
        with contextlib.suppress(BlockingIOError):
            while True:
                number, code = self._INFO.unpack(os.read(self.fd, self._INFO.size))
                if code == SI_QUEUE:
                    seen.add(number)
        return seen
