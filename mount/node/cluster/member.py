"""This node as a member of a cluster (--cluster), with an object store or without."""

import contextlib
import logging
import math
from collections.abc import Awaitable, Callable

import trio

from fs.checkpoints.records import OpenWriter
from fs.errors import CkptfsError
from fs.posix.locks import FileLocks
from fs.posix.vfs import Vfs
from mount.node import preemption
from mount.node.cache import Cache
from mount.node.cluster.fencing import Fencing
from mount.node.cluster.file_checks import FileChecks
from mount.node.cluster.handover import Handover
from mount.node.cluster.health import NodeHealth
from mount.node.cluster.joining import ClusterAccess, require_same_store
from mount.node.cluster.keeper_records import KeeperRecords
from mount.node.cluster.names import ClusterNames
from mount.node.cluster.presence import Presence
from mount.node.cluster.publishing import ClusterPublishing
from mount.node.cluster.replicas import ClusterReplicas
from mount.node.cluster.roll_call import RollCall
from mount.node.core import Core
from mount.node.cycles import Cycles
from mount.node.uploads import Uploads
from replicator.cluster.etcd import Etcd, EtcdError, Txn
from replicator.cluster.etcd_space import EtcdSpace
from replicator.cluster.joining import restore_cluster
from replicator.cluster.locks.files import ClusterFiles
from replicator.cluster.locks.merging import Merger
from replicator.cluster.locks.queue import EtcdLockQueue
from replicator.cluster.names.restoring import Restorer
from replicator.replicas.fallback.followed_files import FollowedFiles
from replicator.saves.keeper import Keeper
from replicator.writeback.cluster.file_orders import FileOrders
from replicator.writeback.cluster.remote_copies import RemoteCopies

log = logging.getLogger("ckptfs.cluster")

FIRST_READ_TIMEOUT_S = 100.0  # for the namespace in etcd; shorter than the supervisor's timeout
LISTING_TIMEOUT_S = 3.0  # a full etcd refuses the record, and the mount must still start
LEAVE_TIMEOUT_S = 1.5  # shorter than the supervisor's timeout


