"""Starts the worker processes of a mount and changes their roles. The supervisor decides when."""

import contextlib
import logging
import os
import select
import socket
from pathlib import Path
from typing import Any

from mount.daemon.supervision.restarts import Restarts
from mount.daemon.supervision.worker_process import Worker
from mount.system.unix_socket import short_address

log = logging.getLogger("ckptfs.supervisor")


class WorkerPool:
    """The workers of one mount. *epoll* watches their links. *settings*: the arguments of the supervisor."""

    def __init__(
        self, settings: dict[str, Any], restarts: Restarts, epoll: select.epoll, alive_fd: int
    ) -> None:
        self.active: Worker | None = None
        self.standby: Worker | None = None
        self.successor: Worker | None = None  # started by a restart, and not taking over yet
        self._fallback: Worker | None = None  # the old standby, while the successor takes over
        self._settings = settings
        self._restarts = restarts
        self._epoll = epoll
        self._alive_fd = alive_fd
        if "inherited" in settings:
            self.control = socket.socket(fileno=settings["inherited"]["control_fd"])
        else:
            self.control = _bind(Path(settings["run_dir"], "control.sock"))
        self.control.listen(64)  # commands take the last caller of this for the supervisor
        self._cannot_spawn = False  # the last attempt failed

    def spawn(self, *, is_first: bool = False) -> Worker:
        """Starts a worker with the current settings. Raises OSError."""
        current = {"settings": self._restarts.config, "is_first": is_first}
        arguments = self._settings["worker"] | current
        worker = Worker.start(
            self._settings["worker_argv"], arguments, self.control, self._alive_fd
        )
        self._epoll.register(worker.link, select.EPOLLIN)
        return worker

    def _try_spawn(self) -> Worker | None:
        """Like `spawn`, but returns None if the system cannot start a process."""
        try:
            worker = self.spawn()
        except OSError as error:
            if not self._cannot_spawn:
                log.error("cannot start a worker: %s; trying again until one starts", error)
            self._cannot_spawn = True
            return None
        self._cannot_spawn = False
        return worker

    def set_standby(self, standby: Worker) -> None:
        self.standby = standby
        self._epoll.register(standby.link, select.EPOLLIN)

    def ensure_standby(self) -> None:
        if self.standby is None:
            self.standby = self._try_spawn()

    def replace_successor(self) -> None:
        if self.successor is not None:
            self.drop(self.successor)  # it may run the previous version
        self.successor = self._try_spawn()

    def promote(self) -> Worker | None:
        """Makes the successor active if it is ready, or else the standby or a new worker. None: none starts."""
        if self.successor is not None and self.successor.ready:
            if self.standby is not None:
                self._epoll.unregister(self.standby.link)
            self.drop_fallback()
            self._fallback, self.standby, self.successor = self.standby, self.successor, None
        self.active = self.standby or self._try_spawn()
        if self.active is not None:
            self.set_standby(self.active.fork_standby())
        return self.active

    def fall_back(self) -> None:
        """Replaces the standby that the failed successor has forked by the old one."""
        if self.standby is not None:
            self.drop(self.standby)
        self.standby = None
        if self._fallback is not None:
            self.set_standby(self._fallback)
        self._fallback = None

    def drop_fallback(self) -> None:
        if self._fallback is not None:
            self._fallback.close()
        self._fallback = None

    def drop(self, worker: Worker) -> None:
        with contextlib.suppress(OSError, ValueError):
            self._epoll.unregister(worker.link)
        worker.close()

    def reap_orphans(self) -> None:
        """Collects the exit status of processes that a dead worker has left to the supervisor."""
        workers = (self.active, self.standby, self.successor, self._fallback)
        pids = {worker.pid for worker in workers if worker is not None}
        if 0 in pids:
            return  # a forked worker has not reported its pid yet
        with contextlib.suppress(ChildProcessError):
            while child := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                if child.si_pid in pids:
                    return
                os.waitpid(child.si_pid, 0)

    def kill_all(self) -> None:
        for worker in (self.active, self.standby, self.successor, self._fallback):
            if worker is not None:
                self.drop(worker)
        self.active = self.standby = self.successor = self._fallback = None


def _bind(path: Path) -> socket.socket:
    """Opens the control socket. It outlives each worker, so that commands wait for the next one."""
    path.unlink(missing_ok=True)
    control = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    with short_address(path) as address:
        control.bind(address)
    # the directory's mode restricts access, and the worker checks each user's permissions
    path.chmod(0o666)
    control.setblocking(False)
    return control
