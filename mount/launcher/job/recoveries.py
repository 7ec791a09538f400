"""Prints a line in the output of a job when its last save is undone, or stays although it may be broken."""

from __future__ import annotations

import contextlib
import math
import time

from fs.errors import CkptfsError
from mount.cli.calls import ask_worker
from mount.cli.output import say_warnings
from mount.protocol.requests import StatusRequest
from mount.system.run_dir import RunDir

POLL_S, PATIENCE_S = 5.0, 1.0  # signals to the command wait meanwhile


class RecoveryLines:
    """Follows the mount of *run*. *is_quiet*: another node of the job prints."""

    def __init__(self, run: RunDir, *, is_quiet: bool) -> None:
        self._run = run
        self._is_quiet = is_quiet
        self._since_ns = time.time_ns()
        self._asked_s = -math.inf
        self._printed: set[int] = set()

    def print_news(self, *, is_last: bool = False) -> None:
        if not self._is_quiet and (is_last or time.monotonic() > self._asked_s + POLL_S):
            with contextlib.suppress(CkptfsError, OSError):
                lines = self._read()
                news = sorted(lines.keys() - self._printed)
                say_warnings(lines[at_ns] for at_ns in news if at_ns > self._since_ns)
                self._printed = set(lines)
            self._asked_s = time.monotonic()

    def _read(self) -> dict[int, str]:
        status = ask_worker(self._run, StatusRequest(), patience_s=PATIENCE_S).status
        section, lines = status.get("checkpoints") or {}, {}
        for done in section.get("last_recoveries", ()):
            resumes = f"; the job resumes from {done['path']}" if done["path"] else ""
            lines[done["at_ns"]] = f"a save was undone after {done['cause']}{resumes}"
        for kept in section.get("not_undone", ()):
            if kept["is_warning"]:
                lines[kept["at_ns"]] = f"the last save stays: {kept['reason']}"
        return lines
