"""Builds the status of a node, one typed section at a time. Commands and metrics both read these sections.

Their keys are those of `ckptfs status --json`, so none may be renamed or removed.
"""

import os
import time
from typing import TYPE_CHECKING, Any, NotRequired, TypedDict, cast

import msgspec

from fs.cache.lanes import LaneCounts
from mount.node.node import Node
from mount.node.warnings import all_warnings, visible_refusals
from mount.protocol.answers import MAX_LISTED
from replicator.writeback.publisher import UploadProgress

if TYPE_CHECKING:
    from mount.node.cluster.member import ClusterMember

USERS_LISTED = 10


class CacheStatus(TypedDict):
    """The part that the sections "durable" and "cluster" share."""

    evicted_files: int
    evicted_bytes: int
    waiting_for_room: int
    fetched_bytes: int
    wrong_answers: int
    scrub: dict[str, Any]


def _cache_status(node: Node) -> CacheStatus:
    cache = node.require_cache()
    evictor, fetcher = cache.manager.evictor, cache.manager.fetcher
    return {
        "evicted_files": evictor.evicted_files,
        "evicted_bytes": evictor.evicted_bytes,
        "waiting_for_room": len(evictor.space_requests) + cache.manager.admission.held_writes,
        "fetched_bytes": fetcher.fetched_bytes,
        "wrong_answers": fetcher.wrong_answers,
        "scrub": cache.scrubber.status(),
    }


class UploadStatus(TypedDict):
    """Finished, running and waiting uploads. In a cluster, only the publishing node knows them all."""

    pending_objects: int
    pending_bytes: int
    written_objects: int
    written_bytes: int
    retries: int
    aborted_uploads: int
    oldest_age_s: float | None
    uploading: list[dict[str, Any]]
    uploading_count: int
    sent_bytes: int
    skipped_files: int
    skipped_bytes: int
    troubles: list[dict[str, Any]]
    trouble_count: int
    awaits_store: bool
    missing_ram_bytes: int
    open_files: int
    missing_files: int


def _awaits_store(node: Node) -> bool:
    """Returns whether a request of an upload is under way, or another request to the store is late."""
    store, uploads = node.core.resources.store, node.uploads
    if store is None or uploads is None:
        return False
    return uploads.transfer.caller.limiter.borrowed_tokens > 0 or store.silent_for_s() > 1


def upload_status(node: Node, prefix: str = "") -> UploadStatus:
    uploads, now_ns = node.uploads, time.time_ns()
    progress = (
        uploads.durability.progress(prefix)
        if uploads
        else UploadProgress(0, 0, None, 0, 0, [], 0, 0)
    )
    troubles, oldest_ns = uploads.durability.troubles() if uploads else [], progress.oldest_ns
    return {
        "pending_objects": progress.pending_objects,
        "pending_bytes": progress.pending_bytes,
        "written_objects": progress.written_objects,
        "written_bytes": progress.written_bytes,
        "retries": progress.retries,
        "aborted_uploads": progress.aborted_uploads,
        "oldest_age_s": None if oldest_ns is None else max(0, now_ns - oldest_ns) / 1e9,
        "uploading": [
            {"key": key, "sent_bytes": sent, "size_bytes": size}
            for key, sent, size in progress.uploading[:MAX_LISTED]
        ],
        "uploading_count": len(progress.uploading),
        "sent_bytes": sum(sent for _, sent, _ in progress.uploading),
        "skipped_files": uploads.differences.skipped_files if uploads else 0,
        "skipped_bytes": uploads.differences.skipped_bytes if uploads else 0,
        "troubles": [
            each._asdict() | {"age_s": max(0, now_ns - each.since_ns) / 1e9}
            for each in troubles[:MAX_LISTED]
        ],
        "trouble_count": len(troubles),
        "awaits_store": _awaits_store(node),
        "missing_ram_bytes": node.core.open_files.pins.given_up_bytes,
        "open_files": len(uploads.publisher.outputs.open_keys()) if uploads else 0,
        "missing_files": uploads.object_check.count_lacking() if uploads else 0,
    }


