"""The parts of a mount that belongs to a cluster.

Invariant: a node that cannot join the cluster fails before it serves anything.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import logging
import math
import os
import socket
import time
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import trio

import mount
from fs.cache.replica_reader import ReplicaIndex
from fs.errors import CkptfsError, FsError
from fs.integrity.first_use import FirstUseCheck
from fs.metadata.object_table import ObjectTable
from fs.metadata.store_identity import require_recorded_store
from fs.policy.grouping import Grouping
from fs.policy.keeping.book import SeriesBook
from fs.policy.keeping.keeper import Keeper
from fs.policy.keeping.local_site import OwnFiles
from fs.policy.rules import Policy, Rule
from fs.posix.xattrs import FileStates
from fs.storage.base import RangeReader
from fs.types import Attr
from mount.config.cluster_rules import ClusterRules
from mount.config.settings import parse_address, parse_cluster, wants_tls
from mount.control.forwarding import PeerCommands
from mount.control.handlers.cluster import ClusterCommands
from mount.control.handlers.cluster_parts import ClusterParts
from mount.control.handlers.elected_keeper import ElectedKeeperCommands
from mount.control.permissions import caller
from mount.daemon import preemption
from mount.daemon.cached_mount import CachedMount
from mount.daemon.handover import Handover
from mount.system.addresses import advertised_address, own_address
from mount.system.run_dir import loopback_secret
from mount.upgrade.cluster import convert_cluster
from replicator.checkpoints.cluster_site import BookFeed, ClusterSite
from replicator.checkpoints.holder import Holder
from replicator.checkpoints.losses import Losses
from replicator.checkpoints.open_marks import OpenMarks
from replicator.cluster_state import ClusterState, Identity
from replicator.etcd import GIVE_UP_S, Etcd, EtcdError, Unavailable
from replicator.etcd_space import REMEDY, EtcdSpace
from replicator.joining import JoinRequest, OutdatedCluster, join, restore_cluster
from replicator.logs.copying import LogCopier
from replicator.logs.fallback import LogFallback
from replicator.membership import Membership
from replicator.metadata.catalog import ClusterCatalog
from replicator.metadata.cluster_metadata import ClusterMetadata
from replicator.metadata.inodes import Inodes
from replicator.metadata.peer_names import PeerNames
from replicator.metadata.records import Record
from replicator.metadata.restoring import Restorer
from replicator.replication.broker import Broker
from replicator.replication.copier import ReplicaCopier
from replicator.replication.holders import HolderManager
from replicator.replication.kept_versions import KeptVersions
from replicator.replication.locations import ReplicaLocations
from replicator.replication.read_repair import ReadRepair
from replicator.replication.replica_space import ReplicaSpace
from replicator.replication.report import ReplicaReport
from replicator.replication.shared_reads import SharedReads
from replicator.schema import NodeId, NodeRecord, prefix_of
from replicator.transport.link import Credentials, Link
from replicator.transport.loopback import LoopbackSecret
from replicator.transport.messages import VERSION, Hello, RunCommand
from replicator.transport.part_upload import PartSender
from replicator.transport.peer_client import PeerClient, PeerKey
from replicator.transport.peer_server import PeerServer
from replicator.transport.tls import InvalidCertificates, TlsContexts
from replicator.uploads.leader import Leader, agree_on_store
from replicator.uploads.store_records import StoreRecords

log = logging.getLogger("ckptfs.cluster")

FSYNC_POLL_S, MAX_FSYNC_POLL_S = 0.005, 0.2
FOLLOW_CHECK_S = 0.1
FIRST_READ_TIMEOUT_S = 100.0  # for the namespace in etcd; shorter than the supervisor's timeout
LEAVE_TIMEOUT_S = 1.5  # shorter than the supervisor's timeout
JOIN_TIMEOUT_S = 10.0  # many nodes may start at once, and etcd may elect a leader
PROBE_S = 2.0  # for a node without a lease to answer
BACKLOG = 128
EXPIRY_WARNING_S = 14 * 86400.0


class CannotListen(CkptfsError):
    """This node cannot listen on an address that other nodes can reach."""


class ClusterNode(CachedMount):
    """A node of a cluster without an object store."""

    identity: Identity
    _listening: socket.socket
    _address: str
    nursery: trio.Nursery

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.node = self.settings.node
        self.endpoints, self.cluster = parse_cluster(self.settings.cluster)
        self.state = ClusterState(self.index)
        self._has_new_arena = self.state.identity() is None
        self._is_leaving = False
        self._has_left = trio.Event()

    @cached_property
    def records(self) -> StoreRecords | None:
        return None

    @cached_property
    def store_reader(self) -> RangeReader | None:
        return None

    @cached_property
    def part_sender(self) -> PartSender | None:
        return None

    @cached_property
    def leader(self) -> Leader | None:
        return None

    # joining

    def open(self) -> None:
        """Joins the cluster and recovers from a crash. Raises CkptfsError, also if a new node cannot reach etcd."""
        self.check_arena()
        is_loopback = not self.settings.tls
        self._listening = _listen(self.settings.listen, self.endpoints, loopback=is_loopback)
        self._address = advertised_address(self._listening, self.endpoints)
        known = self.state.identity()
        if self.fresh or known is None:
            trio.run(self.join)
        else:
            self.identity = known
        self.recover()
        if self.fresh:
            self.metadata.recover()

    def check_arena(self) -> None:
        """Raises WrongStore if the files of this arena are in another object store."""
        require_recorded_store(self.index, None)

    async def join(self) -> None:
        """Joins the cluster, before anything is served. Raises CkptfsError."""
        is_member = self.state.identity() is not None  # then it can continue alone
        give_up_s = GIVE_UP_S if is_member else JOIN_TIMEOUT_S
        etcd = self.connect_etcd(give_up_s=give_up_s)  # connections belong to one event loop
        request = JoinRequest(self.cluster, self.node)
        try:
            self.identity = await join(etcd, self.index, self.state, request)
        except OutdatedCluster:
            await convert_cluster(etcd, self.on_progress)
            self.identity = await join(etcd, self.index, self.state, request)
        await self._require_same_store(etcd)
        try:
            await self.rules.join(etcd)
        except Unavailable:
            if not is_member:
                raise

    async def _require_same_store(self, etcd: Etcd) -> None:
        store_url = "" if self.store is None else self.store.describe()
        with contextlib.suppress(Unavailable):  # a previous member: its arena already has a store
            await agree_on_store(etcd, store_url)

    async def restore_cluster(self, etcd: Etcd) -> None:
        """Recreates the cluster after etcd has lost its data."""
        last = max([self.identity.number, *self.membership.arenas])
        await restore_cluster(etcd, self.identity, last)
        await self._require_same_store(etcd)

    # the connections

    def connect_etcd(self, **options: Any) -> Etcd:
        """Creates a client of etcd, with *options* of its constructor."""
        certificates = Path(self.settings.tls) if wants_tls(self.settings.cluster) else None
        prefix = prefix_of(self.cluster)
        return Etcd(self.endpoints, prefix, certificates=certificates, **options)

    @cached_property
    def etcd(self) -> Etcd:
        return self.connect_etcd(is_checked=True)

    @cached_property
    def credentials(self) -> Credentials:
        if self.settings.tls:
            return TlsContexts(Path(self.settings.tls))
        return LoopbackSecret.from_file(loopback_secret())

    @cached_property
    def hello(self) -> Hello:
        return Hello(VERSION, self.cluster, self.node)

    @cached_property
    def peers(self) -> PeerClient:
        return PeerClient(
            self.hello,
            self.credentials,
            self._address_of,
            self._has_other_replica,
            self.store_reader,
        )

    def _address_of(self, name: str) -> tuple[str, int] | None:
        record = self.membership.members.get(name)
        if record is None:
            return None
        return parse_address("address", record.address, 0, "HOST:PORT")

    def _has_other_replica(self, key: PeerKey) -> bool:
        """Returns whether another replica exists. Runs in a thread of trio."""
        return trio.from_thread.run_sync(self.locations.has_other, key)

    @cached_property
    def peer_server(self) -> PeerServer:
        return PeerServer(
            self.metadata.inodes,
            partial(Link.accept, self.credentials, self.hello),
            self.broker,
            self.cache.fetcher,
            self.part_sender,
            rate_bytes_s=self.settings.peer_mib_s * (1 << 20),
            on_damage=self.read_repair.on_report,
            on_command=self._run_for_peer,
        )

    async def _run_for_peer(self, message: RunCommand) -> bytes | None:
        return self.peer_names.answer(message.command) or await PeerCommands(
            self.index, self.commands, self.keeping
        ).run(message)

    # names

    @cached_property
    def metadata(self) -> ClusterMetadata:
        me = NodeId(self.node, self.identity.number)
        inodes = Inodes(
            me,
            self.index,
            self.open_files,
            KeptVersions(self.open_files.arena, self.index.node_ids),
            self._drop_contents,
            self._free_inode,
            self.records or BookFeed(self.book, self.paths, self.index.node_ids.ino),
        )
        return ClusterMetadata(
            self.etcd,
            inodes,
            lambda ino, size: self.holders.choose(ino, size),
            self.fault,
            self.recorder,
            self.calls,
            fresh=self.fresh,
            read_timeout_s=self.settings.read_timeout_s,
            cache_s=self.settings.directory_cache_s,
            ask_peers=lambda directory: self.peer_names.read(directory),
        )

    @cached_property
    def peer_names(self) -> PeerNames:
        return PeerNames(self.metadata, self.peers, self._other_nodes)

    def _other_nodes(self) -> list[str]:
        """Returns the other live nodes, first the one that follows all names."""
        publisher = "" if self.leader is None else self.leader.node
        others = self.membership.members.keys() - {self.node}
        return sorted(others, key=lambda name: (name != publisher, name))

    def _drop_contents(self, ino: int) -> None:
        """Deletes the local contents of a file, which are those of another version."""
        self.cache.fetcher.drop(ino)
        self.open_files.arena.remove(ino)

    def _free_inode(self, ino: int) -> None:
        """Deletes an inode that another node has deleted, unless it is open."""
        self.vfs.on_name_removed(self.index.attr(ino))

    @cached_property
    def catalog(self) -> ClusterCatalog:
        return self.metadata.catalog

    @cached_property
    def restorer(self) -> Restorer:
        return Restorer(self.metadata, self.restore_cluster, self.copier.publish_again)

    async def _follow_names(self) -> None:
        """Follows all names on one node, which publishes them or can restore them if etcd loses them."""
        while True:
            await trio.sleep(FOLLOW_CHECK_S)
            if not self.needs_names():
                continue
            async with trio.open_nursery() as nursery:
                await nursery.start(self.metadata.follow_names)
                while self._keeps_names():  # noqa: ASYNC110
                    await trio.sleep(FOLLOW_CHECK_S)
                nursery.cancel_scope.cancel()

    def _keeps_names(self) -> bool:
        """Returns whether to keep following all names. Without etcd, no other node can have taken over."""
        is_connected = self.membership.has_valid_lease and not self.catalog.is_offline
        # the last witness of a leaving node must say that it knew all names, so that it restores etcd first
        return self.needs_names() or not is_connected or self._is_leaving

    def needs_names(self) -> bool:
        """Returns whether this node has to know all names."""
        return self.membership.is_elected

    # members

    @cached_property
    def membership(self) -> Membership:
        return Membership(
            self.etcd,
            self.node,
            self.state,
            self._node_record,
            self.settings.lease_s,
            self._on_members_changed,
        )

    def _node_record(self) -> NodeRecord:
        """Returns the record that this node publishes about itself."""
        space = self.open_files.arena.space()
        step = max(1, space.size_bytes // 100)  # publish only changes of 1 %
        return NodeRecord(
            address=self._address,
            incarnation=self.identity.incarnation,
            arena=self.identity.number,
            domain=self.settings.domain,
            release=mount.VERSION,
            rules=self.rules.own_fingerprint,
            arena_bytes=space.size_bytes,
            used_bytes=space.used_bytes // step * step,
            lag_bytes=self.copier.waiting_bytes(),
            leaving=self.handover.is_leaving,
            refuses_bytes=self.replica_space.refuses_bytes,
            has_memory_pressure=self.leader is not None and self.leader.has_memory_pressure,
            draining=self.leader is not None and self.leader.is_draining,
            unreachable={
                name: reason
                for name, reason in self.peers.failures().items()
                if name in self.membership.members
            },
        )

    def _on_members_changed(self) -> None:
        self.holders.members_changed()
        self.copier.members_changed()
        self.peers.members_changed()
        self.site.members_changed()

    @cached_property
    def handover(self) -> Handover:
        return Handover(
            self.membership, self.metadata, self.locations, self.leader, self.is_uploading
        )

    def is_uploading(self) -> bool:
        """Returns whether files that rules upload may not be in the object store yet."""
        return False

    @cached_property
    def etcd_space(self) -> EtcdSpace:
        return EtcdSpace(
            self.etcd, self.index, self.membership, may_compact=self.settings.compact_etcd
        )

    # replicas

    @cached_property
    def locations(self) -> ReplicaLocations:
        return ReplicaLocations(
            self.metadata,
            self.membership,
            replicas_of=self._replicas_of,
            is_failing=self.peers.is_failing,
            on_damage=self.read_repair.report,
            uploads=self.records,
        )

    @cached_property
    def copies(self) -> ReplicaIndex:
        return self.locations

    @cached_property
    def copy_reader(self) -> RangeReader:
        return self.peers

    @cached_property
    def broker(self) -> Broker:
        return Broker()

    @cached_property
    def block_finder(self) -> SharedReads:
        return SharedReads(
            self.node,
            self.broker,
            self.peers,
            lambda: self.membership.members,
            self.locations,
            self.index.node_ids,
        )

    @cached_property
    def read_repair(self) -> ReadRepair:
        return ReadRepair(self.peers, lambda ino: self.scrubber.scrub(ino))

    @cached_property
    def replica_space(self) -> ReplicaSpace:
        return ReplicaSpace(
            self.metadata,
            self.locations,
            share=self.settings.reserve_share(),
            free=partial(self.cache.evictor.free, for_local_use=False),
            evict=self.cache.evictor.evict_replicated,
            expected_write_bytes=self.cache.admission.expected_write_bytes,
            is_promised=self._fsync_waits,
        )

    async def drop_replicas(self, need_bytes: int, *, is_forecast: bool) -> int:
        freed_bytes = self.log_fallback.free(need_bytes)
        return freed_bytes + await self.replica_space.drop_replicas(
            need_bytes - freed_bytes, is_forecast=is_forecast
        )

    @cached_property
    def copier(self) -> ReplicaCopier:
        return ReplicaCopier(
            self.metadata,
            self.locations,
            self.cache.fetcher.ensure_cached,
            self.peers.describe,
            self.replica_space,
            self.log_copier,
            self._turn_of,
        )

    def _turn_of(self, record: Record) -> trio.Event | None:
        is_delayed = self.holder.delays(record) and not any(
            each.rule.fsync == "replicated" for each in self.policy.rules
        )
        return self.holder.progress.next if is_delayed else None

    @cached_property
    def holders(self) -> HolderManager:
        return HolderManager(
            self.metadata, self.locations, lambda: self.membership.members, self.copier.check_file
        )

    @cached_property
    def report(self) -> ReplicaReport:
        return ReplicaReport(self.etcd, self.membership, self._replicas_of_path)

    # the last safe checkpoint

    @cached_property
    def own_files(self) -> OwnFiles:
        return OwnFiles(self.index, self.open_files, self.paths, self.identity.number)

    @cached_property
    def marks(self) -> OpenMarks:
        return OpenMarks(self.etcd, self.own_files, lambda: self.membership.lease)

    @cached_property
    def holder(self) -> Holder:
        return Holder(
            self.metadata,
            self.own_files,
            self.locations,
            self.peers,
            self.replica_space,
            self.settings.full_wait_s,
        )

    @cached_property
    def book(self) -> SeriesBook:
        grouping = Grouping(ObjectTable(self.index), self.paths, self.policy)
        return SeriesBook(grouping, self.settings.settle_s)

    @cached_property
    def site(self) -> ClusterSite:
        def answers(name: str, address: str) -> bool:
            if name == self.node:
                return True  # a node refuses connections from itself
            return self.peers.is_reachable(name, parse_address("address", address, 0, "HOST:PORT"))

        return ClusterSite(
            self.book,
            self.metadata,
            self.membership,
            self.locations,
            self.peers,
            self.own_files,
            Losses(self.membership, answers, min(PROBE_S, self.settings.lease_s / 2)),
            self._replicas_of_path,
            self._is_keeper,
        )

    @cached_property
    def keeper(self) -> Keeper:
        return Keeper(self.book, self.tree, self.site, None)

    @cached_property
    def keeping(self) -> ElectedKeeperCommands:
        return ElectedKeeperCommands(
            self.own_files,
            self.policy,
            self.keeper,
            self.parts,
            losses=self.site.losses,
            lease_s=self.settings.lease_s,
        )

    def elected_name(self) -> str:
        """Returns the node that knows all names and keeps the checkpoints, as far as this node knows."""
        return min(self.membership.members, default="") if self.leader is None else self.leader.node

    def _is_keeper(self) -> bool:
        is_connected = self.membership.has_valid_lease and not self.catalog.is_offline
        return is_connected and self.elected_name() == self.node

    async def lead(self) -> None:
        """Does the work of the elected node whenever this node is elected."""

        async def keep(term: trio.CancelScope) -> None:
            with contextlib.suppress(EtcdError):
                await self.metadata.catch_up()
                await self.keeper.run()
            term.cancel()

        while True:
            await trio.sleep(FOLLOW_CHECK_S)
            if self._is_keeper():
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(keep, nursery.cancel_scope)
                    while self._is_keeper():  # noqa: ASYNC110
                        await trio.sleep(FOLLOW_CHECK_S)
                    nursery.cancel_scope.cancel()

    # logs, and checks of replicas

    @cached_property
    def log_copier(self) -> LogCopier:
        inodes, drop_blocks = self.metadata.inodes, self.cache.fetcher.drop
        return LogCopier(inodes, self.locations, self.peers, self.replica_space, drop_blocks)

    @cached_property
    def log_fallback(self) -> LogFallback:
        return LogFallback(
            self.metadata,
            self.locations,
            self.log_copier,
            self.peers,
            self.holders.choose,
            has_store=self.store is not None,
            timeout_s=2 * self.settings.lease_s + self.settings.read_timeout_s,
        )

    @cached_property
    def first_use(self) -> FirstUseCheck:
        return FirstUseCheck(self.open_files, self.locations, self.scrubber)

    async def check_contents(self, attr: Attr, flags: int) -> None:
        if attr.cached:
            if self.locations.is_replica(attr):
                await self.first_use.require_intact(attr)
        elif self.vfs.unclosed.is_log(attr.ino):
            writes = flags & os.O_ACCMODE != os.O_RDONLY
            if await self.log_fallback.before_open(attr, writes=writes):
                # the kernel looks up the path again, and learns the size
                raise FsError(errno.ESTALE)

    # the rules

    @cached_property
    def rules(self) -> ClusterRules:
        return ClusterRules(self.index, self.node, self.settings.rules, self.on_rules_changed)

    @cached_property
    def policy(self) -> Policy:
        return self.rules.policy

    def on_rules_changed(self) -> None:
        """Applies changed rules to existing files. The next scan of the holders adjusts their replicas."""

    def _rules_of(self, ino: int) -> list[Rule]:
        self.paths.invalidate()  # other nodes may have renamed directories
        return [self.policy.rule_for(key).rule for key in self.paths.keys(ino)]

    def _replicas_of_path(self, path: str) -> int:
        wanted = self.policy.rule_for(path).rule.replicas
        return self.settings.replicas if wanted is None else wanted

    def _replicas_of(self, ino: int) -> int:
        if not self.policy.rules:
            return self.settings.replicas
        replicas = [rule.replicas for rule in self._rules_of(ino) if rule.replicas is not None]
        return max(replicas, default=self.settings.replicas)

    def _fsync_waits(self, ino: int) -> bool:
        """Returns whether fsync(2) waits for the replicas of a file."""
        return any(rule.fsync == "replicated" for rule in self._rules_of(ino))

    async def wait_fsync(self, ino: int) -> None:
        """Waits for the replicas of a file in fsync(2). Raises FsError EIO if there is no progress."""
        await super().wait_fsync(ino)
        if not self._fsync_waits(ino):
            return
        timeout_s = self.settings.read_timeout_s
        before, since_s = None, trio.current_time()
        poll_s = FSYNC_POLL_S
        while not self._has_replicas(ino):
            with contextlib.suppress(EtcdError):
                await self.locations.refresh([self.metadata.inodes.ino(ino)])
            is_possible = self.holders.possible_replicas(ino) > 1
            sent_bytes = self.peer_server.sent_bytes_of(ino) if is_possible else 0
            progress = is_possible, len(self.locations.live(ino)), sent_bytes
            if progress != before:
                before, since_s = progress, trio.current_time()
            elif trio.current_time() - since_s > timeout_s:
                keys = self.paths.keys(ino)
                why = "no other node copies the file" if is_possible else "no other node has space"
                path = keys[0] if keys else f"inode {ino}"
                log.error("fsync of %s failed with EIO: %s within %.0f s", path, why, timeout_s)
                raise FsError(errno.EIO, f"fsync: {why}")
            await trio.sleep(poll_s)
            poll_s = min(1.5 * poll_s, MAX_FSYNC_POLL_S)

    def _has_replicas(self, ino: int) -> bool:
        """Returns whether a file has as many live replicas as wanted, or at least two and as many as possible now."""
        attr = self.index.attr(ino)
        if attr is None or not attr.nlink or not attr.size:
            return True
        replication = self.locations.state(ino)
        if replication.is_replicated:
            return True
        return len(replication.live) >= max(2, self.holders.possible_replicas(ino))

    # status

    @cached_property
    def commands(self) -> ClusterCommands:
        return ClusterCommands(self.vfs, self.cache, self.scrubber, self.parts)

    @cached_property
    def parts(self) -> ClusterParts:
        return ClusterParts(
            name=self.identity.cluster,
            replicas=self.settings.replicas,
            drain_s=self.settings.umount_drain_s,
            handover=self,
            health=self,
            election=self,
            node=self.node,
            etcd=self.etcd,
            etcd_space=self.etcd_space,
            metadata=self.metadata,
            membership=self.membership,
            locations=self.locations,
            copier=self.copier,
            holders=self.holders,
            report=self.report,
            marks=self.marks,
            peers=self.peers,
            peer_server=self.peer_server,
            rules=self.rules,
            paths=self.paths,
            leader=self.leader,
        )

    def stored_only_on(self, nodes: set[str]) -> list[int]:
        return self.handover.stored_only_on(nodes)

    def open_for_writing(self) -> list[int]:
        return self.handover.open_for_writing()

    def file_states(self) -> FileStates:
        return self.commands

    def etcd_state(self) -> str:
        """Returns the state of etcd: "reachable", "unreachable" or "full" (it refuses changes)."""
        if self.etcd_space.status is not None and self.etcd_space.status.is_full:
            return "full"
        return "unreachable" if self.catalog.is_offline else "reachable"

    @cached_property
    def _certificate(self) -> tuple[float, str]:
        if isinstance(self.credentials, TlsContexts):
            try:
                return self.credentials.check(self.node), ""
            except InvalidCertificates as error:  # it expired after the mount: keep serving files
                return math.inf, str(error)
        return math.inf, ""

    def warnings(self) -> list[str]:
        """Returns problems that the operator should fix, each with its cause and remedy."""
        found = self.rules.warnings(self.membership.members, with_paths=caller.get().is_manager)
        if self.etcd_state() == "full":
            found.append(f"etcd is out of space, so changes stay on this node: {REMEDY}")
        if not wants_tls(self.settings.cluster):
            found.append(
                "etcd is used without TLS: everybody who can reach its port can change all files; use etcds:// "
                "(docs/security.md)"
            )
        expires_s, problem = self._certificate
        if problem:
            found.append(problem)
        elif expires_s - time.time() < EXPIRY_WARNING_S:
            when = time.strftime("%Y-%m-%d %H:%M", time.localtime(expires_s))
            found.append(
                f"{self.settings.tls}: this certificate expires on {when}, and other nodes will reject it: "
                "replace it, then run `ckptfs restart`"
            )
        return found

    # running

    async def start(self, nursery: trio.Nursery) -> None:
        self.nursery = nursery
        for warning in self.warnings():
            log.warning("%s", warning)
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(self._listening))
        await nursery.start(self.cache.run)
        await nursery.start(self.peer_server.run, listener)
        nursery.start_soon(self.membership.run)
        self.on_progress()
        with trio.move_on_after(FIRST_READ_TIMEOUT_S) as first_read:
            await nursery.start(self.metadata.run, self.restorer, self.membership.refresh)
        if first_read.cancelled_caught:
            raise CkptfsError(
                f"cannot read the namespace from etcd ({self.etcd.names}) within {FIRST_READ_TIMEOUT_S:.0f} s; "
                "check etcd, then mount again"
            )
        nursery.start_soon(self.rules.run, self.etcd)
        nursery.start_soon(self.etcd_space.run)
        nursery.start_soon(self.restorer.run)
        nursery.start_soon(self.copier.run)
        nursery.start_soon(self.log_fallback.run)
        nursery.start_soon(self.holders.run)
        nursery.start_soon(self.report.run)
        nursery.start_soon(self._follow_names)
        nursery.start_soon(self.scrubber.run)
        nursery.start_soon(self.read_repair.run)
        command = self.settings.preemption_command
        nursery.start_soon(preemption.watch, command, self.handover.on_preemption)
        nursery.start_soon(self.marks.run)
        nursery.start_soon(self.holder.run)
        nursery.start_soon(self.keeping.run)
        nursery.start_soon(self.lead)
        if self._has_new_arena and await self.keeping.may_be_recovering():
            await self.until_recovered()

    async def drain(self, timeout_s: float) -> list[int]:
        """Waits until other nodes have copied this node's files. Returns those that are left (node ids)."""
        return await self.handover.drain(self.nursery, timeout_s)

    async def leave(self) -> None:
        """Leaves the cluster. Later calls wait for the first, which cannot be cancelled."""
        if self._is_leaving:
            await self._has_left.wait()
            return
        self._is_leaving = True
        with trio.CancelScope(shield=True), trio.move_on_after(LEAVE_TIMEOUT_S):
            try:
                await self.stop_uploads()
                await self.membership.leave()
                await self.restorer.renew_witness()
            except EtcdError as error:
                log.warning("%s", error)
        self._has_left.set()

    async def stop_uploads(self) -> None:
        """Lets another node publish to the object store. Raises EtcdError."""


def _listen(text: str, endpoints: list[tuple[str, int]], *, loopback: bool) -> socket.socket:
    """Opens the socket for other nodes. Raises CannotListen."""
    host, port = (
        parse_address("listen", text, 0, "write HOST[:PORT]")
        if text
        else (own_address(endpoints, one_machine=loopback), 0)
    )
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        address = found[4][0]
        if loopback and not ipaddress.ip_address(address).is_loopback:
            raise CannotListen(
                f"cannot listen on {host} without TLS, except on loopback: pass --tls DIRECTORY, or --listen 127.0.0.1"
            )
        listening = socket.socket(found[0], socket.SOCK_STREAM)
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listening.bind(found[4])
        listening.listen(BACKLOG)
        listening.setblocking(False)
    except OSError as error:
        raise CannotListen(f"cannot listen on {host}:{port}: {error.strerror or error}") from None
    return listening
