"""The last stage of a mount that belongs to a cluster (--cluster), with an object store or without."""

from __future__ import annotations

import contextlib
import logging

import trio

from fs.errors import CkptfsError
from fs.integrity.verifier import Verifier
from fs.keeper.keeper import Keeper
from fs.posix.vfs import Vfs
from mount.control.forwarding import PeerCommands
from mount.control.handlers.cluster import ClusterCommands
from mount.control.handlers.cluster_parts import ClusterParts
from mount.control.handlers.elected_keeper import ElectedKeeperCommands
from mount.control.handlers.publishing_node import ClusterUploadCommands
from mount.control.handlers.uploads import UploadCommands
from mount.node import preemption
from mount.node.cache import Cache
from mount.node.cluster.file_checks import FileChecks
from mount.node.cluster.handover import Handover
from mount.node.cluster.health import NodeHealth
from mount.node.cluster.joining import ClusterAccess, require_same_store
from mount.node.cluster.names import ClusterNames
from mount.node.cluster.presence import Presence
from mount.node.cluster.publishing import ClusterPublishing
from mount.node.cluster.replicas import ClusterReplicas
from mount.node.core import Core
from mount.node.cycles import Cycles
from mount.node.kind import Opens, until_recovered
from mount.node.uploads import Uploads
from replicator.etcd import Etcd, EtcdError, Txn
from replicator.etcd_space import EtcdSpace
from replicator.joining import restore_cluster
from replicator.metadata.restoring import Restorer
from replicator.transport.messages import RunCommand
from replicator.uploads.remote_copies import RemoteCopies

log = logging.getLogger("ckptfs.cluster")

FIRST_READ_TIMEOUT_S = 100.0  # for the namespace in etcd; shorter than the supervisor's timeout
LEAVE_TIMEOUT_S = 1.5  # shorter than the supervisor's timeout


