"""Starts a module of ckptfs as a fork, which saves the time of its imports. Standard library only.

Invariants:
- A fork has the descriptors, signal handlers and command line that a new program would have. So `pkill -f train.py`
  spares the daemons of that job.
- A process with a second thread starts a new program instead: that thread may hold a lock.
- A fork never returns into the code of its parent.
"""

import contextlib
import ctypes
import gc
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any

from mount.system import isolated

_NAME_WORDS = 4  # of isolated.command; the last one is the module
_IDS_AT_IMPORT = os.getuid(), os.getgid()
_is_allowed = False


def allow() -> None:
    """Lets `start` fork, in this process and its forks. They must have no database or connection open at that time."""
    global _is_allowed
    _is_allowed = bool(sys.flags.isolated)


def start(command: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
    """Like subprocess.Popen without `env`, for a result of isolated.command. Raises OSError."""
    if not (_is_allowed and _can_fork(command)):
        return subprocess.Popen(command, **options)
    prepare: Callable[[], None] = options.pop("preexec_fn", lambda: None)
    # otherwise an early signal for the fork would reach the parent, through its wakeup pipe
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())

    def run() -> None:
        status = 1
        try:
            imitate_exec(command, options.get("pass_fds", ()))
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            prepare()
            status = _run_module()
            sys.stdout.flush()
            sys.stderr.flush()
        finally:
            os._exit(status)

    try:
        # Popen returns when the child closes its pipe for errors. Python needs SIGPIPE to stay ignored.
        return subprocess.Popen(command, preexec_fn=run, restore_signals=False, **options)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _can_fork(command: Sequence[str]) -> bool:
    if (os.getuid(), os.getgid()) != _IDS_AT_IMPORT:
        return False  # in a new user namespace; other modules keep these numbers too
    name = os.fsencode(" ".join(command[:_NAME_WORDS]))
    return len(os.listdir("/proc/self/task")) == 1 and len(name) < len(_command_line())


def _command_line() -> range:
    """Returns the addresses of the memory that /proc/self/cmdline shows."""
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    return range(int(fields[45]), int(fields[46]))


def set_command_line(command: Sequence[str]) -> None:
    """Changes the words that ps and pkill see."""
    room = _command_line()
    text = os.fsencode("\0".join(command))[: len(room) - 1]
    ctypes.memmove(room.start, text.ljust(len(room), b"\0"), len(room))


def imitate_exec(command: Sequence[str], pass_fds: Collection[int]) -> None:
    """Drops the state of a new fork that execve(2) would drop, except for its memory."""
    gc.freeze()  # files of the parent: collecting them would close descriptors with the same numbers
    gc.enable()
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            is_key = number == signal.SIGINT
            signal.signal(number, signal.default_int_handler if is_key else signal.SIG_DFL)
    set_command_line(command)
    sys.argv = list(command[_NAME_WORDS - 1 :])
    for fd in map(int, os.listdir("/proc/self/fd")):
        if fd > 2 and fd not in pass_fds:
            with contextlib.suppress(OSError):  # the one that listed the directory
                os.close(fd)
    # new objects, because a pipe cannot seek and a file can
    sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", 1, errors="backslashreplace", closefd=False)  # noqa: SIM115


def _run_module() -> int:
    """Returns the exit status that Python would have."""
    try:
        isolated.run(sys.argv[0])
    except SystemExit as done:
        if not isinstance(done.code, str):
            return done.code or 0
        print(done.code, file=sys.stderr)
    except BaseException as error:
        sys.excepthook(type(error), error, error.__traceback__)
    return 1
