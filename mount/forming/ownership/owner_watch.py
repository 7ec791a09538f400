"""Reads and writes the store's owner record for one node, and collects the facts for takeover_decision.py.

Invariant: a write replaces only the record of the last `look`. Other nodes are asked after that record was read.
"""

import contextlib
import math
import time
from functools import partial
from typing import Any

import msgspec
import trio

from fs.errors import CkptfsError
from fs.safety_times import WATCH_S, term_of
from fs.storage.base import OWNER_KEY, KeyTaken, ObjectStore, StoreError
from fs.storage.liveness import Silence
from fs.storage.options import S3Options, open_store
from fs.storage.owner import ClusterAddress, ListedNode, Owner, read_record
from fs.storage.use_mark import may_be_cleaned, read_mark, shows_cluster
from fs.threads import run_in_thread
from mount.config.settings import DEFAULT_NAME
from mount.forming import protocol
from mount.forming.etcd.roster import known_members
from mount.forming.ownership.takeover_decision import Sighting, Situation
from mount.forming.state.state_dir import Address, StateDir

ANSWER_S = 2.0
# A directory compares the old record before it renames the new one, so two writers can both succeed.
READ_BACK_S = 0.5


def store_of(settings: dict[str, Any]) -> ObjectStore:
    """Opens the store of some settings, without connecting to it. Raises CkptfsError."""
    return open_store(settings["durable"], S3Options(**settings["s3"]))


def is_store_of(state: StateDir, store: ObjectStore, s3: dict[str, Any]) -> bool:
    """Returns whether a node's cluster heals through this store, in any spelling. Raises CkptfsError."""
    shared = state.config().shared
    durable = shared.get("heals", True) and shared.get("durable")
    return bool(durable) and store_of({"durable": durable, "s3": s3}).describe() == store.describe()


def address_of(node: ListedNode) -> Address:
    return Address(node.host, node.port)


class OwnerWatch:
    """The record in *store*, as the node with this *state* and lease sees it. The methods raise StoreError, Owned.

    `strangers`: the listed addresses at which a node of another cluster has answered.
    """

    def __init__(self, store: ObjectStore, state: StateDir, lease_s: float) -> None:
        self.store = store
        self._lease_s = lease_s
        self.strangers: list[Address] = []
        self._state = state
        self._etag = ""
        self._unrenewed, self._unled, self._gone = Silence(), Silence(), Silence()
        self._late = Silence(math.inf)

    @property
    def has_seen_renewal(self) -> bool:
        """Whether the record has changed between two looks."""
        return self._unrenewed.was_broken

    async def look(self, *, has_quorum: bool = False) -> Situation:
        """Returns the situation, without the facts that only a running node has."""
        record, self._etag = await run_in_thread(read_record, self.store, abandon_on_cancel=True)
        now = Situation(record, lease_s=self._lease_s)
        if self._state.is_enrolled():
            config = self._state.config()
            now = now._replace(
                node_id=self._state.node_id(),
                cluster_id=config.cluster_id or self._presumed_id(record),
                generation=config.generation,
                may_be_old=config.may_be_old,
            )
        if now.cluster_id and (record is None or now.may_be_old):
            now = now._replace(
                mark=await run_in_thread(read_mark, self.store, abandon_on_cancel=True)
            )
        if record is None:
            is_used = await run_in_thread(shows_cluster, self.store, abandon_on_cancel=True)
            # live members write a deleted record again within this time
            if not is_used and self._unrenewed.watched_s < WATCH_S:
                is_used = await run_in_thread(may_be_cleaned, self.store, abandon_on_cancel=True)
            now = now._replace(is_used=is_used or bool(self._etag))
        address = now.address
        is_own = record is not None and record.id == now.cluster_id
        is_calm = has_quorum and is_own and (not address or address.generation == now.generation)
        answers, are_gone = ((), False) if is_calm else await self._ask_nodes(address, now)
        now_s, restart = time.monotonic(), object()
        led = address and (address.generation, address.led_ns)
        return now._replace(
            has_quorum=has_quorum,
            answers=answers,
            unrenewed_s=self._unrenewed.look(self._etag, now_s),
            unled_s=self._unled.look(restart if is_calm else led, now_s),
            gone_s=self._gone.look(are_gone or restart, now_s),
            late_s=self._late.look(led, now_s),
        )

    def _presumed_id(self, record: Owner | None) -> str:
        """Returns the cluster of a node that has not learned its ID yet: one of 0.8.0, or one that has just joined."""
        if record is None:
            return "unknown"
        is_own = record.cluster is None or record.cluster.authority == self._state.authority()
        return record.id if is_own else "unknown"

    async def _ask_nodes(
        self, address: ClusterAddress | None, now: Situation
    ) -> tuple[tuple[Sighting, ...], bool]:
        """Returns the answers of the listed nodes, and whether all other members are provably gone."""
        answers: list[Sighting] = []
        strangers: list[Address] = []
        members = set(known_members(self._state.tls)) if now.cluster_id else set()
        running = members - {self._state.config().address} if members else set()
        has_others = bool(running)

        async def ask(node: ListedNode, authority: str) -> None:
            with contextlib.suppress(CkptfsError):
                if (pem := await protocol.pinned_authority(address_of(node), authority)) is None:
                    strangers.append(address_of(node))
                    return
                context = protocol.anonymous_context(pem)  # only now it proves that it has a key
                grant = await protocol.ask(address_of(node), context, protocol.AskAuthority())
                is_copied = grant.store_hash not in (
                    "",
                    protocol.hash_of_store(self.store.describe()),
                )
                if is_copied and not now.cluster_id:  # the record has come with a copy of its store
                    strangers.append(address_of(node))
                elif grant.node_id == node.id:  # a replacement can have the same address
                    answers.append(Sighting(grant.generation, grant.lag_s))

        async def knock(member: Address) -> None:
            if await protocol.refuses(member):
                running.discard(member)

        with trio.move_on_after(ANSWER_S):
            async with trio.open_nursery() as nursery:
                for member in list(running):
                    nursery.start_soon(knock, member)
                for node in address.nodes if address else ():
                    if address and (not now.node_id or node.id != now.node_id):
                        nursery.start_soon(ask, node, address.authority)
        self.strangers = strangers
        return tuple(answers), has_others and not running

    def own_record(self, nodes: tuple[ListedNode, ...]) -> Owner:
        """Returns the record of this node's cluster, for decision.next_record."""
        config, now_ns, name = self._state.config(), time.time_ns(), f"cluster {DEFAULT_NAME}"
        address = ClusterAddress(
            self._state.authority(), config.generation, nodes, now_ns, has_mark=True
        )
        term_s = term_of(self._lease_s)
        return Owner(config.cluster_id, name, renewed_ns=now_ns, cluster=address, term_s=term_s)

    async def write(self, record: Owner, *, is_decisive: bool = False) -> bool:
        """Returns whether the record was written. *is_decisive*: the node acts on that, so it is read again."""
        put = partial(self.store.put, OWNER_KEY, msgspec.json.encode(record), {}, self._etag)
        try:
            await run_in_thread(put, abandon_on_cancel=True)
        except StoreError as error:
            # Ceph answers the loser of a race with 500 or 412, and the reply to the winner can be lost.
            found, etag = await run_in_thread(read_record, self.store, abandon_on_cancel=True)
            if etag == self._etag and not isinstance(error, KeyTaken):
                raise
            return found == record
        if not (is_decisive and self.store.limits.names_are_paths):
            return True
        await trio.sleep(READ_BACK_S)
        found, _ = await run_in_thread(read_record, self.store, abandon_on_cancel=True)
        return found == record
