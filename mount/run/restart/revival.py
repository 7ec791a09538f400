"""Prepares the etcd of an ended start for the next one. Slow to import.

Invariants:
- It works on a copy of the database, in an etcd that no other client can use.
- Only the database passes on. The new cluster has a new authority, so no process of the ended start can connect.
- No node is elected before all surviving arenas are back: the keeper would take the late ones for lost.
- A database that lacks changes which an arena has seen is not used.
- A silent etcd or node is waited for. Only the end of a process is a failure.
"""

import contextlib
import math
import socket
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial

import trio

from fs.checkpoints.records import pack, unpack
from fs.storage.base import ObjectStore
from mount.config.cluster_rules import RulesRecord
from mount.config.settings import DEFAULT_NAME, Settings
from mount.forming import own_address
from mount.forming.etcd.etcd_process import EtcdFailed, EtcdProcess
from mount.forming.etcd.sole_member import RECOVERY_S, SNAPSHOT_WRITES
from mount.forming.state import certificates
from mount.forming.state.raft_log import RaftLog
from mount.forming.state.state_dir import NodeConfig, StateDir, write_private
from mount.run.node.places import state_directory
from mount.run.node.start_waits import NOTICE_S, WaitNotice
from mount.run.restart import earlier_cluster
from mount.run.restart.store_changes import StoreVerdict
from mount.run.restart.surviving import discard, earlier_state
from mount.system.run_dir import RunDir
from replicator.cluster import schema
from replicator.cluster.etcd import Endpoint, Etcd, EtcdError, Txn
from replicator.cluster.joining import read_members
from replicator.cluster.schema import GATE, NOBODY
from replicator.cluster.transport.tls import CA, CERTIFICATE, KEY
from replicator.saves.cluster.keys import MEMBERS, record_key
from replicator.saves.cluster.losses import KnownMembers
from replicator.writeback.cluster.bucket_import import has_store_names

POLL_S, MEMBERS_POLL_S = 0.01, 0.05
LOOK_S = 0.5
_LOOPBACK = "127.0.0.1"
_PREFIX = schema.prefix_of(DEFAULT_NAME)
_QUICK_ELECTION = "--heartbeat-interval=10", "--election-timeout=50"  # it has no peer to wait for


