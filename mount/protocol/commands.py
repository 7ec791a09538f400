"""The table of commands: which users may send each, and whether the elected node has a part in it.

To add a command, define its request and its answer, add a row here, and a handler in mount.control.handlers. The part
of the elected node belongs in mount.node.elected.

Invariants:
- Other nodes can run only the commands that have a role.
- The node of the user checks the permission. The node that runs the command checks the path, and the
  owners of the files.
"""

import enum
from typing import NamedTuple

from mount.protocol import requests
from mount.protocol.answers import Answer
from mount.protocol.history import HistoryRequest
from mount.protocol.requests import Request
from mount.protocol.runs import RunsRequest
from mount.protocol.shards import ShardsRequest

ANSWER_S = 60.0  # then another node may have been elected
RESTORE_S = 86_400.0  # creates all names of a checkpoint
ACCEPT_S = 5.0
BRING_BACK_S = 120.0


class Permission(enum.Enum):
    """The users who may send a command to the control socket."""

    EVERYBODY = enum.auto()
    OWNERS = enum.auto()  # everybody for their own files, and managers for all
    WRITERS = enum.auto()  # like OWNERS, but only managers on a read-only mount
    MANAGERS = enum.auto()  # root, and the user who mounted
    NOBODY = enum.auto()  # only workers send it


class Role(enum.Enum):
    """The work of the elected node that a command needs. A cluster without an object store has no publisher."""

    PUBLISHER = enum.auto()
    KEEPER = enum.auto()


class Command(NamedTuple):
    """A row of the table. In a cluster, the elected node has *limit_s* for its part."""

    users: Permission
    role: Role | None = None
    limit_s: float = ANSWER_S


_EVERYBODY, _MANAGERS, _NOBODY = Permission.EVERYBODY, Permission.MANAGERS, Permission.NOBODY
_OWNERS, _WRITERS = Permission.OWNERS, Permission.WRITERS
COMMANDS: dict[type[Request[Answer]], Command] = {
    requests.StatusRequest: Command(_EVERYBODY),
    requests.TopRequest: Command(_EVERYBODY),
    requests.LsRequest: Command(_EVERYBODY),
    requests.NodesRequest: Command(_EVERYBODY),
    requests.WhatifRequest: Command(_EVERYBODY),
    requests.VerifyRequest: Command(_EVERYBODY),
    requests.CheckpointsRequest: Command(_EVERYBODY, Role.KEEPER, ACCEPT_S),
    requests.PreviewRequest: Command(_EVERYBODY, Role.KEEPER),
    requests.UnsavedRequest: Command(_EVERYBODY, Role.PUBLISHER),
    requests.PolicyRequest: Command(_EVERYBODY, Role.PUBLISHER),
    requests.ConfirmRequest: Command(_EVERYBODY, Role.PUBLISHER, ACCEPT_S),
    requests.WaitRequest: Command(_EVERYBODY, Role.PUBLISHER),
    HistoryRequest: Command(_EVERYBODY, Role.KEEPER),
    RunsRequest: Command(_EVERYBODY, Role.KEEPER),
    ShardsRequest: Command(_EVERYBODY, Role.KEEPER),
    requests.PrefetchRequest: Command(_OWNERS),
    requests.PersistRequest: Command(_OWNERS, Role.PUBLISHER),
    requests.RetainedRequest: Command(_OWNERS, Role.PUBLISHER),
    requests.RestoreRequest: Command(_WRITERS, Role.PUBLISHER, RESTORE_S),
    requests.BringBackRequest: Command(_WRITERS, Role.KEEPER, BRING_BACK_S),
    requests.UndoRequest: Command(_WRITERS, Role.KEEPER, BRING_BACK_S),
    requests.AsideRequest: Command(_WRITERS),
    requests.AccessRequest: Command(_MANAGERS),
    requests.EvictRequest: Command(_MANAGERS),
    requests.ScrubRequest: Command(_MANAGERS),
    requests.PeekRequest: Command(_OWNERS),
    requests.RulesRequest: Command(_MANAGERS),
    requests.DrainRequest: Command(_MANAGERS),
    requests.ColdStartRequest: Command(_MANAGERS),
    requests.JobEndRequest: Command(_MANAGERS),
    requests.UploadsRequest: Command(_NOBODY, Role.PUBLISHER),
    requests.StatesRequest: Command(_NOBODY, Role.PUBLISHER),
    requests.FsyncRequest: Command(_NOBODY, Role.PUBLISHER),
    requests.ImportRequest: Command(_NOBODY, Role.PUBLISHER),
    requests.CompareRequest: Command(_NOBODY, Role.PUBLISHER),
    requests.FollowRequest: Command(_NOBODY, Role.PUBLISHER),
    requests.AcceptRequest: Command(_NOBODY, Role.KEEPER, ACCEPT_S),
    requests.RecoveredRequest: Command(_NOBODY, Role.KEEPER, ACCEPT_S),
    requests.LookRequest: Command(_NOBODY, Role.KEEPER, ACCEPT_S),
}
FOR_USERS = [kind for kind, row in COMMANDS.items() if row.users is not Permission.NOBODY]
FORWARDED = [kind for kind, row in COMMANDS.items() if row.role is not None]
