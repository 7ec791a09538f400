"""Starts the daemons of `ckptfs mount` as forks, instead of letting each import everything again.

Importing takes a worker 0.4 to 0.7 s of CPU time, and the tests start about a thousand. Everything else is as usual:
the same code runs in processes of its own, started with the same arguments and file descriptors.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import gc
import importlib
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fs.fuse import protocol
from fs.storage import ownership
from tests.support import faults
from tests.support.forking.warm_python import run_and_exit

SCRIPT = "mount/system/isolated.py"


class Popen(subprocess.Popen[bytes]):
    """Forks if the command is a module of ckptfs."""

    def __init__(
        self, args: Sequence[str], *, pass_fds: Sequence[int] = (), **options: Any
    ) -> None:
        if SCRIPT in " ".join(args[:3]):
            options["preexec_fn"] = functools.partial(_run, args, pass_fds)  # does not return
            options["restore_signals"] = False  # a new Python process would ignore SIGPIPE again
        super().__init__(args, pass_fds=pass_fds, **options)


def _run(command: Sequence[str], pass_fds: Sequence[int]) -> None:
    """Does what exec() would do for a Python process, and runs the module."""
    gc.freeze()  # files of the parent: collecting them would close descriptors with the same numbers
    gc.enable()
    for fd in map(int, os.listdir("/proc/self/fd")):
        if fd > 2 and fd not in pass_fds:
            with contextlib.suppress(OSError):  # the one that listed the directory
                os.close(fd)
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)) and number != signal.SIGINT:
            signal.signal(number, signal.SIG_DFL)
    _set_command_line(command)
    sys.argv = list(command[3:])
    if sys.argv[0] == "mount.daemon.supervisor" and "CKPTFS_NO_RESEND" in os.environ:
        protocol.NOTIFY_RESEND = 999  # the kernel answers EINVAL, as before Linux 6.9
    if sys.argv[0] == "mount.daemon.worker":
        faults.install()
        # Tests often make the store unreachable and reachable again.
        ownership.REFUSED_RETRY_S = 0.5
    run_and_exit(importlib.import_module(sys.argv[0]).main)


def _set_command_line(command: Sequence[str]) -> None:
    """Shows the arguments in /proc/PID/cmdline. Tests recognise processes by them."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    start, end = int(fields[45]), int(fields[46])
    text = "\0".join(command).encode()[: end - start - 1]
    ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)
