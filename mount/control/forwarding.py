"""Forwards commands to the elected node of a cluster, and runs those that other nodes forward.

Invariant: a node of a release that does not check the owners of files never runs a command that depends on this check.
"""

from __future__ import annotations

from typing import Protocol

import trio

from fs.metadata.database import Index
from fs.storage.base import StoreError
from fs.threads import run_in_thread
from mount.control.commands import FOR_OWNERS, FORWARDED, ToKeeper
from mount.control.job import outcome_of
from mount.protocol import wire
from mount.protocol.answers import Answer, Notice
from mount.protocol.errors import CommandError
from mount.protocol.permissions import Caller, caller, hide_names
from mount.protocol.requests import AnswerT, Request
from replicator.transport.messages import RunCommand
from replicator.transport.peer_client import PeerClient

MAX_FORWARDED = 8  # commands at the same time
MARGIN_S = 2.0  # for the network, beyond the time limit of a command
CHECK_OWNERS = b"own "  # precedes such a command, so that earlier releases cannot decode it


def needs_owner_check(request: Request[Answer], user: Caller) -> bool:
    """Returns whether a command may run only if its files are the user's."""
    return type(request) in FOR_OWNERS and not user.is_manager


def retry_advice(request: Request[Answer], user: Caller) -> str:
    """Returns the remedy for a forwarded command without an answer."""
    if needs_owner_check(request, user):
        return "try again, or ask root if that node runs an earlier release"
    return "try again"


class Forwarder:
    """Sends commands to other nodes."""

    def __init__(self, peers: PeerClient) -> None:
        self._peers = peers
        self._limiter = trio.CapacityLimiter(MAX_FORWARDED)

    async def ask(self, node: str, request: Request[AnswerT], user: Caller) -> AnswerT | None:
        """Runs a command on a node. None: the node is unreachable, or not elected. Raises CommandError."""
        mark = CHECK_OWNERS if needs_owner_check(request, user) else b""
        try:
            line = await run_in_thread(
                self._peers.run_command,
                node,
                mark + wire.encode_request(request),
                user.uid,
                tuple(user.groups),
                FORWARDED[type(request)].limit_s + MARGIN_S,
                limiter=self._limiter,
                abandon_on_cancel=True,
            )
        except StoreError:
            return None
        reply = wire.decode_reply(line, request)
        return None if isinstance(reply, Notice) else reply


class ElectedRole(Protocol):
    """The publisher or the keeper, which only the elected node runs."""

    async def run_if_elected(self, request: Request[AnswerT]) -> AnswerT | None:
        """Runs a forwarded command. None: this node does not have the role now."""


class PeerCommands:
    """Answers the commands of other nodes."""

    def __init__(self, index: Index, handlers: ElectedRole, keeping: ElectedRole) -> None:
        self._index = index
        self._publisher = handlers
        self._keeper = keeping

    async def run(self, message: RunCommand) -> bytes | None:
        """Returns the answer to a command that another node forwards; None if this node cannot answer it now."""
        try:
            request = wire.decode_request(message.command.removeprefix(CHECK_OWNERS), FORWARDED)
        except CommandError:
            return None
        # each connection of a node has its own task
        caller.set(Caller(message.uid, frozenset(message.groups)))
        outcome = await outcome_of(self._run(request))
        return None if outcome is None else wire.encode_reply(outcome)

    async def _run(self, request: Request[Answer]) -> Answer | None:
        if isinstance(FORWARDED[type(request)], ToKeeper):
            # these answers name only files of the caller, or the node that asks hides the others
            return await self._keeper.run_if_elected(request)
        answer = await self._publisher.run_if_elected(request)
        return None if answer is None else hide_names(answer, self._index)
