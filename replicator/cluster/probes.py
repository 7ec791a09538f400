"""Ends the lease of a dead node early, when a process waits for its checkpoint. In a job, nothing else ends it.

Invariants:
- Only the kernel of a node answers a probe, so a busy or restarting worker never looks dead. A node is dead if it
  refuses the connection although its supervisor keeps the port open, or if it answers no attempt for `DEAD_AFTER_S`. A
  shorter lease expires by itself before that. So a few seconds of packet loss cost a healthy job nothing.
- In a job, silence is no proof. The heartbeat must have stopped too, and the job must have noticed a failure since.
- A mistake loses nothing: the node gets a new lease, as after a partition. It is not repeated before the node has
  answered, so a firewall between two nodes does not end lease after lease.
"""

import enum
import errno
import logging
import socket
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol

import msgspec
import trio

from fs.safety_times import DEAD_AFTER_S
from fs.threads import run_in_thread
from replicator.cluster.etcd import Etcd, EtcdError, Txn
from replicator.cluster.membership import Membership
from replicator.cluster.schema import NodeRecord, encode, node_key

log = logging.getLogger("ckptfs.cluster")

SILENCE_S = 2.0  # for one attempt: TCP itself would not try again between its seconds 7 and 15
RANK_START_S = 4.0  # a node can take part in the start of ranks this long after its last heartbeat
AT_ONCE = 32
MAX_WAITING = 10_000


class Knock(enum.Enum):
    """The result of a connection attempt. UNKNOWN: it has failed on this node."""

    ANSWERED = enum.auto()
    REFUSED = enum.auto()
    SILENT = enum.auto()
    UNKNOWN = enum.auto()


def knock(address: str, timeout_s: float = SILENCE_S) -> Knock:
    """Connects to HOST:PORT, and sends nothing. Blocks."""
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=timeout_s).close()
    except ConnectionRefusedError:
        return Knock.REFUSED
    except OSError as error:
        is_silent = isinstance(error, TimeoutError) or error.errno == errno.EHOSTUNREACH
        return Knock.SILENT if is_silent else Knock.UNKNOWN
    except ValueError, OverflowError:
        return Knock.UNKNOWN
    return Knock.ANSWERED


def knock_all(addresses: Mapping[str, str], timeout_s: float = 0.5) -> dict[str, Knock]:
    """Like `knock`, for many nodes by name."""
    with ThreadPoolExecutor(2 * AT_ONCE) as pool:
        return dict(pool.map(lambda name: (name, knock(addresses[name], timeout_s)), addresses))


class JobSigns(Protocol):
    """What the job on this node has done since a time of trio's clock."""

    def has_failed(self, since_s: float) -> bool:
        """Returns whether one of its processes has died, or its command is being ended."""

    async def has_regrouped(self, since_s: float) -> bool:
        """Returns whether its launcher has started the ranks again."""


class Probes:
    """Probes the members of *membership* for the node with the arena *own*. `run` must be running."""

    def __init__(self, etcd: Etcd, membership: Membership, own: int, job: JobSigns) -> None:
        self._job = job
        self._etcd = etcd
        self._membership = membership
        self._own = own
        self._suspects: set[int] = set()
        self._to_probe, self._waiting = trio.open_memory_channel[tuple[str, NodeRecord]](
            MAX_WAITING
        )
        self._ended: dict[str, int] = {}  # the `mounted_ns` of each node
        self._limiter = trio.CapacityLimiter(AT_ONCE)

    def suspect(self, arenas: Collection[int]) -> None:
        """Starts to probe the nodes of some arenas."""
        new = {*arenas} - self._suspects - {self._own}
        for name, record in self._membership.members.items() if new else ():
            if record.arena in new and record.lease and len(self._suspects) < MAX_WAITING:
                self._suspects.add(record.arena)
                self._to_probe.send_nowait((name, record))

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            if not self._membership.expires:
                nursery.start_soon(self._suspect_silent)
            async for name, record in self._waiting:
                nursery.start_soon(self._probe, name, record)

    async def _suspect_silent(self) -> None:
        membership = self._membership
        while True:
            # each connection to a stopped worker stays in its backlog
            await trio.sleep(max(1, len(membership.members) / AT_ONCE))
            members = membership.members
            names = members if membership.outage_s else {*membership.silent_s(), *membership.lost}
            self.suspect([members[name].arena for name in names if name in members])

    async def _probe(self, name: str, record: NodeRecord) -> None:
        # a node that was cut off itself must not act on that verdict when its link returns
        is_cut_off = not self._membership.expires and self._membership.outage_s > 0
        try:
            if self._membership.expires:
                found = await self._knock_patiently(record.address)
            else:
                found = await self._knock_in_job(name, record.address)
            if found is Knock.ANSWERED:
                self._ended.pop(name, None)
                self._membership.lost.pop(name, None)
            elif found is Knock.SILENT or (found is Knock.REFUSED and record.keeps_port):
                self._membership.lost.setdefault(name, trio.current_time())
                if found is Knock.REFUSED or not is_cut_off:
                    await self._end_lease(name, record)
        except EtcdError as error:  # it may have ended already
            log.debug("cannot end the lease of node %s: %s", name, error)
        finally:
            self._suspects.discard(record.arena)

    async def _knock(self, address: str) -> Knock:
        return await run_in_thread(knock, address, limiter=self._limiter, abandon_on_cancel=True)

    async def _knock_in_job(self, name: str, address: str) -> Knock:
        """Returns SILENT only for a node that the job has given up."""
        found, membership = await self._knock(address), self._membership
        if found is Knock.REFUSED:
            return found
        stopped_s = membership.silent_s().get(name, 0.0)
        silent_s = max(stopped_s, membership.outage_s)
        since_s = trio.current_time() - silent_s
        if found is not Knock.SILENT:
            # its kernel answers, but torchrun may have gone on without its frozen processes
            is_dropped = stopped_s and await self._job.has_regrouped(since_s + RANK_START_S)
            return Knock.SILENT if is_dropped else found
        if name in membership.lost:
            return found  # etcd was unreachable at the verdict
        if silent_s >= DEAD_AFTER_S and (
            self._job.has_failed(since_s - DEAD_AFTER_S)  # an election of etcd prolongs heartbeats
            or await self._job.has_regrouped(since_s + RANK_START_S)
        ):
            return found
        return Knock.UNKNOWN

    async def _knock_patiently(self, address: str) -> Knock:
        for _ in range(round(DEAD_AFTER_S / SILENCE_S)):
            next_s = trio.current_time() + SILENCE_S
            found = await self._knock(address)
            if found is not Knock.SILENT:
                return found
            await trio.sleep_until(next_s)  # "no route to host" can come at once
        return Knock.SILENT

    async def _end_lease(self, name: str, record: NodeRecord) -> None:
        is_beating = name not in self._membership.silent_s()
        if self._ended.get(name) == record.mounted_ns and is_beating:
            return
        key, dead = node_key(name), encode(msgspec.structs.replace(record, is_dead=True))
        txn = Txn().require_lease(key, record.lease).put(key, dead, record.lease)
        if (await self._etcd.txn(txn)).succeeded:
            log.warning("node %s does not answer at %s; ending its lease", name, record.address)
            self._ended[name] = record.mounted_ns
            await self._etcd.revoke(record.lease)
