"""The client of the control socket."""

import contextlib
import socket
from collections.abc import Callable, Generator
from pathlib import Path

import msgspec

from fs.errors import CkptfsError
from mount.protocol import wire
from mount.protocol.answers import (
    Answer,
    FileResult,
    Notice,
    PerFileAnswer,
    ResultBatch,
)
from mount.protocol.errors import NoSuchFile
from mount.protocol.requests import Request
from mount.system.unix_socket import short_address

CLIENT_S = 10.0


class ConnectionLost(CkptfsError):
    """The worker died; its successor can answer."""


def ask[AnswerT: Answer](
    path: Path,
    request: Request[AnswerT],
    silence_s: float | None = CLIENT_S,
    on_notice: Callable[[Notice], None] | None = None,
) -> AnswerT:
    """Sends a request to a control socket, and returns the answer. An exception of *on_notice* cancels the command.

    Raises CommandError, ConnectionLost, or CkptfsError if nothing arrives for *silence_s* (None: no limit).
    """
    results: list[FileResult] = []
    with contextlib.closing(_replies(path, request, silence_s)) as replies:
        while isinstance(reply := next(replies), Notice):
            if isinstance(reply, ResultBatch):
                results += reply.results
            elif on_notice is not None:
                on_notice(reply)
    if isinstance(reply, PerFileAnswer):
        reply.results[:0] = results
    return reply


def _replies[AnswerT: Answer](
    path: Path, request: Request[AnswerT], silence_s: float | None
) -> Generator[AnswerT | Notice]:
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client:
            client.settimeout(silence_s)
            with short_address(path) as address:
                client.connect(address)
            # the server can refuse a request before it has read everything: its answer says why
            with contextlib.suppress(BrokenPipeError):
                client.sendall(wire.encode_request(request) + b"\n")
            with client.makefile("rb", buffering=1 << 18) as lines:
                while True:
                    line = lines.readline(wire.ANSWER_BYTES)
                    if not line.endswith(b"\n"):
                        raise ConnectionLost(f"{path}: the worker process died while answering")
                    yield wire.decode_reply(line, request)
    except TimeoutError as error:
        raise CkptfsError(
            f"{path}: no answer within {silence_s:.0f} s; the daemon may hang: see the mount's log"
        ) from error
    except (OSError, msgspec.DecodeError) as error:
        raise ConnectionLost(f"{path}: {error}") from error


def with_user_path(path: str, error: CkptfsError) -> CkptfsError:
    """Returns an error of the worker, which knows only the path in the mount, with the path that the user wrote."""
    return CkptfsError(f"{path}: {'no such file' if isinstance(error, NoSuchFile) else error}")
