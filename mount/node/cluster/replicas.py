"""The parts of a cluster node that keep copies of files and of the last safe checkpoint."""

from collections.abc import Awaitable, Callable
from functools import partial

import trio

from fs.metadata.paths import ObjectKeys
from fs.policy.rules import Policy, Rule
from mount.config.settings import parse_address
from mount.node.cache import Cache
from mount.node.cluster.job_failures import JobFailures
from mount.node.cluster.joining import ClusterAccess
from mount.node.cluster.names import ClusterNames
from mount.node.core import Core
from mount.node.cycles import Cycles
from mount.node.uploads import Uploads
from mount.system.cores import SpareCores
from replicator.cluster.names.model.records import Record
from replicator.cluster.probes import Probes
from replicator.cluster.transport import messages
from replicator.cluster.transport.link import Link
from replicator.cluster.transport.part_upload import PartSender
from replicator.cluster.transport.peer_client import PeerClient
from replicator.replicas.broker import Broker
from replicator.replicas.copier import ReplicaCopier
from replicator.replicas.fallback.busy_files import BusyFiles
from replicator.replicas.fallback.copying import LogCopier
from replicator.replicas.fallback.lost_files import LostFiles
from replicator.replicas.fallback.offers import Offers
from replicator.replicas.fallback.sync_order import SyncOrder
from replicator.replicas.fallback.sync_requests import SyncRequests
from replicator.replicas.fallback.synced_copies import SyncedCopies
from replicator.replicas.fallback.upkeep import Upkeep
from replicator.replicas.hold_requests import HoldServer
from replicator.replicas.holders import HolderManager
from replicator.replicas.locations import ReplicaLocations
from replicator.replicas.next_shards import NextShards
from replicator.replicas.open_versions import OpenVersions
from replicator.replicas.peer_server import PeerServer
from replicator.replicas.queue_progress import QueueProgress
from replicator.replicas.read_repair import ReadRepair
from replicator.replicas.relocation import Relocator
from replicator.replicas.replica_space import ReplicaSpace
from replicator.replicas.report import ReplicaReport
from replicator.replicas.shared_reads import SharedReads
from replicator.replicas.small_copies import SmallCopies
from replicator.save_pause import SavePause
from replicator.saves.cluster.cluster_site import ClusterSite
from replicator.saves.cluster.holder import Holder
from replicator.saves.cluster.losses import Losses
from replicator.saves.cluster.open_marks import OpenMarks
from replicator.saves.cluster.replacement import Replacement
from replicator.writeback.cluster.file_uploader import FileUploader
from replicator.writeback.cluster.remote_snapshots import execute_order

MIN_SENDERS = 16  # threads, some of which wait for slow clients
PROBE_S = 2.0  # for a node without a lease to answer


class ReplicaRules:
    """The rules of *policy*. *default*: the number of replicas for files without one."""

    def __init__(self, policy: Policy, paths: ObjectKeys, default: int) -> None:
        self._policy = policy
        self._paths = paths
        self._default = default

    def replicas_of_path(self, path: str) -> int:
        wanted = self._policy.rule_for(path).rule.replicas
        return self._default if wanted is None else wanted

    def replicas_of(self, ino: int) -> int:
        if not self._policy.rules:
            return self._default
        replicas = [rule.replicas for rule in self._rules_of(ino) if rule.replicas is not None]
        return max(replicas, default=self._default)

    def fsync_waits(self, ino: int) -> bool:
        """Returns whether fsync(2) waits for the replicas of a file."""
        return any(rule.fsync == "replicated" for rule in self._rules_of(ino))

    def any_fsync_waits(self) -> bool:
        return any(numbered.rule.fsync == "replicated" for numbered in self._policy.rules)

    def _rules_of(self, ino: int) -> list[Rule]:
        self._paths.invalidate()  # other nodes may have renamed directories
        return [self._policy.rule_for(key).rule for key in self._paths.keys(ino)]


