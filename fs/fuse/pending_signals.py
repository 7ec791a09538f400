"""Reads from /proc whether a signal waits for the thread that sent a request. Standard library only."""

import contextlib
import signal

# without a handler, these are ignored or stop the process
_NOT_FATAL = sum(
    1 << (signal.Signals[f"SIG{name}"] - 1)
    for name in "CHLD CONT URG WINCH STOP TSTP TTIN TTOU".split()
)


def is_dying(pid: int) -> bool:
    """Returns whether a pending signal will end a thread. The kernel does not turn each of them into SIGKILL."""
    pending, handled = _signal_masks(pid)
    return bool(pending & ~handled & ~_NOT_FATAL)


def has_ctrl_c(pid: int) -> bool:
    """Returns whether SIGINT waits for the end of a thread's system call."""
    if not _signal_masks(pid)[0] & 1 << (signal.SIGINT - 1):
        return False
    with contextlib.suppress(OSError), open(f"/proc/{pid}/syscall", "rb") as file:
        return not file.read().startswith(b"-1")  # a page fault, whose failure would be SIGBUS
    return True


def _signal_masks(pid: int) -> tuple[int, int]:
    """Returns the signals that a thread will take when its call returns, and those with a handler."""
    try:
        with open(f"/proc/{pid}/status", "rb") as file:
            fields = dict(line.partition(b":")[::2] for line in file)
        names = b"SigPnd", b"ShdPnd", b"SigBlk", b"SigIgn", b"SigCgt"
        own, shared, blocked, ignored, handled = (int(fields[name], 16) for name in names)
    except OSError, KeyError:
        return 0, 0
    return (own | shared) & ~blocked & ~ignored, handled
