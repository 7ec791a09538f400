"""Runs the commands that other nodes forward to this one."""

from __future__ import annotations

from fs.metadata.database import Index
from mount.control.handlers.cluster import ClusterCommands
from mount.control.handlers.elected_keeper import ElectedKeeperCommands
from replicator.transport.messages import RunCommand


class PeerCommands:
    """Answers other nodes."""

    def __init__(
        self, index: Index, handlers: ClusterCommands, keeping: ElectedKeeperCommands
    ) -> None:
        self._index = index
        self._handlers = handlers
        self._keeping = keeping

    async def run(self, message: RunCommand) -> bytes | None:
        """Returns the answer to a command that another node forwards; None if this node cannot answer now."""
        return await self._keeping.run_for_peer(message) or await self._handlers.run_for_peer(
            message
        )
