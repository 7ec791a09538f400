"""Describes the nodes that have died in the last day, and have not returned."""

import contextlib
from typing import TYPE_CHECKING, Any

import trio

from replicator.cluster.etcd import EtcdError
from replicator.saves.cluster.dead_nodes import read_dead

if TYPE_CHECKING:
    from mount.node.cluster.member import ClusterMember

READ_S = 1.0


async def dead_members(cluster: ClusterMember, now_ns: int) -> dict[str, Any] | None:
    """Returns the key "dead" of `ckptfs nodes --json`; None if etcd does not answer."""
    if cluster.catalog.is_offline or not cluster.names.membership.is_reachable:
        return None
    with trio.move_on_after(READ_S), contextlib.suppress(EtcdError):
        return {
            node.name: {"address": node.address, "since_ns": node.at_ns}
            for node in await read_dead(cluster.access.etcd, now_ns)
            if not node.has_left and node.name not in cluster.names.membership.members
        }
    return None
