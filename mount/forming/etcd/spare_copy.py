"""Keeps a copy of etcd's keys in the memory of a node that is no member, in case all members are lost.

Invariants:
- A cluster has at most SPARES such nodes, so the cost does not grow with its size.
- The copy is etcd's state at one revision, in one generation, without the keys that end with a lease.
- The node is listed (roster.py) only while it has the copy and a lease. It keeps the copy while etcd is unreachable.
"""

import contextlib
from typing import Any

import msgspec
import trio

from fs.errors import CkptfsError
from fs.storage.owner import Generation, ListedNode
from mount.forming.etcd import member_plan
from mount.forming.etcd.own_member import fetch_authority_key
from mount.forming.etcd.roster import GENERATION, SPARE, Roster, generation_in, known_members
from mount.forming.state.state_dir import StateDir
from replicator.cluster.etcd import Etcd, EtcdError, Kv, Txn, Unavailable, follow

SPARES = 2
POLL_S = 1.0
ALL_KEYS = b"/ckptfs/"


class _LastingKeys(Etcd):
    """A client to which keys with a lease look deleted."""

    def _kv(self, kv: dict[str, Any]) -> Kv:
        found = super()._kv(kv)
        return found._replace(value=None) if kv.get("lease") else found


class Spare:
    """The part of a node as a spare. `keys`: its copy at `revision`, the oldest change first; 0: it has none."""

    def __init__(self, state: StateDir, roster: Roster, lease_s: int) -> None:
        self.keys: dict[bytes, bytes] = {}
        self.revision = 0
        self._state = state
        self._roster = roster
        self._lease_s = lease_s

    async def run(self) -> None:
        """Takes a free place whenever this node is no member, until cancelled."""
        while True:
            await trio.sleep(POLL_S)
            if (view := self._roster.view) is None or not self._roster.has_quorum:
                continue
            places = {SPARE + b"%d" % number for number in range(SPARES)} - view.spares.keys()
            is_needed_as_member = member_plan.has_vacancy(
                view.members, self._state.config().address
            )
            if places and not (self._state.has_etcd_data() or is_needed_as_member):
                with contextlib.suppress(CkptfsError, OSError):  # its place ends with its lease
                    await self._serve(min(places), view.generation)

    async def _serve(self, place: bytes, generation: Generation) -> None:
        etcd, address = self._roster.etcd, self._state.config().address
        lease, name = await etcd.grant(self._lease_s), self._state.config().node.encode()
        if not (await etcd.txn(Txn().require_absent(place).put(place, name, lease))).succeeded:
            return
        await fetch_authority_key(self._state, known_members(self._state.tls))
        me = ListedNode(self._state.node_id(), *address, is_member=False)
        listing = Txn().require_lease(place, lease).put(place, msgspec.json.encode(me), lease)

        async def on_change(kvs: list[Kv], revision: int) -> None:
            recorded = [kv for kv in kvs if kv.key == GENERATION]
            if (revision or recorded) and generation_in(recorded) != generation:
                raise Unavailable("etcd has another generation")
            if revision:
                self.keys, kvs = {}, sorted(kvs, key=lambda kv: kv.revision)
            for key, value, _ in kvs:
                self.keys.pop(key, None)
                if value is not None:
                    self.keys[key] = value
            self.revision = revision or kvs[-1].revision

        client, is_listed = _LastingKeys([address.endpoint], certificates=self._state.tls), False
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(follow, client, ALL_KEYS, on_change)
                while self._is_needed(generation):
                    await trio.sleep(min(POLL_S, self._lease_s / 4))
                    with contextlib.suppress(EtcdError):
                        if not await etcd.keep_alive(lease):
                            break
                        if self.revision and not is_listed:
                            is_listed = (await etcd.txn(listing)).succeeded
                nursery.cancel_scope.cancel()
        finally:
            self.keys, self.revision = {}, 0
            client.disconnect()
        await etcd.revoke(lease)

    def _is_needed(self, generation: Generation) -> bool:
        """Returns False once this node votes, or has followed. While a generation is not ready, the copy counts."""
        config = self._state.config()
        is_followed = config.generation.is_ready and config.generation != generation
        return not (is_followed or self._state.is_voter())