class ClusterReplicas:
    """Finds, copies and serves replicas."""

    def __init__(
        self,
        core: Core,
        cache: Cache,
        uploads: Uploads | None,
        access: ClusterAccess,
        names: ClusterNames,
        cycles: Cycles,
    ) -> None:
        settings, node, fetcher = core.settings, access.identity.node, cache.manager.fetcher
        metadata, membership, peers = names.metadata, names.membership, names.peers
        self.rules = ReplicaRules(core.resources.policy, core.paths, settings.replicas)

        self.read_repair = ReadRepair(peers, cache.scrubber.scrub)
        self.locations = locations = ReplicaLocations(
            metadata,
            membership,
            self.rules,
            peers,
            on_damage=self.read_repair.report,
            uploads=names.records,
        )
        cycles.locations.bind(locations)
        self.hold_server = HoldServer(metadata.inodes, membership, names.records)
        self.open_versions = OpenVersions(
            metadata,
            locations,
            peers,
            fetcher,
            self.hold_server,
            lambda: None if names.leader is None else names.leader.node,
            core.patience.read_timeout_s,
        )
        cycles.open_versions.bind(self.open_versions)
        broker = Broker()
        node_ids = core.index.node_ids
        self.shared_reads = SharedReads(node, broker, peers, membership, locations, node_ids)
        cycles.block_finder.bind(self.shared_reads)
        part_sender = None
        if uploads is not None:
            transfer = uploads.transfer
            part_sender = PartSender(transfer.store, transfer.caller.limiter, transfer.priority)
        self.offers = Offers(metadata.inodes, locations, peers, has_store=uploads is not None)

        async def on_question(question: messages.Question) -> object:
            match question:
                case messages.PreviousRequest():
                    snapshot = self.busy_files.offered(question.previous_of)
                    return snapshot or self.offers.answer(question)
                case messages.ProgressRequest():
                    return self.queues.answer(question)
                case messages.HoldRequest():
                    return self.hold_server.answer(question)
                case messages.CopyEarly():
                    return []  # declines the offer of a node of 0.9.0
                case messages.SnapshotOrder():
                    return await execute_order(cycles.snapshots.stand_in(), question)
                case messages.CopySynced():
                    return await self.synced_copies.answer(question)
                case messages.PiecesRequest():
                    return await self._sync_requests.answer(question)
                case messages.ArrivedChecksum(number, version, offset):
                    sources, ino = core.open_files.arena.sources, core.index.node_ids.node(number)
                    return sources.checksums_of(ino, version).get(offset, b"")
                case messages.ReachesEtcd():
                    return await membership.reaches_etcd(PROBE_S)
                case messages.Poll():
                    if uploader is None:
                        raise messages.Refused("this node has no store", retry=True)
                    return await uploader.answer(question)

        def is_urgent() -> bool:
            rules, members = core.resources.policy.rules, membership.members.values()
            return any(one.rule.fsync in ("replicated", "durable") for one in rules) or any(
                member.draining or member.leaving or member.has_memory_pressure
                for member in members
            )

        pause = SavePause(core.open_files, core.paths, SpareCores().exist, is_urgent)
        cycles.wait_for_save.bind(pause.wait)
        senders = trio.CapacityLimiter(max(MIN_SENDERS, settings.transfers))
        self.peer_server = PeerServer(
            metadata.inodes,
            partial(Link.accept, access.credentials, names.hello, senders=senders),
            broker,
            fetcher,
            part_sender,
            rate_bytes_s=settings.peer_mib_s * (1 << 20),
            on_damage=self.read_repair.on_report,
            on_command=cycles.answer_peer.stand_in(),
            on_question=on_question,
            is_replicating=self._is_replicating,
            wait_for_save=pause.wait,
        )
        uploader: FileUploader | None = (
            None
            if uploads is None
            else FileUploader(
                self.peer_server,
                uploads.metered_store,
                transfer.caller,
                names.background.start_soon,
                names.election.knows_files,
                transfer.multipart_table,
            )
        )

        self._build_copying(core, cache, access, names, cycles.is_recovered.stand_in())
        cycles.holders.bind(self.holders)
        self.queues: QueueProgress = QueueProgress(self.copier, locations, peers)
        self._build_keeping(core, cache, access, names)
        cycles.site.bind(self.site)

    def _build_copying(
        self,
        core: Core,
        cache: Cache,
        access: ClusterAccess,
        names: ClusterNames,
        is_recovered: Callable[[str], Awaitable[bool]],
    ) -> None:
        settings, locations, fetcher = core.settings, self.locations, cache.manager.fetcher
        metadata, membership, peers = names.metadata, names.membership, names.peers
        self.space = ReplicaSpace(
            metadata,
            locations,
            cache.manager,
            share=settings.reserve_share(),
            is_promised=lambda ino: self.rules.fsync_waits(ino) or self.sync_order.is_promised(ino),
        )
        self.holder = Holder(
            metadata, core.own_files, locations, peers, self.space, settings.full_wait_s
        )
        log_copier = LogCopier(metadata.inodes, locations, peers, self.space, fetcher.drop)
        self.log_copier = log_copier
        self.copier = ReplicaCopier(
            metadata, locations, fetcher, peers, self.space, log_copier, self._turn_of,
            self.rules.any_fsync_waits, transfers=settings.transfers, has_lapsed=membership.has_lapsed,
        )  # fmt: skip
        small_copies = SmallCopies(core.index, locations, fetcher, peers, self.space)
        self.next_shards = NextShards(
            metadata.inodes, locations, peers, small_copies, cache.manager.evictor
        )
        self.holders = HolderManager(metadata, locations, membership, self.copier.check_file)
        self.relocator = Relocator(
            metadata,
            locations,
            membership,
            self.holders,
            self.space,
            cache.manager.evictor,
            self.holder,
        )
        self.lost_files = LostFiles(
            metadata,
            locations,
            log_copier,
            self.offers,
            self.holders,
            names.book.grouping,
            is_recovered,
            timeout_s=2 * settings.lease_s + settings.read_timeout_s,
            is_held_up=names.is_held_up,
        )
        self.busy_files = BusyFiles(
            metadata.inodes, locations, log_copier, self.offers, self.copier.waiting
        )
        start_soon = names.background.start_soon
        self._sync_requests = SyncRequests(metadata, locations, peers, start_soon)
        self.sync_order = SyncOrder(metadata, locations, self._sync_requests, names.book.grouping)
        self.synced_copies = SyncedCopies(
            metadata.inodes, self.copier, log_copier, peers, self.space, start_soon
        )
        self.previous_copies = Upkeep(
            metadata, locations, log_copier, self.lost_files, self.busy_files
        )
        self.report = ReplicaReport(metadata, membership, names.election, self.rules)

    def _build_keeping(
        self, core: Core, cache: Cache, access: ClusterAccess, names: ClusterNames
    ) -> None:
        settings, node, locations = core.settings, access.identity.node, self.locations
        metadata, membership, peers = names.metadata, names.membership, names.peers
        self.marks = OpenMarks(
            access.etcd, core.own_files, membership, lambda: bool(metadata.settled_ns)
        )
        self.job_failures = JobFailures(core)
        self.probes = Probes(access.etcd, membership, access.identity.number, self.job_failures)
        probe_s = min(PROBE_S, settings.lease_s / 2)
        self.site = ClusterSite(
            names.book,
            metadata,
            membership,
            locations,
            peers,
            core.own_files,
            Losses(membership, self.probes, partial(_answers, peers, node), probe_s),
            self.rules,
            names.election.is_keeper,
        )
        self.replacement = Replacement(
            metadata, cache.manager, share=settings.reserve_share(), lease_s=settings.lease_s
        )

    def _is_replicating(self, node: str, ino: int) -> bool:
        record = self.locations.record(ino)
        if record is None:
            return True  # a deleted checkpoint, which the keeper still wants on two nodes
        return node in map(self.locations.arenas().get, record.holders)

    def _turn_of(self, record: Record) -> trio.Event | None:
        is_delayed = self.holder.delays(record) and not self.rules.any_fsync_waits()
        return self.holder.progress.next if is_delayed else None


def _answers(peers: PeerClient, own_name: str, name: str, address: str) -> bool:
    if name == own_name:
        return True  # a node refuses connections from itself
    return peers.is_reachable(name, parse_address("address", address, 0, "HOST:PORT"))
