"""Heartbeats, and the list of live nodes.

Invariants:
- Each live node has a record in etcd that is bound to a lease. When the lease expires, or a probe ends it
  (replicator.cluster.probes), all other nodes consider it dead. It returns with a new lease, but not while a
  replacement has its name.
- The lease of a job's node never expires, so a pause costs the node no file, lock or role. Only a probe ends it. A
  second key, the heartbeat, does expire, and shows which nodes to probe.
- All nodes watch the records, and a save changes the statistics of all. So nodes take turns to publish mere statistics:
  etcd sends a bounded number of them in a second, whatever the size of the cluster.
"""

import contextlib
import logging
import math
import time
import zlib
from collections.abc import Awaitable, Callable
from typing import Protocol

import msgspec
import trio

from fs.safety_times import RENEW_S, RENEWALS_PER_LEASE, VALID_SHARE
from replicator.cluster.cluster_state import ClusterState
from replicator.cluster.etcd import (
    RETRY_S,
    Etcd,
    EtcdError,
    Kv,
    NoAnswer,
    Txn,
    Unavailable,
    below,
    follow,
)
from replicator.cluster.schema import (
    HEARTBEATS,
    NODES,
    BadRecord,
    NodeRecord,
    decode,
    encode,
    node_key,
)

log = logging.getLogger("ckptfs.cluster")

ENDLESS_S = 10**9  # etcd allows nine times that
FOUND_DEAD_S = 2.0  # how long the result of another node's probe counts
STATISTICS_PER_S = 1000  # messages to all nodes together
FAILURES_PER_S = 20  # updates by all nodes together that name unreachable nodes


def boot_time_s() -> float:
    """Returns the seconds since boot, including suspension: a lease in etcd expires while its node is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def has_turn(node: str, members: int, before_s: float, now_s: float) -> bool:
    """Returns whether a node's turn to publish statistics has come since its renewal at *before_s*."""
    period_s = max(1, members) ** 2 / STATISTICS_PER_S
    phase = zlib.crc32(node.encode()) / (1 << 32)
    return math.floor(before_s / period_s + phase) != math.floor(now_s / period_s + phase)


def needs_update(
    published: NodeRecord | None,
    record: NodeRecord,
    age_s: float,
    members: int,
    is_turn: bool = False,
) -> bool:
    """Returns whether a node should publish *record*, having published another one *age_s* ago."""
    if published is None:
        return True
    names = ("used_bytes", "disk_used_bytes", "lag_bytes", "unreachable", "is_cold")
    statistics = {name: getattr(record, name) for name in names}
    if msgspec.structs.replace(published, **statistics) != record:
        return True
    has_failures = published.unreachable != record.unreachable and age_s >= members / FAILURES_PER_S
    return has_failures or (is_turn and published != record)


class LocalNode(Protocol):
    """This node, as its membership sees it."""

    def describe(self) -> NodeRecord:
        """Returns the record that this node publishes about itself."""

    def members_changed(self) -> None:
        """Called after nodes have joined, left or changed their records."""


