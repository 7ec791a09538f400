"""Finds the next cluster for a mounted node whose cluster has lost its store, and gives the node an empty arena.

The supervisor starts this process when no worker and no agent runs. It keeps the mount and the lock meanwhile.

Invariant: it tries until it succeeds, or until the supervisor ends it. Each step can be repeated.
"""

import json
import logging
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fs.errors import CkptfsError
from fs.safety_times import LOOK_S, RENEW_S
from fs.syscalls import exit_with_parent
from mount import lifecycle
from mount.config import active
from mount.config.loader import LoadedSettings
from mount.forming.admission.enrolment import Enrolment, as_given
from mount.forming.state.state_dir import StateDir
from mount.leftovers.rescue import rescue_other_cluster
from mount.monitoring import log_format
from mount.system.run_dir import RunDir

log = logging.getLogger("ckptfs.bootstrap")


def _rejoin(run: RunDir, on_waiting: Callable[[str], None]) -> dict[str, Any]:
    """Returns the settings for the next workers. Raises CkptfsError, OSError."""
    before = active.read(run)
    path = None if before.path is None else Path(before.path)
    given = as_given(LoadedSettings(before.settings, before.origins, path, before.given))
    state = StateDir(Path(before.settings.tls).parent)
    with Enrolment(given.settings, state, on_waiting=on_waiting).enrolled(given) as loaded:
        loaded.check_complete()
        if text := rescue_other_cluster(run, state.config(), is_mounted=True):
            log.warning("%s", text)
        lifecycle.prepare_arena(run, loaded, run.mountpoint())
    return active.for_worker(run, loaded.settings)


def main() -> int:
    """Runs for the mount that the first argument names (mount.daemon.supervision.rejoin_process)."""
    arguments = json.loads(sys.argv[1])
    exit_with_parent(arguments["supervisor_pid"])
    run, link = RunDir(arguments["name"]), socket.socket(fileno=arguments["link_fd"])
    log_format.configure(active.to_json_types(active.read(run).settings), "supervisor")

    def tell(reason: str) -> None:
        link.send(json.dumps({"reason": reason}).encode())

    pause_s = LOOK_S
    while True:
        try:
            link.send(json.dumps({"settings": _rejoin(run, tell)}).encode())
            return 0
        except (CkptfsError, OSError) as error:
            tell(f"{error}; trying again")
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, RENEW_S)