class ClusterNode:
    """Builds names, replicas, publishing and commands, in this order, and runs their tasks.

    `publishing_node` asks whichever node publishes. It is None without an object store, and so is `publishing`.
    """

    def __init__(
        self,
        core: Core,
        cache: Cache,
        uploads: Uploads | None,
        access: ClusterAccess,
        cycles: Cycles,
    ) -> None:
        settings, vfs = core.settings, cycles.vfs.stand_in()
        self._core = core
        self._cache = cache
        self._access = access
        self._leaving = trio.Event()
        self._has_left = trio.Event()

        self.names = names = ClusterNames(core, cache, uploads, access, cycles)
        self.catalog = names.metadata.catalog
        self.replicas = replicas = ClusterReplicas(core, cache, uploads, access, names, cycles)
        self.checks = FileChecks(core, cache, replicas, vfs)

        self.publishing: ClusterPublishing | None = None
        if uploads is None:
            self._keeper = Keeper(names.book, core.tree, replicas.site, None)
        else:
            self._keeper = uploads.publisher.keeper
            self.publishing = ClusterPublishing(core, uploads, names, replicas.locations)
            cycles.object_records.bind(self.publishing)
            cycles.remote_files.bind(
                RemoteCopies(uploads.transfer, names.peers, replicas.locations, replicas.site)
            )

        self._handover = Handover(names, replicas.locations, replicas.site.losses, self.publishing)
        cycles.local_node.bind(Presence(core, access, names, replicas, self._handover))
        self.restorer = Restorer(names.metadata, self)
        self._etcd_space = EtcdSpace(
            access.etcd, core.index, names.membership, may_compact=settings.compact_etcd
        )
        self._health = NodeHealth(settings, access, names, self._etcd_space)

        parts = self._parts_for_commands()
        self.publishing_node: ClusterUploadCommands | None = None
        if self.publishing is not None:
            self.publishing_node = _upload_commands(vfs, cache, parts, self.publishing)
        self.commands = self.publishing_node or ClusterCommands(
            vfs, cache.manager, cache.scrubber, parts
        )
        self.states = self.commands
        self.keeping = ElectedKeeperCommands(
            core.own_files,
            core.resources.policy,
            self._keeper,
            parts,
            losses=replicas.site.losses,
            lease_s=settings.lease_s,
        )
        self._peer_commands = PeerCommands(core.index, self.commands, self.keeping)
        cycles.run_for_peer.bind(self._run_for_peer)

    def _parts_for_commands(self) -> ClusterParts:
        settings, access = self._core.settings, self._access
        names, replicas = self.names, self.replicas
        return ClusterParts(
            name=access.identity.cluster,
            node=access.identity.node,
            replicas=settings.replicas,
            drain_s=settings.umount_drain_s,
            etcd=access.etcd,
            etcd_space=self._etcd_space,
            metadata=names.metadata,
            membership=names.membership,
            locations=replicas.locations,
            copier=replicas.copier,
            holders=replicas.holders,
            report=replicas.report,
            marks=replicas.marks,
            peers=names.peers,
            peer_server=replicas.peer_server,
            rules=access.rules,
            paths=self._core.paths,
            leader=names.leader,
            handover=self._handover,
            health=self._health,
            election=names.election,
        )

    def recover(self, vfs: Vfs, opens: Opens) -> None:
        fresh = self._core.resources.fresh
        vfs.recover(opens, fresh_mount=fresh)
        if fresh:
            self.names.metadata.recover()

    async def start(self, nursery: trio.Nursery) -> None:
        access, names, replicas = self._access, self.names, self.replicas
        publishing, on_progress = self.publishing, self._core.resources.on_progress
        for warning in self._health.warnings():
            log.warning("%s", warning)
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(access.listening))
        await nursery.start(names.background.run)
        await nursery.start(self._cache.manager.run)
        await nursery.start(replicas.peer_server.run, listener)
        nursery.start_soon(names.membership.run)
        on_progress()
        with trio.move_on_after(FIRST_READ_TIMEOUT_S) as first_read:
            await nursery.start(names.metadata.run, self.restorer, self._rejoin)
        if first_read.cancelled_caught:
            raise CkptfsError(
                f"cannot read the namespace from etcd ({access.etcd.names}) within {FIRST_READ_TIMEOUT_S:.0f} s; "
                "check etcd, then mount again"
            )
        nursery.start_soon(access.rules.run, access.etcd, self._on_rules_changed)
        nursery.start_soon(self._etcd_space.run)
        nursery.start_soon(self.restorer.run)
        nursery.start_soon(replicas.copier.run)
        nursery.start_soon(replicas.log_fallback.run)
        nursery.start_soon(replicas.holders.run)
        nursery.start_soon(replicas.relocator.run)
        nursery.start_soon(replicas.report.run)
        nursery.start_soon(names.election.follow_names, self._leaving)
        nursery.start_soon(self._cache.scrubber.run)
        nursery.start_soon(replicas.read_repair.run)
        command = self._core.settings.preemption_command
        nursery.start_soon(preemption.watch, command, self._handover.on_preemption)
        nursery.start_soon(replicas.marks.run)
        nursery.start_soon(replicas.probes.run)
        nursery.start_soon(replicas.holder.run)
        nursery.start_soon(self.keeping.run)
        if publishing is None:
            nursery.start_soon(names.election.run_keeper, self._keeper)
        else:
            nursery.start_soon(publishing.lead)
        if access.has_new_arena:
            nursery.start_soon(replicas.replacement.run)
        if access.has_new_arena and await self.keeping.may_be_recovering():
            await until_recovered(self.keeping, on_progress)
        if publishing is not None:
            nursery.start_soon(publishing.uploads.object_check.run)
            nursery.start_soon(publishing.uploads.claim.ownership.run, publishing.is_publisher)

    async def leave(self) -> None:
        """Leaves the cluster. Later calls wait for the first, which cannot be cancelled."""
        if self._leaving.is_set():
            await self._has_left.wait()
            return
        self._leaving.set()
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

    def _on_rules_changed(self) -> None:
        # the next scan of the holders adjusts the replicas
        if self.publishing is not None:
            self.publishing.on_rules_changed()

    async def _run_for_peer(self, message: RunCommand) -> bytes | None:
        listing = self.names.peer_names.answer(message.command)
        return listing or await self._peer_commands.run(message)

    # replicator.metadata.restoring.RestoredNode

    def on_restored(self) -> None:
        self.replicas.copier.publish_again()

    async def restore_cluster(self, etcd: Etcd) -> None:
        """Recreates the cluster after etcd has lost its data."""
        identity, leader = self._access.identity, self.names.leader
        await restore_cluster(etcd, identity, max([identity.number, *self.names.membership.arenas]))
        await require_same_store(etcd, self._core.resources.store)
        if leader is not None:
            for key, value in leader.records():
                await etcd.txn(Txn().put(key, value))


class _UploadsOfNode:
    """Implements mount.control.handlers.uploads.UploadOwner."""

    def __init__(self, publishing: ClusterPublishing, parts: ClusterParts) -> None:
        self.restore = publishing.restore
        self.why_waiting = parts.why_waiting


def _upload_commands(
    vfs: Vfs, cache: Cache, parts: ClusterParts, publishing: ClusterPublishing
) -> ClusterUploadCommands:
    uploads = publishing.uploads
    on_this_node = UploadCommands(
        vfs,
        cache.manager,
        cache.scrubber,
        durability=uploads.durability,
        object_check=uploads.object_check,
        ownership=uploads.claim.ownership,
        verifier=Verifier(uploads.transfer, publishing),
        owner=_UploadsOfNode(publishing, parts),
        drain_s=parts.drain_s,
    )
    return ClusterUploadCommands(
        vfs,
        cache.manager,
        cache.scrubber,
        parts,
        leader=publishing.leader,
        uploads=on_this_node,
        durability=uploads.durability,
        copies=publishing,
    )
