"""Reads and changes the members of a cluster's own etcd, and the records that the agents keep there.

    _bootstrap/token            TokenRecord
    _bootstrap/generation       Generation, in a cluster that heals itself; the workers read a copy of it
    _bootstrap/live/ID          a member that works: the ID of its node; bound to the lease of its agent
    _bootstrap/live/spare/N     the name of a spare, and its ListedNode once it has its copy; bound to its lease
    _bootstrap/live/changing    name and address of the node that may change the members; bound to its lease

Invariants:
- The list of members is read after a linearizable read, so it has every committed change.
- The file of endpoints, from which all clients on this node learn the addresses of etcd, names only voters.
- The etcd of an outdated generation, or of one that is not ready, counts as unavailable.
"""

import contextlib
import math
import re
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import msgspec
import trio

from fs.storage.owner import Generation, ListedNode
from mount.config.settings import DEFAULT_NAME
from mount.forming.etcd.member_plan import EtcdMember, voters
from mount.forming.state.state_dir import Address, write_private
from mount.forming.state.tokens import TokenRecord
from replicator.cluster.etcd import (
    ENDPOINTS,
    Etcd,
    EtcdError,
    Kv,
    Txn,
    Unavailable,
    below,
    read_endpoints,
)
from replicator.cluster.joining import cluster_creation
from replicator.cluster.schema import (
    FORMAT,
    FORMAT_KEY,
    GENERATION_KEY,
    NODES,
    STORE_KEY,
    ClusterRecord,
    decode,
    encode,
    prefix_of,
)

_HEAD = prefix_of("_bootstrap")  # not a valid name of a cluster
LIVE = _HEAD + b"live/"
RECOVERED = _HEAD + b"recovered"  # never exists
_TOKEN, _CHANGING = _HEAD + b"token", LIVE + b"changing"
GENERATION, SPARE = _HEAD + b"generation", LIVE + b"spare/"
PREFIX = prefix_of(DEFAULT_NAME)
PROBE_S = 2.0
RETRY_S = 0.05  # a member that starts refuses connections for about this long
BLOCKED_S = 10.0  # etcd waits 5 s for a write to a member, and 5 s more to close that connection
SAMPLE_S = 0.25  # a leader sends a heartbeat every 0.1 s, and an idle stream one every 1.7 s


class RosterView(NamedTuple):
    """The members at one moment. *changing*: the node that may change them; "": none. *spares*: values by key."""

    members: list[EtcdMember]
    changing: str
    spares: dict[bytes, bytes]
    generation: Generation

    def with_copies(self) -> Iterator[ListedNode]:
        """Yields the live nodes that have the current database."""
        for member in voters(self.members):
            if member.has_lease:
                yield ListedNode(member.node_id, *member.address)
        for value in self.spares.values():
            with contextlib.suppress(msgspec.DecodeError):  # it is still copying
                yield msgspec.json.decode(value, type=ListedNode)


def generation_in(kvs: Iterable[Kv]) -> Generation:
    """Returns the generation among some keys of etcd. Raises BadRecord."""
    recorded = (
        decode(Generation, kv.key, kv.value) for kv in kvs if kv.key == GENERATION and kv.value
    )
    return next(recorded, Generation())


def put_generation(txn: Txn, generation: Generation) -> Txn:
    return txn.put(GENERATION, encode(generation)).put(PREFIX + GENERATION_KEY, encode(generation))


def known_members(tls: Path) -> list[Address]:
    """Returns the voters that this node has seen last."""
    return [Address(host, port - 1) for host, port in read_endpoints(tls)]


def remember_members(tls: Path, addresses: Iterable[Address]) -> None:
    """Writes the file of endpoints, if it changes."""
    wanted = list(addresses)
    if wanted and wanted != known_members(tls):
        write_private(tls / ENDPOINTS, msgspec.json.encode([a.endpoint for a in wanted]).decode())


