"""Builds requests of the control socket from the names of commands."""

from typing import Any

from mount.protocol.commands import COMMANDS
from mount.protocol.requests import PathRequest, Request


def request_of(command: str, path: bytes = b"", **fields: Any) -> Request[Any]:
    """Returns the request of a command. *path* applies only if the command has one."""
    [kind] = [kind for kind in COMMANDS if kind.command() == command]
    return kind(path, **fields) if issubclass(kind, PathRequest) else kind(**fields)