class StoreStatus(UploadStatus, CacheStatus):
    """The section "durable". *is_known*: it has the uploads of all nodes of the cluster.

    *open_bytes*: those of this node's open files that the store may lack.
    """

    tier: str
    open_bytes: int
    draining: bool
    ledger_uploads: int
    outage: dict[str, Any] | None
    read_only: NotRequired[bool]
    publishing_node: NotRequired[str]
    is_known: NotRequired[bool]


def store_status(node: Node) -> StoreStatus | None:
    """Returns the section "durable" as far as this node knows it; None without an object store."""
    store, uploads = node.core.resources.store, node.uploads
    if store is None:
        return None
    outage = None
    if failing := store.failing():
        outage = {"for_s": time.monotonic() - failing.first_s, "reason": failing.reason}
    status: StoreStatus = {
        **upload_status(node),
        **_cache_status(node),  # type: ignore[typeddict-item]  # it expects the optional keys here
        "tier": store.describe(),
        "open_bytes": node.vfs.unclosed.unstored_bytes(node.core.objects),
        "draining": uploads is not None and uploads.schedule.draining,
        "ledger_uploads": uploads.transfer.multipart_table.count() if uploads else 0,
        "outage": outage,
    }
    if node.core.only_reads_store:
        status["read_only"] = True
    if node.cluster is not None and node.cluster.publishing is not None:
        status["publishing_node"] = node.cluster.publishing.leader.node
    return status


class ClusterStatus(CacheStatus):
    """The section "cluster". *waiting*: the changes that this node still has to restore in etcd."""

    name: str
    node: str
    etcd: str
    etcd_used_bytes: int
    etcd_quota_bytes: int
    endpoints: str
    etcd_requests: int
    etcd_transactions: int
    etcd_sent_bytes: int
    etcd_watched_bytes: int
    waiting: int
    waiting_s: float | None
    conflicts: int
    members: list[str]
    replicas: int
    to_copy_files: int
    to_copy_bytes: int
    under_replicated_files: int
    under_replicated_bytes: int
    lost_files: int
    lost_bytes: int
    lost: list[str]
    degraded: bool
    copied_files: int
    peer_sent_bytes: int
    peer_received_bytes: int
    is_publishing_node: bool


def cluster_status(node: Node, cluster: ClusterMember) -> ClusterStatus:
    names, replicas, etcd = cluster.names, cluster.replicas, cluster.access.etcd
    summary, space, wanted = (
        replicas.report.summary,
        cluster.etcd_space,
        node.core.settings.replicas,
    )
    oldest_ns = names.metadata.cache.waiting_since_ns()
    return {
        **_cache_status(node),
        "name": cluster.access.identity.cluster,
        "node": cluster.node,
        "etcd": cluster.health.etcd_state(),
        "etcd_used_bytes": 0 if space.status is None else space.status.used_bytes,
        "etcd_quota_bytes": space.quota_bytes or 0,
        "endpoints": etcd.names,
        "etcd_requests": etcd.requests,
        "etcd_transactions": etcd.transactions,
        "etcd_sent_bytes": etcd.sent_bytes,
        "etcd_watched_bytes": etcd.watched_bytes,
        "waiting": len(names.metadata.cache),
        "waiting_s": None if oldest_ns is None else max(0.0, time.time() - oldest_ns / 1e9),
        "conflicts": names.metadata.settler.conflicts,
        "members": sorted(names.membership.members),
        "replicas": wanted,
        "to_copy_files": replicas.copier.waiting_files,
        "to_copy_bytes": replicas.copier.waiting_bytes(),
        "under_replicated_files": summary.few_files,
        "under_replicated_bytes": summary.few_bytes,
        "lost_files": summary.lost_files,
        "lost_bytes": summary.lost_bytes,
        "lost": summary.lost,
        "degraded": replicas.holders.is_degraded(wanted),
        "copied_files": replicas.copier.copied_files,
        "peer_sent_bytes": replicas.peer_server.sent_bytes,
        "peer_received_bytes": names.peers.received_bytes,
        "is_publishing_node": names.leader is not None and names.leader.is_here,
    }


