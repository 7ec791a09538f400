"""The control socket in the worker: one JSON line per request, one or more per answer.

Invariants:
- Nothing that a client sends can stop the worker. Lines, answers and the number of clients are limited; long lists are
  sent in pages, and the client asks for the next page with a cookie.
- A client that sends no request, or does not read its answer, is disconnected after `CLIENT_S`.
- A command reports its progress, and is cancelled when its client disconnects.
- Every user can connect; mount.protocol.commands has the permissions. Only root and the owner of the mount can
  run more than `USER_CLIENTS` commands at once.
"""

import os
import socket
from collections import Counter

import trio

from fs.types import ROOT_INO
from mount.control.client_job import ClientJob
from mount.control.handlers.table import HANDLERS
from mount.node.commands.job import DISCONNECTED, Job
from mount.node.node import Node
from mount.protocol import wire
from mount.protocol.answers import Answer
from mount.protocol.client import CLIENT_S
from mount.protocol.commands import COMMANDS, FOR_USERS, Permission
from mount.protocol.errors import Denied, TooManyCommands
from mount.protocol.permissions import (
    SEARCH,
    Caller,
    caller,
    caller_of,
)
from mount.protocol.wire import LINE_BYTES
from mount.system.run_dir import user_name

CLIENTS = 256
USER_CLIENTS = 32


class ControlServer:
    """Serves the control socket of one mount."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._vfs = node.vfs
        self._clients: Counter[int] = Counter()  # by uid

    async def serve(self, listener: socket.socket) -> None:
        """Accepts clients until cancelled."""
        async with trio.open_nursery() as nursery:
            accepting = trio.socket.from_stdlib_socket(listener)
            while True:
                client, _ = await accepting.accept()
                nursery.start_soon(self._serve_client, trio.SocketStream(client))

    async def _serve_client(self, stream: trio.SocketStream) -> None:
        user = caller_of(stream.socket)
        caller.set(user)
        job = ClientJob(self._vfs.index, stream)
        try:
            async with stream:
                if self._is_busy(user):
                    text = f"too many commands of uid {user.uid} are running; try again"
                    await job.send(TooManyCommands(text))
                    return
                self._clients[user.uid] += 1
                try:
                    if line := await self._read_request(stream):
                        await job.run(self._execute(line, job))
                finally:
                    self._clients -= Counter([user.uid])
        except* DISCONNECTED:
            pass

    def _is_busy(self, user: Caller) -> bool:
        if user.is_manager:
            return self._clients[user.uid] >= CLIENTS
        return self._clients[user.uid] >= USER_CLIENTS or self._clients.total() >= 2 * CLIENTS

    async def _read_request(self, stream: trio.SocketStream) -> bytes:
        """Returns the line that a client sends; b"" if it disconnects before the end, or sends too much."""
        line = b""
        with trio.fail_after(CLIENT_S):
            while not line.endswith(b"\n"):
                data = await stream.receive_some(LINE_BYTES)
                line += data
                if not data or len(line) > LINE_BYTES:
                    return b""
        return line

    async def _execute(self, line: bytes, job: Job) -> Answer:
        request = wire.decode_request(line, FOR_USERS)
        self._require_permission(COMMANDS[type(request)].users)
        await self._vfs.writing.catch_up()
        return await HANDLERS[type(request)](self._node, request, job)

    def _require_permission(self, users: Permission) -> None:
        """Raises Denied if the caller may not use a command at all; its handler checks the path."""
        user = caller.get()
        if not user.is_manager and users is Permission.MANAGERS:
            managers = f"{user_name(os.getuid())} and root" if os.getuid() else "root"
            raise Denied(f"permission denied: only {managers} may use this command")
        if (
            not user.is_manager
            and users is Permission.WRITERS
            and self._node.core.settings.read_only
        ):
            raise Denied("permission denied: this mount is read-only; use one on which jobs save")
        if not user.may(self._vfs.getattr(ROOT_INO), SEARCH):
            raise Denied("permission denied: no search permission on the mount's root directory")
