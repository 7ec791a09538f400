"""Compares the database of a new member of etcd with that of a voter.

Invariant: two databases count as different only at the same position in the log and with the same compaction.
"""

from pathlib import Path
from typing import Any

from mount.forming.etcd.roster import Roster
from mount.forming.state.state_dir import Address
from replicator.cluster.etcd import Etcd, HistoryHash, Unavailable


class Comparison:
    """Compares this node's member at *new* with the one at *voter*. *tls*: the directory of certificates."""

    def __init__(self, roster: Roster, tls: Path, new: Address, voter: Address) -> None:
        self._clients = {new: roster.local, voter: roster.client_of(voter)}
        self._tls = tls
        self._new = new
        self._voter = voter
        self._goal: tuple[int, int] | None = None  # a revision of the voter, and a later log index

    async def is_same(self) -> bool:
        """Raises EtcdError if that is not known yet, for example while the new member catches up."""
        if self._goal is None:
            revision = int((await self._status(self._voter))["header"]["revision"])
            self._goal = revision, int((await self._status(self._voter))["raftIndex"])
        revision, index = self._goal
        if int((await self._status(self._new)).get("raftAppliedIndex", 0)) < index:
            raise Unavailable("the new member has not caught up")
        self._goal = None  # a compaction may remove the revision
        if int((await self._status(self._new))["header"]["revision"]) < revision:
            return False
        new, old = await self._hash(self._new, revision), await self._hash(self._voter, revision)
        if new.compact_revision != old.compact_revision:
            raise Unavailable("etcd is compacting its history")
        return new.hash == old.hash

    async def _status(self, member: Address) -> dict[str, Any]:
        return await self._clients[member].manage("/maintenance/status", {})

    async def _hash(self, member: Address, revision: int) -> HistoryHash:
        peers = Etcd([member.peer_endpoint], certificates=self._tls, is_pinned=True)
        return await peers.history_hash(revision)
