"""The system calls for signals that Python lacks. Standard library only."""

import ctypes
import os
import signal
from collections.abc import Collection

from fs.syscalls import libc

CATCHABLE = frozenset[int](signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP})
SI_QUEUE, SI_KERNEL = -1, 0x80


def signal_fd(numbers: Collection[int]) -> int:
    """Returns a descriptor that is readable while one of these blocked signals is pending. Raises OSError."""
    mask = (ctypes.c_ulong * 16)(sum(1 << (number - 1) for number in numbers))
    return _checked(libc.signalfd(-1, mask, os.O_CLOEXEC | os.O_NONBLOCK))


def send_order(pid: int, number: int) -> None:
    """Signals a supervisor with sigqueue(3), which it can tell from a scheduler's kill(2). Raises OSError."""
    _checked(libc.sigqueue(pid, int(number), ctypes.c_void_p()))


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
