"""Permissions on the control socket: each user can ask about the files that the kernel lets this user read.

Invariants:
- Root and the user who mounted may do everything. All others may use only the commands that
  mount.protocol.commands opens to them, none of which changes the files of others (mount.node.commands.owners).
- Paths are checked as by the kernel: search permission for each directory, read permission for the file.
- An answer names only files that its receiver could find by listing directories.
"""

import os
import socket
import stat
import struct
from contextvars import ContextVar
from typing import Any, NamedTuple

import msgspec
import trio

from fs.metadata.database import Index
from fs.storage.object_metadata import name_of_part
from fs.types import ROOT_INO, Attr
from mount.protocol.answers import Answer, Notice
from mount.protocol.errors import Denied

READ, WRITE, SEARCH = 4, 2, 1
HIDDEN = "(hidden: no permission)"
NAMING_FIELDS = frozenset("key path writing lost paths".split())  # hold names of files

_PEER = struct.Struct("iII")  # struct ucred of unix(7): pid, uid, gid
_SO_PEERGROUPS = 59
_GROUPS_BYTES = 1024  # the limit of Python's getsockopt: 256 groups


class Caller(NamedTuple):
    """The user who opened a connection."""

    uid: int
    groups: frozenset[int] = frozenset()

    @property
    def is_manager(self) -> bool:
        return self.uid in (0, os.getuid())

    def acts_for(self, uid: int) -> bool:
        """Returns whether this user may change the files of the user *uid* with commands."""
        return self.is_manager or self.uid == uid

    def may(self, attr: Attr, wanted: int) -> bool:
        """Returns whether the mode of a file gives this user all *wanted* permissions."""
        shift = 6 if self.uid == attr.uid else 3 if attr.gid in self.groups else 0
        return self.is_manager or attr.mode >> shift & wanted == wanted


MOUNT_OWNER = Caller(os.getuid())
# the user whose command the current task executes
caller: ContextVar[Caller] = ContextVar("caller", default=MOUNT_OWNER)


def caller_of(connection: trio.socket.SocketType) -> Caller:
    """Returns the user who connected, without supplementary groups if there are more than 256."""
    _, uid, gid = _PEER.unpack(
        connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size)
    )
    try:
        found = connection.getsockopt(socket.SOL_SOCKET, _SO_PEERGROUPS, _GROUPS_BYTES)
    except OSError:
        found = b""
    return Caller(uid, frozenset([gid, *(group for (group,) in struct.iter_unpack("I", found))]))


def require_search(directory: Attr, path: bytes) -> None:
    """Raises Denied unless the caller may look up names in a directory."""
    _require(directory, SEARCH, path)


def require_read(attr: Attr, path: bytes) -> None:
    """Raises Denied unless the caller may read a file, or list a directory with the attributes of its entries."""
    _require(attr, READ | SEARCH if stat.S_ISDIR(attr.mode) else READ, path)


def _require(attr: Attr, wanted: int, path: bytes) -> None:
    if not caller.get().may(attr, wanted):
        raise Denied(f"permission denied: {path.decode(errors='replace') or '.'}")


def hide_names[Reply: Answer | Notice](reply: Reply, index: Index) -> Reply:
    """Returns an answer or a notice without the names of files that the caller may not see."""
    if caller.get().is_manager:
        return reply
    shown = visible(msgspec.to_builtins(reply, builtin_types=(bytes,)), index)
    return msgspec.convert(shown, type(reply))


def visible(value: Any, index: Index, field: str = "") -> Any:
    """Returns a part of an answer, as JSON values, without the names of files that the caller may not see."""
    if isinstance(value, dict):
        shown = {key: visible(each, index, key) for key, each in value.items()}
        if "reason" in shown and shown.get("key", HIDDEN) == HIDDEN:
            shown["reason"] = ""  # errors of the object store name the object
        return shown
    if isinstance(value, list):
        return [visible(each, index, field) for each in value]
    if field in NAMING_FIELDS and isinstance(value, str | bytes) and not _can_list(value, index):
        return HIDDEN if isinstance(value, str) else HIDDEN.encode()
    return value


def _can_list(path: str | bytes, index: Index) -> bool:
    """Returns whether the caller may list each directory of a path, given as a key or as bytes.

    The last name need not exist.
    """
    if isinstance(path, str):
        path = b"/".join(name_of_part(part) for part in path.split("/"))
    attr = index.attr(ROOT_INO)
    for name in path.split(b"/"):
        if attr is None or not caller.get().may(attr, READ | SEARCH):
            return False
        if name not in (b"", b"."):
            attr = index.child(attr.ino, name)
    return True
