"""The table of commands: the permission, the handler and the forwarding of each.

To add a command, define its request and its answer in mount.protocol, its handler in mount.control.handlers,
and a row here.

Invariants:
- Other nodes can run only the commands that have a forwarding.
- The node of the user checks the permission. The node that runs the command checks the path, and the
  owners of the files.
"""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic

from mount.control.interfaces import AllHandlers, Handler, KeeperSide, PublisherSide, RequestT
from mount.protocol import requests
from mount.protocol.answers import Answer
from mount.protocol.requests import Request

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


@dataclass(frozen=True)
class ToPublisher(Generic[RequestT]):
    """In a cluster with an object store, the publishing node runs the command, for at most *limit_s*."""

    handler: Callable[[PublisherSide], Handler[RequestT, Answer]]
    limit_s: float = ANSWER_S


@dataclass(frozen=True)
class ToKeeper(Generic[RequestT]):
    """The keeper runs the command, for at most *limit_s*. In a cluster, it is on the elected node."""

    handler: Callable[[KeeperSide], Callable[[RequestT], Awaitable[Answer | None]]]
    limit_s: float = ACCEPT_S


@dataclass(frozen=True)
class Command(Generic[RequestT]):
    """A row of the table. *handler* selects the method that runs on the node of the user."""

    request: type[RequestT]
    users: Permission
    handler: Callable[[AllHandlers], Handler[RequestT, Answer]] | None
    forwarding: ToPublisher[RequestT] | ToKeeper[RequestT] | None = None


_EVERYBODY, _MANAGERS, _NOBODY = Permission.EVERYBODY, Permission.MANAGERS, Permission.NOBODY
_OWNERS, _WRITERS = Permission.OWNERS, Permission.WRITERS
_ROWS = (
    Command(requests.StatusRequest, _EVERYBODY, lambda on: on.queries.do_status),
    Command(requests.TopRequest, _EVERYBODY, lambda on: on.queries.do_top),
    Command(requests.LsRequest, _EVERYBODY, lambda on: on.queries.do_ls),
    Command(requests.NodesRequest, _EVERYBODY, lambda on: on.files.do_nodes),
    Command(requests.WhatifRequest, _EVERYBODY, lambda on: on.files.do_whatif),
    Command(requests.VerifyRequest, _EVERYBODY, lambda on: on.files.do_verify),
    Command(requests.CheckpointsRequest, _EVERYBODY, lambda on: on.keeping.do_checkpoints,
            ToKeeper(lambda on: on.whole_saves)),
    Command(requests.UnsavedRequest, _EVERYBODY, lambda on: on.files.do_unsaved,
            ToPublisher(lambda on: on.uploads.do_unsaved)),
    Command(requests.PolicyRequest, _EVERYBODY, lambda on: on.files.do_policy,
            ToPublisher(lambda on: on.uploads.do_policy)),
    Command(requests.WaitRequest, _EVERYBODY, lambda on: partial(on.keeping.around_wait, on.files.do_wait),
            ToPublisher(lambda on: on.publish_wait)),

    Command(requests.PrefetchRequest, _OWNERS, lambda on: on.files.do_prefetch),
    Command(requests.PersistRequest, _OWNERS, lambda on: on.files.do_persist,
            ToPublisher(lambda on: on.publish_persist)),
    Command(requests.RetainedRequest, _OWNERS, lambda on: on.files.do_retained,
            ToPublisher(lambda on: on.uploads.do_retained)),
    Command(requests.RestoreRequest, _WRITERS, lambda on: on.files.do_restore,
            ToPublisher(lambda on: on.publish_restore, RESTORE_S)),
    Command(requests.BringBackRequest, _WRITERS, lambda on: on.keeping.do_bring_back,
            ToKeeper(lambda on: on.bring_back, BRING_BACK_S)),
    Command(requests.UndoRequest, _WRITERS, lambda on: on.keeping.do_bring_back,
            ToKeeper(lambda on: on.undo, BRING_BACK_S)),
    Command(requests.AsideRequest, _WRITERS, lambda on: on.aside.do_aside),

    Command(requests.AccessRequest, _MANAGERS, lambda on: on.access_log.do_access),
    Command(requests.EvictRequest, _MANAGERS, lambda on: on.files.do_evict),
    Command(requests.ScrubRequest, _MANAGERS, lambda on: on.files.do_scrub),
    Command(requests.PeekRequest, _MANAGERS, lambda on: on.files.do_peek),
    Command(requests.RulesRequest, _MANAGERS, lambda on: on.files.do_rules),
    Command(requests.DrainRequest, _MANAGERS, lambda on: partial(on.keeping.around_drain, on.files.do_drain)),

    Command(requests.UploadsRequest, _NOBODY, None, ToPublisher(lambda on: on.publish_uploads)),
    Command(requests.StatesRequest, _NOBODY, None, ToPublisher(lambda on: on.publish_states)),
    Command(requests.FsyncRequest, _NOBODY, None, ToPublisher(lambda on: on.publish_fsync)),
    Command(requests.AcceptRequest, _NOBODY, None, ToKeeper(lambda on: on.accept)),
    Command(requests.RecoveredRequest, _NOBODY, None, ToKeeper(lambda on: on.recovered)),
    Command(requests.LookRequest, _NOBODY, None, ToKeeper(lambda on: on.look)),
)  # fmt: skip

COMMANDS: dict[type[Request[Answer]], Command[Any]] = {row.request: row for row in _ROWS}
FOR_USERS = [kind for kind, row in COMMANDS.items() if row.users is not Permission.NOBODY]
FORWARDED = {kind: row.forwarding for kind, row in COMMANDS.items() if row.forwarding is not None}
FOR_OWNERS = {kind for kind, row in COMMANDS.items() if row.users in (_OWNERS, _WRITERS)}