class Revival:
    """Revives the earlier database of the node *run* for the *survivors*, whose arenas have seen *revision*."""

    _verdict: StoreVerdict

    def __init__(
        self,
        run: RunDir,
        settings: Settings,
        store: ObjectStore,
        survivors: Collection[str],
        revision: int,
        *,
        command: Sequence[str],
    ) -> None:
        self._command = command
        self._earlier = earlier_state(run)
        self._state = StateDir(state_directory(run))
        self._settings = settings
        self._store = store
        self._survivors = survivors
        self._revision = revision
        self._has_publisher_ended = False
        self._awaited = ""

    def prepare(self, owner_id: str) -> str:
        """Leaves the database where `mount --new-cluster` finds it. Returns why it is of no use, or "".

        Raises CkptfsError, OSError, ValueError.
        """
        self._state.make()
        private = self._private_state()
        try:
            RaftLog(self._earlier.etcd_data).copy_committed(private.etcd_data)
            if not (obstacle := trio.run(self._prepare, private, owner_id)):
                private.etcd_data.rename(self._state.etcd_data)
        finally:
            discard(private)
        return obstacle

    def _private_state(self) -> StateDir:
        state, old = StateDir(self._state.path / "revival"), self._earlier.config()
        state.make()
        authority, key = certificates.Authority.create(1), certificates.new_key()
        certificate = authority.issue(certificates.signing_request(key), [old.node, _LOOPBACK], 1)
        for name, text in ((CA, authority.certificate), (KEY, key), (CERTIFICATE, certificate)):
            write_private(state.tls / name, text)
        address = own_address.choose(_LOOPBACK, 0, [])
        state.save(NodeConfig(old.node, address, {}, quota_bytes=old.quota_bytes))
        return state

    async def _prepare(self, private: StateDir, owner_id: str) -> str:
        process, notice = EtcdProcess(private), WaitNotice(NOTICE_S / 2)

        def look() -> None:
            # A signal is left to mount.run.node.start_waits: a thread may be blocked in the store.
            if process.pid is None:
                raise EtcdFailed(f"etcd has ended: {process.last_words().rpartition('; see ')[0]}")
            notice.update("the comparison of the last start's etcd with the store")

        try:
            endpoint = process.start_alone(*_QUICK_ELECTION, "--enable-grpc-gateway=false")
            return await _looking(look, partial(self._revive, private, endpoint, owner_id))
        finally:
            await process.stop(RECOVERY_S)  # it completes its snapshots

    async def _revive(self, private: StateDir, endpoint: Endpoint, owner_id: str) -> str:
        etcd = Etcd(
            [endpoint], _PREFIX, certificates=private.tls, is_pinned=True, give_up_s=math.inf
        )
        if await _first_revision(endpoint, etcd) < self._revision:
            return "the etcd on these nodes lacks the last changes of the last start"
        if not await has_store_names(etcd):
            return "the last start has ended before it had read the store"
        await self._end_nodes(etcd)
        self._verdict = await earlier_cluster.compare(etcd, self._store, self._command)
        if self._verdict.obstacle:
            return self._verdict.obstacle
        rules = RulesRecord(self._settings.rules, private.config().node, time.time_ns())
        txn = Txn().put(schema.WRITER_KEY, GATE).put(schema.RULES_KEY, rules.encode())
        txn.put(schema.OWNER_ID_KEY, owner_id.encode())
        txn.put(schema.STORE_KEY, self._store.describe().encode())  # its path may have changed
        # New members then get a snapshot, and not the log with the addresses of earlier members.
        for _ in range(SNAPSHOT_WRITES):
            await etcd.txn(txn)
        etcd.disconnect()
        return ""

    async def _end_nodes(self, etcd: Etcd) -> None:
        """Spares the new cluster the wait for old leases, and the probes of old addresses."""
        writer = (await etcd.get(schema.WRITER_KEY))[0].value
        self._has_publisher_ended = writer == NOBODY or (
            schema.node_of((writer or b"").decode()) in self._survivors
        )
        for lease in (await etcd.manage("/lease/leases", {})).get("leases", []):
            with contextlib.suppress(EtcdError):  # it has just expired, or soon will
                await etcd.revoke(lease["ID"])
        if members := (await etcd.get(record_key(MEMBERS)))[0].value:
            known = unpack(KnownMembers, members)
            ended = {arena: (name, "") for arena, (name, _) in known.items()}
            await etcd.txn(Txn().put(record_key(MEMBERS), pack(ended)))

    def allow_election(self, look: Callable[[str], None]) -> None:
        """Follows harmless changes of the store. Call it when the survivors have mounted. Raises CkptfsError.

        *look*: is called with the awaited part from time to time, and may raise.
        """
        self._awaited = "the job's etcd"
        trio.run(_looking, lambda: look(self._awaited), self._allow_election)

    async def _allow_election(self) -> None:
        endpoints, tls = [self._state.config().address.endpoint], self._state.tls
        etcd = Etcd(endpoints, _PREFIX, certificates=tls, give_up_s=math.inf)
        await self._await_survivors(etcd)
        self._awaited = "the store, or the job's etcd"
        await earlier_cluster.follow(etcd, self._store, self._verdict)
        txn = Txn().require_value(schema.WRITER_KEY, GATE)
        if self._has_publisher_ended:
            txn.put(schema.WRITER_KEY, NOBODY)
        else:  # it may only be cut off: as after any death, its successor lets its requests end
            txn.delete(schema.WRITER_KEY)
        await etcd.txn(txn)

    async def _await_survivors(self, etcd: Etcd) -> None:
        """The mount of a node with files returns before it has sent its last changes to etcd."""
        while True:
            members = await read_members(etcd)
            settled = {name for name, member in members.items() if member.settled_ns}
            if not (late := set(self._survivors) - settled):
                return
            self._awaited = f"node {min(late)} to reach the job's etcd"
            await trio.sleep(MEMBERS_POLL_S)


async def _looking[T](look: Callable[[], None], work: Callable[[], Awaitable[T]]) -> T:
    """Returns the result of *work*, and calls *look* meanwhile. Raises the first error of either."""

    async def keep_looking() -> None:
        while True:
            await trio.sleep(LOOK_S)
            look()

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_looking)
            result = await work()
            nursery.cancel_scope.cancel()
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return result


async def _first_revision(endpoint: Endpoint, etcd: Etcd) -> int:
    """Waits until etcd has applied its log."""
    while True:
        with contextlib.suppress(OSError, EtcdError):
            socket.create_connection(endpoint, 1).close()  # the client would pause for longer
            return (await etcd.get(schema.FORMAT_KEY))[1]
        await trio.sleep(POLL_S)
