"""Sends commands to other nodes, for mount.node.coordinator."""

import trio

from fs.storage.base import StoreError
from fs.threads import run_in_thread
from mount.protocol import wire
from mount.protocol.answers import Answer, Notice
from mount.protocol.commands import COMMANDS
from mount.protocol.permissions import Caller
from mount.protocol.requests import Request
from replicator.cluster.transport.peer_client import PeerClient

MAX_FORWARDED = 8  # commands at the same time
MARGIN_S = 2.0  # for the network, beyond the time limit of a command


class Forwarder:
    """Sends commands to other nodes."""

    def __init__(self, peers: PeerClient) -> None:
        self._peers = peers
        self._limiter = trio.CapacityLimiter(MAX_FORWARDED)

    async def ask[AnswerT: Answer](
        self, node: str, request: Request[AnswerT], user: Caller
    ) -> AnswerT | None:
        """Runs a command on a node. None: the node is unreachable, or not elected. Raises CommandError."""
        try:
            line = await run_in_thread(
                self._peers.run_command,
                node,
                wire.encode_request(request),
                user.uid,
                tuple(user.groups),
                COMMANDS[type(request)].limit_s + MARGIN_S,
                limiter=self._limiter,
                abandon_on_cancel=True,
            )
        except StoreError:
            return None
        reply = wire.decode_reply(line, request)
        return None if isinstance(reply, Notice) else reply
