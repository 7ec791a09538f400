"""The supervisor's side of the agent (mount.forming.agent). Standard library only.

Invariants:
- The agent reports its start with the messages of a worker, and obeys "leave".
- The agent and its etcd form one process group. A new agent starts only after all of it has exited.
"""

import contextlib
import json
import logging
import os
import signal
import subprocess
from typing import Any

from fs.errors import STORE_LOST
from fs.syscalls import seqpacket_pair
from mount.daemon.supervision.worker_process import Worker
from mount.system import forks

log = logging.getLogger("ckptfs.supervisor")

RESTART_PAUSE_S = 2.0
LEAVE_TIMEOUT_S = 7.5  # less than `ckptfs umount` waits


class AgentProcess:
    """The agent of a mount, if it has one. *settings*: the arguments of the supervisor. It inherits *alive_fd*."""

    def __init__(self, settings: dict[str, Any], alive_fd: int) -> None:
        self._alive_fd = alive_fd
        self._settings = settings
        self.is_wanted = bool(settings.get("state_dir"))
        self._agent: Worker | None = None
        self._start_after_s = 0.0
        self.is_starting = False  # for the next cluster, whose etcd workers cannot use yet
        self.loss = ""  # why the node's cluster no longer has the store

    def start(self, *, is_first: bool) -> Worker:
        """Starts it. Raises OSError."""
        ours, link = seqpacket_pair()
        passed = ("state_dir", "run_dir", "mountpoint", "is_new", "is_job", "is_patient")
        arguments = {key: self._settings[key] for key in passed} | {
            "settings": self._settings["worker"]["settings"],
            "is_first": is_first or self.is_starting,
            "link_fd": link.fileno(),
            "supervisor_pid": os.getpid(),
        }
        start = forks.start if is_first else subprocess.Popen
        with link:
            process = start(
                [*self._settings["agent_argv"], json.dumps(arguments)],
                pass_fds=(link.fileno(), self._alive_fd),
                stdin=subprocess.DEVNULL,
                cwd="/",
                start_new_session=True,
            )
        self._agent = Worker(ours, process)
        return self._agent

    def tick(self, now_s: float) -> None:
        """Replaces an agent that has exited."""
        messages = [] if self._agent is None else self._agent.receive()
        for message in messages or ():
            self.is_starting &= message["type"] != "opened"
            if message.get("code") == STORE_LOST:
                self.loss, self.is_wanted = message["error"], False
                self._kill()
        if messages is None:
            log.warning("the agent that runs etcd has exited; starting another one")
            self._kill()
        if self.is_wanted and self._agent is None and now_s >= self._start_after_s:
            self._start_after_s = now_s + RESTART_PAUSE_S
            try:
                self.start(is_first=False)
            except OSError as error:
                log.error("cannot start the agent that runs etcd: %s; trying again", error)

    def begin_again(self, config: dict[str, Any], now_s: float) -> None:
        """Starts the agent for the next cluster, with the user's settings *config*."""
        self._settings = self._settings | {"worker": {"settings": config}, "is_new": True}
        self.is_wanted = self.is_starting = True
        self._start_after_s = now_s
        self.tick(now_s)

    def stop(self) -> None:
        """Lets it leave etcd, and waits for its exit."""
        if self._agent is not None:
            self._agent.leave(LEAVE_TIMEOUT_S)
            self._kill()

    def _kill(self) -> None:
        assert self._agent is not None
        group = self._agent.pid
        self._agent.close()
        self._agent = None
        # its etcd is now a child of the supervisor, which is a subreaper
        with contextlib.suppress(ChildProcessError, ProcessLookupError):
            while True:
                os.waitpid(-group, os.WNOHANG)  # raises if the group has ended, and its id is free
                os.killpg(group, signal.SIGKILL)
                os.waitpid(-group, 0)
