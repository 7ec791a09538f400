"""Mounts a node again whose cluster has lost its store. A supervisor in the background starts it as it exits.

Invariant: it tries until the node is mounted, or until a user has unmounted the dead mount.
"""

import signal
import sys
import time
from pathlib import Path

from fs.errors import CkptfsError
from fs.safety_times import LOOK_S, RENEW_S
from mount import lifecycle
from mount.cli.mount import mount_node
from mount.config import active
from mount.config.loader import LoadedSettings
from mount.console.output import say_error
from mount.daemon.bootstrap.enrolment import Enrolment, as_given
from mount.daemon.bootstrap.state_dir import StateDir
from mount.system import mounts
from mount.system.run_dir import RunDir


class _Unwanted(Exception):
    """A user has unmounted, or has mounted again."""


def main() -> int:
    """Mounts the run directory that the first argument names."""
    run = RunDir(sys.argv[1])
    before, mountpoint = active.read(run), run.mountpoint()
    path = None if before.path is None else Path(before.path)
    state, said = StateDir(Path(before.settings.tls).parent), ""

    def is_mounted() -> bool:
        return run.is_mounted_as(mounts.mount_at(mountpoint))

    def require_wanted(reason: str = "") -> None:
        if has_dead_mount and not is_mounted():
            raise _Unwanted

    has_dead_mount = True
    pause_s = LOOK_S / 2  # the supervisor exits meanwhile
    while True:
        time.sleep(pause_s)
        try:
            require_wanted()
            given = as_given(LoadedSettings(before.settings, before.origins, path, before.given))
            enrolment = Enrolment(given.settings, state, on_waiting=require_wanted)
            mount_node(mountpoint, given, enrolment, nonempty=True)
            return 0
        except _Unwanted, lifecycle.MountBusy:
            return 0
        except (CkptfsError, OSError) as error:
            if not said:
                say_error(said := f"{mountpoint}: {error}; trying again")
        has_dead_mount = is_mounted()  # a failed attempt can remove it
        signal.pthread_sigmask(signal.SIG_UNBLOCK, lifecycle.STOP_SIGNALS)
        pause_s = min(2 * pause_s, RENEW_S)
