"""The supervisor's side of mount.cli.rejoin. Standard library only."""

import contextlib
import json
import os
import subprocess
from typing import Any

from fs.safety_times import LOOK_S
from fs.syscalls import seqpacket_pair
from mount.daemon.supervision.worker_process import Worker
from mount.system import isolated


class RejoinProcess:
    """The process that finds the next cluster for the mount *name*. `reason`: what it waits for, or ""."""

    def __init__(self, name: str) -> None:
        self.reason = ""
        self._name = name
        self._process: Worker | None = None
        self._start_after_s = 0.0

    def tick(self, now_s: float) -> dict[str, Any] | None:
        """Keeps the process running. Returns the new settings of the mount when the process has ended well."""
        if self._process is None and now_s >= self._start_after_s:
            self._start_after_s = now_s + LOOK_S
            with contextlib.suppress(OSError):  # a later tick tries again
                self._start()
        messages = [] if self._process is None else self._process.receive()
        for message in messages or ():
            if "settings" in message:
                self.stop()
                return dict(message["settings"])
            self.reason = message["reason"]
        if messages is None:
            self.stop()
        return None

    def _start(self) -> None:
        ours, link = seqpacket_pair()
        arguments = {"name": self._name, "link_fd": link.fileno(), "supervisor_pid": os.getpid()}
        with link:
            process = subprocess.Popen(
                isolated.command("mount.cli.rejoin", json.dumps(arguments)),
                pass_fds=[link.fileno()],
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )
        self._process = Worker(ours, process)

    def stop(self) -> None:
        if self._process is not None:
            self._process.close()
        self._process = None