class CheckpointsStatus(TypedDict):
    """The section "checkpoints"."""

    recoveries: int
    last_recoveries: list[dict[str, Any]]
    not_undone: list[dict[str, Any]]
    retired_bytes: int
    missing_ram_bytes: int


def checkpoints_status(node: Node) -> CheckpointsStatus:
    notes = node.keeping.notes
    reports = [msgspec.to_builtins(report) for report in notes.reports]
    return {
        "recoveries": notes.recoveries,
        "not_undone": [
            {
                "at_ns": one.at_ns,
                "key": one.path,
                "reason": one.reason,
                "is_warning": one.is_warning,
            }
            for one in visible_refusals(node, "")
        ],
        "last_recoveries": [
            {name: value for name, value in report.items() if name not in ("series", "is_over")}
            | {"paths": list(report["paths"])}
            for report in reports
        ],
        "retired_bytes": node.core.own_files.held.retired_bytes(),
        "missing_ram_bytes": node.core.own_files.open_files.pins.given_up_bytes,
    }


class MetadataStatus(TypedDict):
    """The section "metadata": the space for names and extended attributes, and the users who take most of it."""

    used_bytes: int
    free_bytes: int
    users: list[dict[str, Any]]


def metadata_status(node: Node) -> MetadataStatus:
    index = node.vfs.index
    used_bytes, free_bytes = index.used_bytes(), max(0, index.free_bytes())
    users = [use._asdict() for use in index.use()[:USERS_LISTED]]
    return {"used_bytes": used_bytes, "free_bytes": free_bytes, "users": users}


class DiskStatus(TypedDict):
    """The section "disk". *problem*: why it gets no new files, or ""."""

    path: str
    size_bytes: int
    used_bytes: int
    free_bytes: int
    moved_files: int
    moved_bytes: int
    errors: int
    problem: str


def disk_status(node: Node) -> DiskStatus | None:
    """Returns the section "disk"; None without a local disk."""
    spiller = None if node.cache is None else node.cache.manager.spiller
    if spiller is None or node.vfs.arena.overflow is not None:
        return None
    disk, space = spiller.disk, spiller.disk.space()
    return {
        "path": os.path.dirname(disk.path),
        "size_bytes": space.size_bytes,
        "used_bytes": space.used_bytes,
        "free_bytes": space.free_bytes,
        "moved_files": spiller.moved_files,
        "moved_bytes": spiller.moved_bytes,
        "errors": disk.errors,
        "problem": disk.problem,
    }


class NodeStatus(TypedDict):
    """The answer to `ckptfs status`. The command adds the facts of the supervisor."""

    arena: dict[str, Any]
    disk: NotRequired[DiskStatus]
    metrics: str
    warnings: list[str]
    files: int
    directories: int
    metadata: MetadataStatus
    writers: LaneCounts
    durable: StoreStatus | None
    checkpoints: CheckpointsStatus
    cluster: ClusterStatus | None


async def node_status(node: Node) -> NodeStatus:
    """Returns all sections. Asks the publishing node for the uploads of the other nodes."""
    uploads = await node.coordinator.ask_for_uploads()
    vfs, cluster, durable = node.vfs, node.cluster, store_status(node)
    if durable is not None and cluster is not None:
        is_known = not node.coordinator.problem and not cluster.names.lacks_etcd
        durable = cast("StoreStatus", {**durable, **uploads, "is_known": is_known})
    space, (files, directories) = vfs.arena.space(), vfs.index.counts()
    status: NodeStatus = {
        "arena": {
            "path": str(vfs.arena.root),
            **space._asdict(),
            "free_bytes": space.free_bytes,
            "limited_by": vfs.arena.room.cause,
        },
        "metrics": node.metrics_url,
        "warnings": all_warnings(node),
        "files": files,
        "directories": directories,
        "metadata": metadata_status(node),
        "writers": vfs.open_files.plain_writers.count(vfs.open_files.writing_inodes()),
        "durable": durable,
        "checkpoints": checkpoints_status(node),
        "cluster": None if cluster is None else cluster_status(node, cluster),
    }
    if (disk := disk_status(node)) is not None:
        status["disk"] = disk
    return status
