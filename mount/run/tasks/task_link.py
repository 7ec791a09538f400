"""The socket between the tasks of a node and its node process, which has their mount.

Invariants:
- Only the user can reach the socket. Its name is the same for the tasks that share a mount, and for no others.
- Of the tasks that find no node process, exactly one gets the listening socket.
"""

import contextlib
import fcntl
import os
import socket
from collections.abc import Sequence
from pathlib import Path

import msgspec

from mount.system.unix_socket import short_address

SUFFIX = ".tasks"
MAX_BYTES, MAX_FDS = 1 << 16, 3


class Arrived(msgspec.Struct, tag=True):
    """From a task, with its stderr."""

    rank: int
    cores: list[int]
    user_namespace: str


class Signalled(msgspec.Struct, tag=True):
    """From a task that has got a signal from outside. *is_stopping*: not only warnings."""

    is_stopping: bool


class Ended(msgspec.Struct, tag=True):
    """From a task whose command has ended, or will not start."""

    status: int


class Start(msgspec.Struct, tag=True):
    """To a task: start the command. *fds*: the names of the descriptors that come with it."""

    mountpoint: bytes
    directory: bytes
    device: int
    fds: list[str]
    arena: bytes


class Bare(msgspec.Struct, tag=True):
    """To a task: run the command on the directory itself, without a mount. Then print *last_line*, if any.

    *session*: that of the step, if a failed command stops the others. *has_turn*: no mount may run beside it.
    """

    directory: bytes
    last_line: bytes = b""
    session: str = ""
    has_turn: bool = False


class Terminate(msgspec.Struct, tag=True):
    """To a task: another command has failed, so stop this one."""


class Exit(msgspec.Struct, tag=True):
    """To a task: exit with this status."""

    status: int


Message = Arrived | Signalled | Ended | Start | Bare | Terminate | Exit


def send(link: socket.socket, message: Message, fds: Sequence[int] = ()) -> None:
    with contextlib.suppress(ConnectionError):  # `receive` reports the end of the other side
        socket.send_fds(link, [msgspec.msgpack.encode(message)], fds)


def receive(link: socket.socket) -> tuple[Message | None, list[int]]:
    """Waits for a message and its descriptors. None: the other side has ended."""
    try:
        data, fds, _, _ = socket.recv_fds(link, MAX_BYTES, MAX_FDS)
    except ConnectionResetError:  # reported once, and before the last messages
        return receive(link)
    for fd in fds:
        os.set_inheritable(fd, False)
    return msgspec.msgpack.decode(data, type=Message) if data else None, fds


def connect(path: Path) -> tuple[socket.socket, socket.socket | None]:
    """Returns a link. If no node process listens at *path*, also returns the socket for one. Raises OSError."""
    lock_fd, listener = os.open(path.parent, os.O_RDONLY), None
    try:
        fcntl.flock(lock_fd, fcntl.LOCK_EX)
        while (link := _connected(path)) is None:
            for other in path.parent.glob(f"*{SUFFIX}"):
                if probe := _connected(other):
                    probe.close()
                else:
                    other.unlink(missing_ok=True)  # of a killed job
            listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with short_address(path) as address:
                listener.bind(address)
            listener.listen(socket.SOMAXCONN)
        return link, listener
    finally:
        os.close(lock_fd)


def _connected(path: Path) -> socket.socket | None:
    link = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        with short_address(path) as address:
            link.connect(address)
    except FileNotFoundError, ConnectionRefusedError:
        link.close()
        return None
    return link