class ClusterMember:
    """Builds names, replicas and `publishing` (None without an object store), in this order, and runs their tasks."""

    def __init__(
        self,
        core: Core,
        cache: Cache,
        uploads: Uploads | None,
        access: ClusterAccess,
        cycles: Cycles,
    ) -> None:
        settings, vfs = core.settings, cycles.vfs.stand_in()
        self.node = access.identity.node
        self._core = core
        self._cache = cache
        self._vfs = vfs
        self.access = access
        self._leaving = trio.Event()
        self._has_left = trio.Event()

        self.names = names = ClusterNames(core, cache, uploads, access, cycles)
        self.catalog = names.metadata.catalog
        self.replicas = replicas = ClusterReplicas(core, cache, uploads, access, names, cycles)
        self.roll_call = RollCall(names, replicas)
        fencing = Fencing(names, core.own_files.journal, core.kernel, lambda: self.locks)
        cycles.judge.bind(fencing)
        cycles.file_fences.bind(fencing)
        self.checks = FileChecks(core, cache, replicas, vfs)

        self.publishing: ClusterPublishing | None = None
        if uploads is None:
            self.keeper = Keeper(names.book, core.tree, replicas.site, None)
        else:
            self.keeper = uploads.publisher.keeper
            self.publishing = ClusterPublishing(core, uploads, names, replicas.locations)
            cycles.object_records.bind(self.publishing)
            transfer, peers = uploads.transfer, names.peers
            orders = FileOrders(self.node, peers, transfer.caller, names.background.start_soon)
            cycles.remote_files.bind(
                RemoteCopies(
                    transfer,
                    peers,
                    replicas.locations,
                    replicas.site,
                    names.membership,
                    orders,
                    names.metadata,
                )
            )

        self.handover = Handover(names, replicas.locations, replicas.site.losses, self.publishing)
        cycles.local_node.bind(Presence(core, access, names, replicas, self.handover))
        self.restorer = Restorer(names.metadata, self)
        self.etcd_space = EtcdSpace(
            access.etcd, core.index, names.membership, may_compact=settings.compact_etcd
        )
        self.health = NodeHealth(settings, access, names, self.etcd_space, core.kernel)
        self.keeper_records = KeeperRecords(access.etcd, has_store=uploads is not None)

    def build_locks(self, vfs: Vfs) -> FileLocks:
        """Builds the locks between nodes, `merger`, which takes turns in their queue, and `followed_files`."""
        metadata = self.names.metadata
        queue = EtcdLockQueue(metadata, self.names.membership)
        self.files = files = ClusterFiles(metadata)
        arenas = self.replicas.locations.arenas
        self.locks = locks = FileLocks(
            vfs, queue, files, self._core.kernel.is_open, self.names.fences
        )
        self.merger = Merger(
            vfs, metadata, files, locks.rights, self._core.tree, lambda arena: arena in arenas()
        )
        replicas, kernel = self.replicas, self._core.kernel
        self.followed_files = FollowedFiles(
            vfs, locks.contents, metadata, replicas.locations, self.names.peers,
            replicas.peer_server, replicas.log_copier, replicas.space, kernel.is_open,
            kernel.forget_pages,
        )  # fmt: skip
        return locks

    async def open_writers(self) -> list[OpenWriter] | None:
        """Returns the files that are open for writing on all nodes, or None if etcd does not answer."""
        if not self.names.lacks_etcd:
            with contextlib.suppress(EtcdError):
                return await self.replicas.marks.read()
        return None

    async def start(
        self, nursery: trio.Nursery, delay_mount: Callable[[], Awaitable[None]]
    ) -> None:
        """Starts the tasks. *delay_mount* waits for a pending recovery. Raises CkptfsError."""
        access, names, replicas = self.access, self.names, self.replicas
        publishing, on_progress = self.publishing, self._core.resources.on_progress
        for warning in self.health.warnings():
            log.warning("%s", warning)
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(access.listening))
        await nursery.start(names.background.run)
        await nursery.start(self._cache.manager.run)
        await nursery.start(replicas.peer_server.run, listener)
        await nursery.start(replicas.open_versions.run)
        nursery.start_soon(replicas.hold_server.run)
        nursery.start_soon(names.membership.run)
        on_progress()
        is_hard = math.isinf(self._core.patience.read_timeout_s)
        with trio.move_on_after(math.inf if is_hard else FIRST_READ_TIMEOUT_S) as first_read:
            await nursery.start(names.metadata.run, self.restorer, self._rejoin)
        if first_read.cancelled_caught:
            raise CkptfsError(
                f"cannot read the namespace from etcd ({access.etcd.names}) within {FIRST_READ_TIMEOUT_S:.0f} s; "
                "check etcd, then mount again"
            )
        if not self.catalog.is_offline:
            # placement and status take a node without a record for one that has left
            with trio.move_on_after(LISTING_TIMEOUT_S):
                await names.membership.until_listed()
        nursery.start_soon(access.rules.run, access.etcd, self._on_rules_changed)
        nursery.start_soon(
            names.metadata.rights.run, access.etcd, self._vfs.writing, self.catalog.reader
        )
        nursery.start_soon(names.metadata.admission.run)
        nursery.start_soon(self._vfs.previews.run)
        nursery.start_soon(self.etcd_space.run)
        nursery.start_soon(self.restorer.run)
        nursery.start_soon(replicas.copier.run)
        nursery.start_soon(self.followed_files.run)
        nursery.start_soon(replicas.previous_copies.run)
        nursery.start_soon(replicas.holders.run)
        nursery.start_soon(replicas.relocator.run)
        nursery.start_soon(replicas.report.run)
        nursery.start_soon(names.election.follow_names, self._leaving)
        nursery.start_soon(self._cache.check_files)
        nursery.start_soon(replicas.read_repair.run)
        command = self._core.settings.preemption_command
        nursery.start_soon(preemption.watch, command, self.handover.on_preemption)
        nursery.start_soon(replicas.marks.run)
        nursery.start_soon(replicas.probes.run)
        nursery.start_soon(replicas.holder.run)
        nursery.start_soon(self.keeper_records.run)
        if publishing is None:
            nursery.start_soon(names.election.run_keeper, self.keeper)
        else:
            nursery.start_soon(publishing.lead)
        if access.has_new_arena:
            nursery.start_soon(replicas.replacement.run)
        if access.has_new_arena and await self.keeper_records.may_be_recovering():
            await delay_mount()
        if publishing is not None:
            nursery.start_soon(publishing.uploads.object_check.run)
            nursery.start_soon(publishing.uploads.claim.ownership.run, publishing.is_publisher)

    async def leave(self) -> None:
        """Leaves the cluster. Later calls wait for the first, which cannot be cancelled."""
        if self._leaving.is_set():
            await self._has_left.wait()
            return
        self._leaving.set()
        with trio.CancelScope(shield=True), trio.move_on_after(LEAVE_TIMEOUT_S / 3):
            await self.names.metadata.rights.give_up_all(self._vfs.writing)
        with trio.CancelScope(shield=True), trio.move_on_after(LEAVE_TIMEOUT_S):
            try:
                if self.publishing is not None:
                    await self.publishing.stop()
                with contextlib.suppress(EtcdError):  # a full etcd still revokes leases
                    await self.replicas.marks.leave()
                await self.names.membership.leave()
                await self.restorer.renew_witness()
            except EtcdError as error:
                log.warning("%s", error)
        self._has_left.set()

    async def _rejoin(self) -> None:
        """Makes this node a member again. Once it has settled, the keeper must know how its writers have ended."""
        if self.names.metadata.settled_ns:
            await self.replicas.marks.publish()
        await self.names.membership.refresh()
        await self.names.metadata.admission.admit()

    def _on_rules_changed(self) -> None:
        # the next scan of the holders adjusts the replicas
        if self.publishing is not None:
            self.publishing.on_rules_changed()

    # replicator.cluster.names.restoring.RestoredNode

    def on_restored(self) -> None:
        self.replicas.copier.publish_again()

    async def restore_cluster(self, etcd: Etcd) -> None:
        """Recreates the cluster after etcd has lost its data."""
        identity, leader = self.access.identity, self.names.leader
        await restore_cluster(etcd, identity, max([identity.number, *self.names.membership.arenas]))
        await require_same_store(etcd, self._core.resources.store)
        if leader is not None:
            for key, value in leader.records():
                await etcd.txn(Txn().put(key, value))
