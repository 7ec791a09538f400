"""The supervisor's side of a worker process: start, messages and exit. Standard library only.

Invariants:
- *link* is a socket for short JSON messages. It closes when the process exits. From the worker: standby, opening,
  opened (with its port for other nodes), failed, serving, pong, drained. To the worker: fork (with the link of the new
  process), open (with the port of the last one), serve (with the descriptor of /dev/fuse), ping, drain, leave.
- A worker exits with its supervisor: the link closes, and the kernel sends SIGKILL.
- All workers are children of the supervisor, also forked ones: it is a subreaper, and their parent has exited.
"""

import contextlib
import json
import os
import signal
import socket
import subprocess
import time
from typing import Any

from fs.syscalls import seqpacket_pair
from mount.system import forks

MESSAGE_BYTES = 1 << 20


class ForkedProcess:
    """A process that a worker has forked, with the part of the interface of subprocess.Popen that is used here."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._has_exited = False

    def send_signal(self, number: int) -> None:
        """Sends a signal, unless the process has exited."""
        if not self._has_exited:
            os.kill(self.pid, number)

    def wait(self, timeout_s: float = float("inf")) -> None:
        """Waits until it has exited. Raises subprocess.TimeoutExpired."""
        deadline_s = time.monotonic() + timeout_s
        while not self._has_exited:
            self._has_exited = os.waitpid(self.pid, os.WNOHANG)[0] != 0
            if time.monotonic() > deadline_s:
                raise subprocess.TimeoutExpired("worker", timeout_s)
            time.sleep(0.001)


class Worker:
    """A worker process. *link*: the supervisor's end. *process*: None until a forked one has reported its pid."""

    def __init__(
        self, link: socket.socket, process: subprocess.Popen[bytes] | ForkedProcess | None
    ) -> None:
        self.link = link
        self.ready = False
        self.serving = False
        self.error = ""  # why it failed
        self._process = process

    @classmethod
    def start(
        cls, argv: list[str], settings: dict[str, Any], control: socket.socket, alive_fd: int
    ) -> Worker:
        """Starts a worker. *control*: the listening control socket, which the worker serves. It inherits *alive_fd*."""
        ours, link = seqpacket_pair()
        passed = (link.fileno(), control.fileno(), alive_fd)
        fds = {"link_fd": passed[0], "control_fd": passed[1]}
        # a later worker must run the version that is installed then
        start = forks.start if settings["is_first"] else subprocess.Popen
        # Ctrl-C in the foreground is for the supervisor only; the worker inherits the blocked signal
        before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            process = start(
                [*argv, json.dumps(settings | fds | {"supervisor_pid": os.getpid()})],
                pass_fds=passed,
                stdin=subprocess.DEVNULL,
                cwd="/",
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            link.close()
        return cls(ours, process)

    def fork_standby(self) -> Worker:
        """Lets this worker fork another one before it opens the database. This saves importing everything again.

        If that fails, the link of the new one closes.
        """
        ours, link = seqpacket_pair()
        self.send({"type": "fork"}, link.fileno())
        link.close()
        return Worker(ours, None)

    @property
    def pid(self) -> int:
        """Its pid; 0 if unknown."""
        return 0 if self._process is None else self._process.pid

    def is_stopped(self) -> bool:
        return self._state() in (b"T", b"t")

    def is_in_filesystem(self) -> bool:
        """Returns whether its event loop waits for a disk, a file server or another FUSE daemon."""
        waits = b"request_wait_answer", b"fuse_", b"ptlrpc_"  # these count as ordinary sleep
        return self._state() in (b"D", b"I") or any(name in self._proc("wchan") for name in waits)

    def _state(self) -> bytes:
        return self._proc("stat").rpartition(b") ")[2][:1]

    def _proc(self, name: str) -> bytes:
        with contextlib.suppress(OSError), open(f"/proc/{self.pid}/{name}", "rb") as file:
            return file.read()
        return b""

    def set_ready(self, pid: int) -> None:
        """Records that it has reported "standby"."""
        self.ready = True
        if self._process is None:
            self._process = ForkedProcess(pid)

    def send(self, message: dict[str, Any], *fds: int) -> None:
        """Sends a message and file descriptors. Ignores errors: if the worker is dying, its link closes."""
        with contextlib.suppress(BlockingIOError, BrokenPipeError, ConnectionResetError):
            socket.send_fds(self.link, [json.dumps(message).encode()], list(fds))

    def receive(self) -> list[dict[str, Any]] | None:
        """Returns the messages that have arrived; None if the process has exited. A descriptor is under "fd"."""
        messages: list[dict[str, Any]] = []
        while True:
            try:
                data, fds, _, _ = socket.recv_fds(self.link, MESSAGE_BYTES, 1)
            except BlockingIOError:
                return messages
            except ConnectionResetError:
                continue  # it left messages unread: reported once, before those that it sent
            if not data:
                return messages or None
            messages.append(json.loads(data) | ({"fd": fds[0]} if fds else {}))

    def leave(self, timeout_s: float) -> None:
        """Asks it to leave its cluster and release the object store. Waits at most *timeout_s* for its exit."""
        self.send({"type": "leave"})
        if self._process is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(timeout_s)

    def kill(self) -> None:
        """Kills it and waits for its exit. The database survives that."""
        if self._process is None:
            return  # it has no database, and exits when its link closes
        with contextlib.suppress(ProcessLookupError):
            self._process.send_signal(signal.SIGKILL)
        self._process.wait()

    def close(self) -> None:
        """Kills it and closes its link."""
        self.kill()
        self.link.close()
