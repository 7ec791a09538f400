"""Passes commands from pods to the control socket.

Pods do not get the control socket itself: root in a pod could then manage the whole mount.

Invariants:
- Only commands that change no file pass, and only for a path in a volume that the calling process has mounted.
- The worker sees the user of the calling process, and checks its permissions as for any other client.
"""

import contextlib
import ctypes
import os
import socket
import struct
import threading
import time
from pathlib import Path
from typing import Any, cast

from fs.errors import CkptfsError
from fs.mount_table import mount_infos
from fs.syscalls import libc
from mount.csi.device_store import listen
from mount.node.commands.paths import key_of
from mount.protocol import client, requests, wire
from mount.protocol.answers import Answer, CheckpointsAnswer, Notice
from mount.protocol.errors import CommandError, Denied, UnknownCommand
from mount.protocol.permissions import Caller, caller_of
from mount.protocol.shards import ShardsRequest
from mount.system.run_dir import COMMANDS_SUFFIX, RunDir

ALLOWED = (
    requests.LsRequest,
    requests.WaitRequest,
    requests.CheckpointsRequest,
    requests.PeekRequest,
    ShardsRequest,
)
MAX_CLIENTS = 256
RETRY_S = 0.5
SILENCE_S = 150.0  # a new daemon opens the control socket before it serves
_PEER = struct.Struct("iII")  # struct ucred of unix(7): pid, uid, gid
# setgroups, setresgid, setresuid. The functions of the C library would change all threads.
_SYSCALLS = {"x86_64": (116, 119, 117), "aarch64": (159, 149, 147)}


class PodCommands:
    """Serves the socket in `directory`, one thread for each client. Commands wait for a daemon for *limit_s*."""

    def __init__(self, run: RunDir, mountpoint: str, limit_s: float) -> None:
        self.directory = Path(f"{run.path}{COMMANDS_SUFFIX}")
        self.directory.mkdir(mode=0o755, exist_ok=True)
        self._control = run.control
        self._mountpoint = mountpoint
        self._limit_s = limit_s
        self._slots = threading.Semaphore(MAX_CLIENTS)
        self._listener = listen(self.directory / self.directory.name, socket.SOCK_STREAM, 0o666)

    def run(self) -> None:
        """Accepts clients forever."""
        while True:
            self._slots.acquire()
            connection = self._listener.accept()[0]
            threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        connection.settimeout(client.CLIENT_S)
        try:
            with contextlib.suppress(OSError), connection, connection.makefile("rb") as lines:
                try:
                    _reply(connection, self._execute(connection, lines.readline(wire.LINE_BYTES)))
                except CommandError as error:
                    _reply(connection, error)
                except CkptfsError as error:
                    _reply(connection, CommandError(str(error)))
        finally:
            self._slots.release()

    def _execute(self, connection: socket.socket, line: bytes) -> Answer:
        try:
            request = wire.decode_request(line, ALLOWED)
        except UnknownCommand:
            raise Denied(
                "permission denied: only ls, latest and wait work in a pod; run this command in the node's ckptfs pod"
            ) from None
        assert isinstance(request, requests.PathRequest)
        peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size)
        pid, _, gid = _PEER.unpack(peer)
        root = self._root_above(request.path, pid)
        _become(caller_of(cast(Any, connection)), gid)
        answer = self._ask(request, connection)
        if isinstance(answer, CheckpointsAnswer) and root:
            below = f"{key_of(root)}/"
            for keys in (
                answer.writing,
                answer.rotated,
                answer.rewritten,
                answer.whole,
                answer.added,
                answer.committed,
                answer.uncommitted,
            ):
                keys[:] = [key for key in keys if f"{key}/".startswith(below)]
            answer.kept = [
                each
                for each in answer.kept
                if all(
                    key.startswith(below)
                    for key in filter(None, (each.key, each.replicated.key, each.stored.key))
                )
            ]
        return answer

    def _root_above(self, path: bytes, pid: int) -> bytes:
        """Returns the directory of a volume of the process *pid* that contains *path*. Raises Denied."""
        if pid == 0:
            raise Denied("permission denied: the plugin does not see this process; give it hostPID")
        devices = [info.device for info in mount_infos() if info.target == self._mountpoint]
        names = _names(path)
        for info in mount_infos(pid):
            root = _names(os.fsencode(info.root))
            if info.device in devices[-1:] and names[: len(root)] == root and b".." not in names:
                return b"/".join(root)
        raise Denied("permission denied: not in a volume of this pod")

    def _ask(self, request: requests.Request[Any], connection: socket.socket) -> Answer:
        """Asks the worker. Repeats the request while the daemon is replaced, and keeps the client waiting."""
        answered_s = time.monotonic()

        def forward(notice: Notice) -> None:
            nonlocal answered_s
            answered_s = time.monotonic()
            _reply(connection, notice)

        while True:
            try:
                answer: Answer = client.ask(self._control, request, SILENCE_S, forward)
                return answer
            except client.ConnectionLost:
                if time.monotonic() > answered_s + self._limit_s:
                    raise CommandError("no daemon; read the log of the node's ckptfs pod") from None
            _reply(connection, Notice())
            time.sleep(RETRY_S)


def _names(path: bytes) -> list[bytes]:
    return [name for name in path.split(b"/") if name not in (b"", b".")]


def _reply(connection: socket.socket, reply: Answer | Notice | CommandError) -> None:
    connection.sendall(wire.encode_reply(reply) + b"\n")


def _become(user: Caller, gid: int) -> None:
    """Changes the user of this thread for good. Raises Denied."""
    numbers = _SYSCALLS.get(os.uname().machine)
    groups = (ctypes.c_uint * len(user.groups))(*user.groups)
    calls = [(len(groups), groups), (ctypes.c_uint(gid),) * 3, (ctypes.c_uint(user.uid),) * 3]
    if numbers is None or any(
        libc.syscall(number, *arguments) for number, arguments in zip(numbers, calls, strict=True)
    ):
        raise Denied(f"permission denied: the plugin cannot act as uid {user.uid}")
