"""Starts the daemons of `ckptfs mount` as forks, instead of letting each import everything again.

Importing takes a worker 0.4 to 0.7 s of CPU time, and the tests start about a thousand. Everything else is as usual:
the same code runs in processes of its own, started with the same arguments and file descriptors.
"""

import functools
import importlib
import os
import subprocess
import sys
import weakref
from collections.abc import Sequence
from typing import Any

from fs.fuse import protocol
from fs.storage import ownership
from mount.system import forks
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
    forks.imitate_exec(command, pass_fds)
    weakref.finalize._registry.clear()  # at the exit, they would close the command's connections to the store
    if sys.argv[0] == "mount.daemon.supervisor" and "CKPTFS_NO_RESEND" in os.environ:
        protocol.NOTIFY_RESEND = 999  # the kernel answers EINVAL, as before Linux 6.9
    if sys.argv[0] == "mount.daemon.worker":
        faults.install()
        # Tests often make the store unreachable and reachable again.
        ownership.REFUSED_RETRY_S = 0.5
    run_and_exit(importlib.import_module(sys.argv[0]).main)