class Membership:
    """Keeps this node's record in etcd and knows the live nodes.

    `members`: the live nodes by name, as far as this node knows. They are also stored in *state*, so that a new worker
    knows them at once. `lost`: when probes have found nodes dead, also without etcd.
    *has_store*: in a cluster that heals itself, asks whether the store still belongs to this etcd.
    """

    def __init__(
        self,
        etcd: Etcd,
        node: str,
        state: ClusterState,
        local: LocalNode,
        lease_s: float,
        *,
        expires: bool = True,
        has_store: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        self._has_store = has_store
        self._due_s = math.inf  # the next renewal
        self.expires = expires
        self._etcd = etcd
        self._node = node
        self._local = local
        self.lease_s = lease_s
        self._margin_s = lease_s * (1 - VALID_SHARE)
        self.has_left = False
        self._valid_until_s = 0.0
        self._published: NodeRecord | None = None
        self._published_s = self._renewed_s = 0.0
        self.lease = 0
        self.granted_ns = 0
        self.renewed_ns: dict[int, int] = {}  # the last renewal of each lease of this worker
        self._lapsed_s = -math.inf  # when this node last found that its lease had ended
        self._steady_since_s = math.inf  # each renewal of this lease since then was in time
        self._moved_s: dict[int, float] = {}  # when arenas have lately got or lost a lease
        self.is_reachable = False
        self._read_s = math.inf  # when this node began to follow the records
        self._read_revision = 0  # at which all records were read last
        self._followed_revision = 0  # up to which the watch has reported
        self._changed = trio.Event()
        self._state = state
        self.members: dict[str, NodeRecord] = state.members()
        self._arenas: tuple[object, dict[int, str]] = None, {}  # and the members that they are of
        self.joined = trio.Event()
        self._renewing = trio.Lock()
        self._was_removed = trio.Event()
        self._found_dead_s: dict[str, float] = {}
        self.lost: dict[str, float] = {}
        self._heartbeat = 0  # its lease
        self._answered_s = time.monotonic()
        self._rival: tuple[str, float] | None = (
            None  # the address that has its name, and since when
        )
        self._stopped_s: dict[str, float] = {}  # when the heartbeats of members have expired

    async def run(self) -> None:
        """Renews the lease and follows the other nodes until cancelled. The lease then expires; `leave` revokes it."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow, self._etcd, NODES, self._on_records)
            if not self.expires:
                nursery.start_soon(follow, self._etcd, HEARTBEATS, self._on_heartbeats)
            await self._renew_regularly()

    async def _renew_regularly(self) -> None:
        while True:
            # counted from the start of the renewal, which can take long on a busy link
            next_s = trio.current_time() + self.lease_s / RENEWALS_PER_LEASE
            try:
                await self.refresh()
                self.is_reachable = True
                self.joined.set()
                with trio.move_on_at(next_s):
                    await self._was_removed.wait()
                self._was_removed = trio.Event()
            except EtcdError as error:
                if self.is_reachable:
                    log.warning("%s", error)
                self.is_reachable = False
                await trio.sleep(RETRY_S)

    async def refresh(self) -> None:
        """Renews the lease and publishes this node's record if it has changed. Raises EtcdError."""
        async with self._renewing:
            await self._renew()

    async def _renew(self) -> None:
        if self.has_left:
            return
        if self.may_be_superseded:
            asked_s = boot_time_s()
            if not await self.is_confirmed():
                raise Unavailable(
                    "after a long silence, the store has not confirmed this node's etcd"
                )
            self._due_s = asked_s  # also if etcd is too full for a new lease
        began_s, began_ns = boot_time_s(), time.time_ns()
        if not self.expires:
            await self._renew_heartbeat()
            # a new worker takes the lease over, or the keys of the last one would stay for ever
            own = None if self.lease else self.members.get(self._node)
            if own is not None and await self._etcd.keep_alive(own.lease):
                self.lease, self.granted_ns = own.lease, time.time_ns()
        if not self.lease or not await self._etcd.keep_alive(self.lease):
            if self.lease:
                self._lapsed_s = time.monotonic()
            if self.expires:
                await self._require_own_name()
            self.lease = await self._etcd.grant(
                math.ceil(self.lease_s) if self.expires else ENDLESS_S
            )
            self.granted_ns = time.time_ns()
            self._published, self._valid_until_s = None, 0.0
        if not self.has_valid_lease:
            self._steady_since_s = trio.current_time()
        self._valid_until_s = began_s + self.lease_s * VALID_SHARE
        self._due_s = began_s + self.lease_s / RENEWALS_PER_LEASE
        self._answered_s = time.monotonic()
        self.renewed_ns[self.lease] = began_ns
        record = self._local.describe()
        now_s = trio.current_time()
        members, before_s, self._renewed_s = len(self.members), self._renewed_s, now_s
        is_turn = has_turn(self._node, members, before_s, now_s)
        if needs_update(self._published, record, now_s - self._published_s, members, is_turn):
            await self._etcd.txn(Txn().put(node_key(self._node), encode(record), self.lease))
            self._published, self._published_s = record, now_s

    async def reaches_etcd(self, within_s: float) -> bool:
        """Returns whether etcd answers now. The lease outlasts the link by some seconds."""
        with trio.move_on_after(within_s), contextlib.suppress(EtcdError):
            await self._etcd.get(node_key(self._node))
            return self.has_valid_lease
        return False

    def note_missing_record(self) -> None:
        """Notes that etcd lacks this node's record, so that the lease counts for nothing until the next renewal."""
        self._published, self._valid_until_s = None, 0.0

    async def _require_own_name(self) -> None:
        """Raises Unavailable while another mount has the name of this node."""
        kv, _ = await self._etcd.get(node_key(self._node))
        record = None
        with contextlib.suppress(BadRecord):
            record = decode(NodeRecord, kv.key, kv.value) if kv.value else None
        if record is None or record.incarnation == self._local.describe().incarnation:
            self._rival = None
            if record is not None and not (self.lease or record.is_dead):
                self.renewed_ns[0] = time.time_ns()  # the lease of the last worker lives
            return
        self._rival = self._rival or (record.address, trio.current_time())
        raise Unavailable(f"another mount uses the name of node {self._node}")

    def why_replaced(self) -> str:
        """Says that a replacement has this node's name; "" if none has. A restored etcd revives dead ones briefly."""
        if self._rival is None or trio.current_time() < self._rival[1] + 2 * self.lease_s:
            return ""
        return (
            f"the machine at {self._rival[0]} has replaced node {self._node}, so calls on this mount wait or fail: "
            "stop its jobs and run `ckptfs umount --discard`, which first copies its unsaved files into the "
            "store, if there is one; then mount it with another --node"
        )

    async def _renew_heartbeat(self) -> None:
        if not self._heartbeat or not await self._etcd.keep_alive(self._heartbeat):
            lease = await self._etcd.grant(math.ceil(self.lease_s))
            try:
                await self._etcd.txn(Txn().put(HEARTBEATS + self._node.encode(), b"1", lease))
            except Unavailable:
                raise
            except EtcdError as error:
                raise NoAnswer(f"a new lease has expired during a pause: {error}") from None
            self._heartbeat = lease

    async def _on_heartbeats(self, kvs: list[Kv], all_at: int) -> None:
        if all_at:
            await self.read()
        beats = dict.fromkeys(self.members if all_at else (), False)
        for kv in kvs:
            beats[kv.key.removeprefix(HEARTBEATS).decode(errors="replace")] = kv.value is not None
        for name, is_beating in beats.items():
            if is_beating:
                self._stopped_s.pop(name, None)
            elif name in self.members:
                self._stopped_s.setdefault(name, time.monotonic())

    def silent_s(self) -> dict[str, float]:
        """Returns for how long other members have sent no heartbeat. Only those of a job stay members then."""
        return {
            name: time.monotonic() - stopped_s + self.lease_s
            for name, stopped_s in self._stopped_s.items()
            if name in self.members and name != self._node
        }

    @property
    def outage_s(self) -> float:
        """For how long etcd has not answered; 0 if it does."""
        return 0.0 if self.is_reachable else time.monotonic() - self._answered_s

    @property
    def has_valid_lease(self) -> bool:
        """Whether the other nodes still consider this node alive, with a margin."""
        return boot_time_s() < self._valid_until_s

    @property
    def may_be_superseded(self) -> bool:
        """Whether this node was silent for so long that other nodes may have begun a new etcd. Its own may answer."""
        return self._has_store is not None and boot_time_s() > self._due_s + RENEW_S

    async def is_confirmed(self) -> bool:
        """Returns whether no other etcd can have replaced this one. Raises EtcdError."""
        return self._has_store is None or await self._has_store()

    def has_lapsed(self, within_s: float) -> bool:
        """Returns whether the other nodes may have taken this one for dead in the last seconds."""
        is_overdue = bool(self.lease) and boot_time_s() > self._valid_until_s + self._margin_s
        return (is_overdue and self.expires) or time.monotonic() - within_s < self._lapsed_s

    @property
    def steady_s(self) -> float:
        """For how long this node has followed the members without an outage. Others could reach etcd meanwhile too."""
        since_s = max(self._steady_since_s, self._read_s)
        return trio.current_time() - since_s if self.has_valid_lease else 0.0

    def has_ended_long_ago(self, arena: int, lease: int) -> bool:
        """Returns whether a node has lost a lease, and has had a further `lease_s` to come back and act."""
        if any(record.lease == lease for record in self.members.values()):
            return False  # the watch has not reported the end yet
        unmoved_s = trio.current_time() - self._moved_s.get(arena, -math.inf)
        return min(unmoved_s, self.steady_s) >= self.lease_s

    async def _on_records(self, kvs: list[Kv], all_at: int) -> None:
        """Updates `members`. *all_at*: *kvs* are the records of all nodes at this revision; 0: only changed ones."""
        if all_at:
            self._read_s = trio.current_time()
        self._followed_revision = all_at or kvs[-1].revision
        self._update(kvs, all_at)

    async def read(self) -> None:
        """Reads which nodes are alive now. Raises EtcdError."""
        followed = self._followed_revision
        kvs, revision = await self._etcd.get_range(*below(NODES))
        # the watch can overtake the answer, and it reports no change twice
        if self._followed_revision <= max(revision, followed):
            self._update(kvs, revision)

    async def until_changed(self) -> None:
        await self._changed.wait()

    async def until_listed(self) -> None:
        """Waits until this node is among the members."""
        while self._node not in self.members:
            await self._changed.wait()

    def _update(self, kvs: list[Kv], all_at: int) -> None:
        self._read_revision = all_at or self._read_revision
        members = {} if all_at else dict(self.members)
        for kv in kvs:
            if not all_at and kv.revision <= self._read_revision:
                continue  # the record that was read is newer
            name = kv.key.rpartition(b"/")[2].decode(errors="replace")
            members.pop(name, None)
            if kv.value is None:
                continue
            try:
                members[name] = decode(NodeRecord, kv.key, kv.value)
                if members[name].is_dead:
                    self._found_dead_s[name] = trio.current_time()
                    self.lost.setdefault(name, trio.current_time())
            except BadRecord as error:
                log.error("ignoring a node: %s", error)
        for name in self.members.keys() - members.keys():
            if self.members[name].leaving and not self.members[name].is_dead:
                log.info("node %s left the cluster, as it had announced", name)
            else:
                log.warning("node %s left the cluster or died", name)
        if self._node in self.members.keys() - members.keys():
            self._was_removed.set()
        for name in members.keys() - self.members.keys():
            log.info("node %s joined the cluster", name)
            self.lost.pop(name, None)
        if members == self.members:
            return
        self._note_moves(members)
        self.members = members
        with self._state.index.transaction():
            self._state.set_members(members)
        self._local.members_changed()
        self._changed.set()
        self._changed = trio.Event()

    def _note_moves(self, members: dict[str, NodeRecord]) -> None:
        now_s = trio.current_time()
        self._moved_s = {arena: s for arena, s in self._moved_s.items() if s > now_s - self.lease_s}
        for name in members.keys() | self.members.keys():
            old, new = self.members.get(name), members.get(name)
            if old is None or new is None or old.lease != new.lease:
                self._moved_s |= {record.arena: now_s for record in (old, new) if record}

    def was_found_dead(self, name: str) -> bool:
        """Returns whether a probe has ended the lease of a node a moment ago."""
        since_s = trio.current_time() - FOUND_DEAD_S
        self._found_dead_s = {key: s for key, s in self._found_dead_s.items() if s > since_s}
        return name in self._found_dead_s and name not in self.members

    @property
    def is_known(self) -> bool:
        """Whether every live node had time to publish its record since this node last read all records.

        If etcd has lost its data, it has no records of nodes at first.
        """
        return trio.current_time() > self._read_s + self.lease_s

    @property
    def is_elected(self) -> bool:
        """Whether this node does the work that one node does for all: its name sorts first."""
        return self.has_valid_lease and self._node == min(self.members, default="")

    @property
    def is_cold(self) -> bool:
        """Whether no live node has a checkpoint that a job has saved or loaded."""
        return all(record.is_cold for record in self.members.values())

    @property
    def arenas(self) -> dict[int, str]:
        """The names of the live nodes by the numbers of their arenas. Callers must not change the result."""
        if self._arenas[0] is not (members := self.members):
            self._arenas = members, {record.arena: name for name, record in members.items()}
        return self._arenas[1]

    async def leave(self) -> None:
        """Leaves the cluster at once by revoking the lease."""
        self.has_left = True
        if self.lease:
            await self._etcd.revoke(self.lease)
