"""The standby of a job's supervisor, which continues the mount after that one's death. Standard library only.

Nobody could mount again for a running command, and its site may clear the RAM after the job.

Invariants:
- The standby shares the lock, the device and the listening sockets. So programs and other nodes see only a pause.
- It takes over when the supervisor, its workers and its agent have all exited: they hold the other end of its pipe.
- It is in the supervisor's process group. Killing that group ends the mount.
"""

import contextlib
import json
import os
import subprocess
from typing import Any

from mount.system import forks, isolated


class StandbySupervisor:
    """*settings*: the arguments of the supervisor. Its other children must inherit `alive_fd`."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self._settings = settings
        self._pipe_fd, self.alive_fd = os.pipe()
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def start(self, config: dict[str, Any], fds: dict[str, int], state: dict[str, Any]) -> None:
        """Starts it with the user's current settings. It finds *fds* and *state* in its argument "inherited"."""
        arguments = self._settings | {
            "inherited": fds | state | {"pipe_fd": self._pipe_fd},
            "worker": self._settings["worker"] | {"settings": config},
            "ready_fd": None,
            "is_new": False,
        }
        with contextlib.suppress(OSError):  # the supervisor tries again
            self._process = forks.start(
                isolated.command("mount.daemon.supervisor", json.dumps(arguments)),
                pass_fds=(self._pipe_fd, self._settings["lock_fd"], *fds.values()),
            )

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        self._process = None


def await_takeover(inherited: dict[str, Any]) -> None:
    """Runs in the standby. Returns when the earlier daemons have exited."""
    os.read(inherited["pipe_fd"], 1)
    os.close(inherited["pipe_fd"])
