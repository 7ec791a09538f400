"""The socket between the worker and one thread of a mover, and the mover's loop on it.

Invariants:
- The worker sends orders, each with at most one descriptor. The mover executes them one after the other.
- The mover has closed the descriptor of an order before it answers.
- Either side ends the work by closing the socket.
"""

import contextlib
import os
import socket
import traceback
from collections.abc import Callable
from typing import Any, Protocol

import msgspec

PROTOCOL = 3  # raise it with every change of an order: a running worker starts the installed movers
MESSAGE_BYTES = 64 << 10
READY, PING, OPEN = b"ready", b"ping", b"open"  # on the control socket of a mover


class MoverLost(ConnectionError):
    """A mover has exited, or has failed. The worker does the work itself."""


class MoverMessage(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Base class of orders and their results."""


class MoverCrash(MoverMessage, frozen=True):
    """Answers an order that has raised an unexpected exception."""

    trace: str


class MoverProgram(Protocol):
    """The work of one kind of mover. The function `start_program(setup: bytes)` of its module returns it."""

    def serve(self, channel: socket.socket) -> None:
        """Executes the orders of one channel, in a thread of its own."""


def send_message(channel: socket.socket, message: MoverMessage, fd: int | None = None) -> None:
    """Sends a message. Raises OSError."""
    socket.send_fds(channel, [msgspec.msgpack.encode(message)], [] if fd is None else [fd])


def execute_orders(
    channel: socket.socket,
    decoder: msgspec.msgpack.Decoder[Any],
    execute: Callable[[Any, int], MoverMessage | None],
) -> None:
    """Calls *execute* with each order and its descriptor (or -1), and sends the result if there is one."""
    with contextlib.suppress(OSError):
        while True:
            data, fds, _, _ = socket.recv_fds(channel, MESSAGE_BYTES, 1)
            if not data:
                return
            try:
                result = execute(decoder.decode(data), fds[0] if fds else -1)
            except Exception:
                result = MoverCrash(traceback.format_exc()[-4000:])
            for fd in fds:
                os.close(fd)
            if result is not None:
                send_message(channel, result)
