"""The supervisor's side of mount.leftovers, which takes care of files that no worker has. Standard library only."""

import contextlib
import json
import logging
import os
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from mount.daemon.supervision.signals import STOP_SIGNALS
from mount.system import disk_copy, isolated
from mount.system.shared_state import ASIDE, ASIDES_FILE, RESCUE_FILE

log = logging.getLogger("ckptfs.supervisor")

POLL_S = 0.05


class LeftoverCare:
    """The copy on the disk, and the asides, of the mount with the run directory *run_dir*. *settings*: its own."""

    def __init__(self, run_dir: Path, settings: dict[str, Any]) -> None:
        self._run_dir = run_dir
        self._settings = {key: settings[key] for key in ("name", "log_format", "log_level")}
        self._has_store = bool(settings.get("durable"))
        self._process: subprocess.Popen[bytes] | None = None

    def note_serving(self) -> None:
        """Marks the copy, which is outdated from now on, and uploads the files that the node has set aside."""
        try:
            disk_copy.mark_used(self._run_dir)
        except OSError as error:
            log.error("cannot delete an outdated copy: %s; delete it before a reboot", error)
        disk_copy.record_top(self._run_dir)
        notes = sorted(self._run_dir.parent.glob(f"{self._run_dir.name}{ASIDE}*/{RESCUE_FILE}"))
        if notes:
            with contextlib.suppress(OSError):
                (names := self._run_dir / ASIDES_FILE).write_text(
                    "/".join(one.parent.name for one in notes)
                )
                names.chmod(0o644)
        if self._has_store and (notes or os.path.exists(self._run_dir / disk_copy.MARK)):
            self._start("mount.leftovers.rescue")

    def save(self, goes_on: Callable[[], bool]) -> None:
        """Copies the only copies of the ended mount to the disk, for as long as *goes_on* returns True."""
        with contextlib.closing(self):
            if goes_on() and disk_copy.not_copied(self._run_dir):
                self._start("mount.leftovers.reboots")
                while self._process is not None and goes_on():
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        self._process.wait(POLL_S)
                        return

    def _start(self, module: str) -> None:
        self.close()
        arguments = {
            "run_dir": str(self._run_dir),
            "settings": self._settings,
            "supervisor_pid": os.getpid(),
        }
        # systemd may signal all processes; the mask lasts through the start of the interpreter
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        try:
            command = isolated.command(module, json.dumps(arguments))
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        except OSError as error:
            log.error("cannot start %s: %s; mount again before a reboot", module, error)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        self._process = None
