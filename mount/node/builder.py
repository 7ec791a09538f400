"""Builds the node of a worker, and closes the cycles between its parts."""

import importlib
from functools import partial
from typing import TYPE_CHECKING, Any

from fs.storage.options import preload_store
from mount.node.coming_room import expects_room
from mount.node.cycles import Cycles
from mount.node.elected.table import execute
from mount.node.node import Node
from mount.node.resources import Resources

if TYPE_CHECKING:
    from mount.node.cluster.joining import ClusterAccess


def build_worker(resources: Resources, access: ClusterAccess | None = None) -> Node:
    """Returns a node whose parts are all connected."""
    cycles = Cycles()
    node = Node(resources, access, cycles)
    cycles.vfs.bind(node.vfs)
    cycles.snapshots.bind(node.vfs.snapshots)
    cycles.on_name_removed.bind(node.vfs.on_name_removed)
    cycles.cache_owner.bind(node.copies)
    cycles.scrub_owner.bind(node.copies)
    cycles.answer_peer.bind(node.coordinator.answer_peer)
    cycles.is_recovered.bind(node.coordinator.is_recovered)
    timeout_s = resources.patience.lookup_timeout_s
    cycles.import_names.bind(partial(node.coordinator.import_names, timeout_s=timeout_s))
    cycles.execute.bind(partial(execute, node))
    if node.uploads is not None:
        cycles.expects_room.bind(partial(expects_room, node.core, node.uploads, node.coordinator))
    if node.cluster is not None:
        cycles.may_wait.bind(partial(node.cluster.names.metadata.hard_mount.may_wait, 0.0))
    cycles.require_closed()
    return node


def import_stages(settings: dict[str, Any]) -> None:
    """Loads the store and the cluster in advance, only for a mount that has them: imports are slow."""
    preload_store(settings["durable"])
    if settings["cluster"]:
        importlib.import_module("mount.node.cluster.member")
        importlib.import_module("replicator.writeback.cluster.cluster_arrivals")