class Roster:
    """The etcd of the node at *own*, with the certificates in *tls*. All methods can raise EtcdError.

    `etcd` asks any member, `local` only that of this node. *generation*: returns the oldest one that it may use.
    """

    def __init__(
        self, tls: Path, own: Address, generation: Callable[[], Generation] = Generation
    ) -> None:
        self._generation = generation
        self.view: RosterView | None = None  # of the last successful `read`
        self.answered_s = -math.inf
        self._tls = tls
        self._own = own
        self.etcd = Etcd([own.endpoint], certificates=tls)
        self.local = self.client_of(own)
        self.has_quorum = False  # at the last `read`

    def load_certificate(self) -> None:
        self.etcd.load_certificate()
        self.local.load_certificate()

    async def read(self) -> RosterView:
        """Reads the members, and tells the clients on this node where the voters are."""
        try:
            found, _ = await self.etcd.get_range(*below(_HEAD))
            answer = await self.etcd.manage("/cluster/member/list", {})
            generation, own = generation_in(found), self._generation()
            if not (generation.outdates(own) or (generation == own and own.is_ready)):
                raise Unavailable(f"etcd has generation {generation.number}, which is not in use")
        except EtcdError:
            self.has_quorum = False
            self.etcd.seen_revision = self.local.seen_revision = 0  # a recovery can lower it
            raise
        values = {kv.key: kv.value or b"" for kv in found}
        members = [
            _member(member, values.get(_live_key(int(member["ID"]))))
            for member in answer["members"]
        ]
        self.remember(members)
        changing = values.get(_CHANGING, b"").decode(errors="replace")
        spares = {key: value for key, value in values.items() if key.startswith(SPARE)}
        self.has_quorum, self.answered_s = True, time.monotonic()
        self.view = RosterView(members, changing, spares, generation)
        return self.view

    def remember(self, members: Sequence[EtcdMember]) -> None:
        """Writes the file of endpoints. Clients prefer the first, so that is the local member."""
        addresses = [member.address for member in voters(members)]
        remember_members(self._tls, sorted(addresses, key=lambda address: address != self._own))

    def client_of(self, address: Address) -> Etcd:
        """Returns a new client that asks only one member."""
        return Etcd(
            [address.endpoint],
            certificates=self._tls,
            give_up_s=PROBE_S,
            retry_s=RETRY_S,
            is_pinned=True,
        )

    async def status(self, address: Address) -> dict[str, Any]:
        """Returns the state of one member, which may be a learner."""
        return await self.client_of(address).manage("/maintenance/status", {})

    async def probe(self, members: Sequence[EtcdMember]) -> set[int]:
        """Returns the ids of the members that answer now, and have a leader."""
        answering = set()

        async def ask(member: EtcdMember) -> None:
            with contextlib.suppress(EtcdError):
                status = await self.status(member.address)
                if status.get("leader"):
                    answering.add(int(status["header"]["member_id"]))

        async with trio.open_nursery() as nursery:
            for member in members:
                nursery.start_soon(ask, member)
        return answering

    async def announce(self, member_id: int, lease: int, node_id: str) -> None:
        """Records that a member works, until *lease* ends."""
        await self.etcd.txn(Txn().put(_live_key(member_id), node_id.encode(), lease))

    async def lock(self, node: str, lease: int) -> bool:
        """Tries to get the right to change the members, until *lease* ends."""
        txn = Txn().require_absent(_CHANGING).put(_CHANGING, node.encode(), lease)
        return (await self.etcd.txn(txn)).succeeded

    async def unlock(self, node: str) -> None:
        await self.etcd.txn(Txn().require_value(_CHANGING, node.encode()).delete(_CHANGING))

    async def add_learner(self, address: Address) -> tuple[int, list[EtcdMember]]:
        """Adds a member without a vote. Returns its id, and all members."""
        request = {"peerURLs": [f"https://{address.etcd_peers}"], "isLearner": True}
        answer = await self.etcd.manage("/cluster/member/add", request)
        members = [_member(member, None) for member in answer["members"]]
        return int(answer["member"]["ID"]), members

    async def promote(self, member_id: int) -> None:
        """Gives a learner its vote. etcd refuses until the learner has caught up."""
        await self.etcd.manage("/cluster/member/promote", {"ID": str(member_id)})

    async def move(self, member_id: int, address: Address) -> None:
        """Tells all members the new address of one."""
        request = {"ID": str(member_id), "peerURLs": [f"https://{address.etcd_peers}"]}
        await self.etcd.manage("/cluster/member/update", request)

    async def clear_space_alarms(self) -> None:
        """Lets a full etcd accept changes again. A member that is still full raises the alarm again."""
        answer = await self.etcd.manage("/maintenance/alarm", {"action": "GET"})
        for alarm in answer.get("alarms", []):
            if alarm.get("alarm") == "NOSPACE":
                await self.etcd.manage("/maintenance/alarm", alarm | {"action": "DEACTIVATE"})

    async def await_unblocked(self, dead: EtcdMember, kept: Sequence[EtcdMember]) -> None:
        """Waits while the leader is blocked in a write to a *dead* member, whose socket has filled up.

        The removal of that member would wait for the write, and all requests to etcd would wait for the removal.
        A leader that is not blocked keeps counting heartbeats, as sent or as failed.
        """
        leader_id = int((await self.status(kept[0].address)).get("leader", 0))
        if (leader := next((member for member in kept if member.id == leader_id), None)) is None:
            return
        client, samples = self.client_of(leader.address), []
        counters = rb'etcd_network_peer_sent_\w+_total\{To="%x"\} \S+' % dead.id
        with trio.move_on_after(BLOCKED_S):
            while sample := re.findall(counters, await client.metrics()):
                samples.append(sample)
                if len(samples) > 2 and samples[-3] != samples[-2] != sample:
                    return
                await trio.sleep(SAMPLE_S)

    async def remove(self, member: EtcdMember, *, through: EtcdMember) -> None:
        """Removes a member. It exits at once, so another one must get the request."""
        client = self.client_of(through.address)
        await client.manage("/cluster/member/remove", {"ID": str(member.id)})

    async def hand_over_leadership(self, own: EtcdMember, successor: EtcdMember) -> None:
        """Spares the cluster an election if *own* is its leader."""
        local = self.local
        if int((await local.manage("/maintenance/status", {})).get("leader", 0)) == own.id:
            await local.manage("/maintenance/transfer-leadership", {"targetID": str(successor.id)})

    async def mounted_nodes(self) -> set[str]:
        """Returns the names of the live nodes."""
        head = PREFIX + NODES
        found, _ = await self.etcd.get_range(*below(head))
        return {kv.key[len(head) :].decode(errors="replace") for kv in found}

    async def create_cluster(self, cluster_id: str, generation: Generation) -> None:
        """Gives a new etcd the cluster for which its founder has claimed the store."""
        cluster = Etcd([self._own.endpoint], PREFIX, certificates=self._tls, is_pinned=True)
        await cluster.txn(cluster_creation(ClusterRecord(FORMAT, cluster_id)))
        cluster.disconnect()
        await self.etcd.txn(put_generation(Txn(), generation))

    async def cluster_id(self, store: str) -> str:
        """Returns the ID of the cluster; "" until a worker has created it with this store."""
        (kv, _), (used, _) = [await self.etcd.get(PREFIX + key) for key in (FORMAT_KEY, STORE_KEY)]
        if kv.value is None or used.value != store.encode():
            return ""
        return decode(ClusterRecord, kv.key, kv.value).cluster_id

    async def token(self) -> TokenRecord | None:
        kv, _ = await self.etcd.get(_TOKEN)
        return None if kv.value is None else decode(TokenRecord, kv.key, kv.value)

    async def set_token(self, record: TokenRecord | None) -> None:
        """Replaces the token; None revokes it."""
        txn = Txn().delete(_TOKEN) if record is None else Txn().put(_TOKEN, encode(record))
        await self.etcd.txn(txn)


def _live_key(member_id: int) -> bytes:
    return LIVE + b"%x" % member_id


def _member(listed: dict[str, Any], live: bytes | None) -> EtcdMember:
    """*live*: the value of its key, if it has a lease."""
    peer = _address(listed["peerURLs"][0], 2)
    # a member publishes these itself, each time that it starts
    address = _address(listed["clientURLs"][0], 1) if listed.get("clientURLs") else peer
    name, is_learner = listed.get("name", ""), bool(listed.get("isLearner"))
    moved = None if peer == address else peer
    node_id = (live or b"").decode(errors="replace")
    return EtcdMember(
        int(listed["ID"]), name, address, is_learner, live is not None, moved, node_id
    )


def _address(url: str, offset: int) -> Address:
    parts = urlsplit(url)
    return Address(parts.hostname or "", (parts.port or 0) - offset)
