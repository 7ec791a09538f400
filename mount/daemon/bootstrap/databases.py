"""Compares the database of a new member of etcd with that of a voter.

A learner refuses the clients' request for a hash. So this module uses the one of etcd's own check for corruption, on
the port for members.

Invariant: two databases count as different only at the same position in the log and with the same compaction.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import urllib3

from fs.threads import run_in_thread
from mount.daemon.bootstrap.roster import Roster
from mount.daemon.bootstrap.state_dir import Address
from replicator.etcd import Unavailable
from replicator.transport.tls import etcd_context

HASH_S = 60.0  # it reads the whole database


class _Hash(msgspec.Struct):
    """The checksum of all keys and values between two revisions."""

    hash: int = 0
    compact_revision: int = 0


class Comparison:
    """Compares the member at *new* with the one at *voter*. *tls*: the directory of certificates."""

    def __init__(self, roster: Roster, tls: Path, new: Address, voter: Address) -> None:
        self._roster = roster
        self._tls = tls
        self._new = new
        self._voter = voter
        self._goal: tuple[int, int] | None = None  # a revision of the voter, and a later log index

    async def is_same(self) -> bool:
        """Raises EtcdError if that is not known yet, for example while the new member catches up."""
        if self._goal is None:
            revision = int((await self._roster.status(self._voter))["header"]["revision"])
            self._goal = revision, int((await self._roster.status(self._voter))["raftIndex"])
        revision, index = self._goal
        if int((await self._roster.status(self._new)).get("raftAppliedIndex", 0)) < index:
            raise Unavailable("the new member has not caught up")
        self._goal = None  # a compaction may remove the revision
        if int((await self._roster.status(self._new))["header"]["revision"]) < revision:
            return False
        new, old = await self._hash(self._new, revision), await self._hash(self._voter, revision)
        if new.compact_revision != old.compact_revision:
            raise Unavailable("etcd is compacting its history")
        return new.hash == old.hash

    async def _hash(self, member: Address, revision: int) -> _Hash:
        url = f"https://{member.etcd_peers}/members/hashkv"

        def ask() -> urllib3.BaseHTTPResponse:
            with urllib3.PoolManager(ssl_context=etcd_context(self._tls)) as http:
                body = msgspec.json.encode({"revision": revision})
                return http.request("GET", url, body=body, timeout=HASH_S, retries=False)

        try:
            answer = await run_in_thread(ask, abandon_on_cancel=True)
            if answer.status == 200:
                return msgspec.json.decode(answer.data, type=_Hash)
            reason = answer.data[:100].decode(errors="replace").strip()
        except (urllib3.exceptions.HTTPError, OSError, msgspec.DecodeError) as error:
            reason = str(error)
        raise Unavailable(f"{url}: {reason}")
