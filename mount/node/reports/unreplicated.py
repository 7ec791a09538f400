"""Reports the files of a cluster that are on fewer nodes than configured."""

import contextlib

from mount.node.copies import REPLICATED
from mount.node.node import Node
from mount.protocol.answers import MAX_LISTED, ReplicaProgress, UnsavedReport
from replicator.cluster.etcd import EtcdError


async def find_unreplicated(node: Node, inos: list[int]) -> list[int]:
    """Returns those files that are on fewer nodes than configured, and not in the object store."""
    cluster = node.require_cluster()
    left = list(filter(node.copies.needs_replicas, inos))
    if cluster.roll_call.silent:  # they may answer again
        await node.copies.look_up(left)
    inodes = cluster.names.metadata.inodes
    with contextlib.suppress(EtcdError):
        await cluster.replicas.locations.refresh([inodes.ino(ino) for ino in left])
    return list(filter(node.copies.needs_replicas, left))


def has_one_copy(node: Node, ino: int) -> bool:
    """Returns whether a file that counts as replicated would be lost with one node."""
    if node.require_cluster().replicas.rules.replicas_of(ino):
        return False
    attr = node.core.index.attr(ino)
    if attr is None or not attr.size or node.copies.state_of(attr) != REPLICATED:
        return False
    return len(node.copies.replication_of(ino).live) < 2


def replica_progress(node: Node, inos: list[int], sent_before: dict[int, int]) -> ReplicaProgress:
    """Estimates the bytes that other nodes still have to copy. Files of other nodes count until they are whole.

    *sent_before* keeps the first count of each file's sent bytes, which includes its earlier versions.
    """
    cluster = node.require_cluster()
    left_bytes, copies = 0, max(1, node.core.settings.replicas)
    for attr in filter(None, map(node.vfs.index.attr, inos)):
        sent_bytes = cluster.replicas.peer_server.sent_bytes_of(attr.ino)
        sent_bytes = max(0, sent_bytes - sent_before.setdefault(attr.ino, sent_bytes))
        left_bytes += max(0, attr.size - sent_bytes // copies)
    return ReplicaProgress(cluster.health.copy_errors(), len(inos), left_bytes)


def first_reports(node: Node, inos: list[int]) -> list[UnsavedReport]:
    """Reports files that are on no other node, or on too few."""
    return [_report_of(node, ino) for ino in inos[:MAX_LISTED]]


def _report_of(node: Node, ino: int) -> UnsavedReport:
    cluster = node.require_cluster()
    attr, replication = node.vfs.getattr(ino), node.copies.replication_of(ino)
    path = next(iter(current_paths(node, [ino])), "")
    where = ", ".join(replication.live) or "no node that answers"
    reason = f"on {len(replication.live)} of {replication.wanted} nodes ({where})"
    if errors := cluster.health.copy_errors(replication.live):
        reason += f"; {errors[0]}"
    if node.vfs.open_files.has_writers(ino):
        reason = "open for writing"
    return UnsavedReport(path, attr.size, 0, node.copies.state_of(attr), reason)


def current_paths(node: Node, inos: list[int]) -> list[str]:
    """Returns one path for each file that has any."""
    node.core.paths.invalidate()
    # an open file may have been replaced by another node
    keys = (node.core.paths.current_keys(ino) for ino in inos)
    return [found[0] for found in keys if found]
