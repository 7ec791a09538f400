"""Describes this node to the other members, and passes their changes to its parts."""

import time

import mount
from fs.policy.resume_search import LARGE_BYTES
from fs.types import SpaceUse
from mount.node.cluster.handover import Handover
from mount.node.cluster.joining import ClusterAccess
from mount.node.cluster.names import ClusterNames
from mount.node.cluster.replicas import ClusterReplicas
from mount.node.core import Core
from replicator.cluster.schema import NodeRecord

STALE_LEASES = 2  # then the records of an earlier cluster on the same etcd have expired


def _rounded(space: SpaceUse) -> tuple[int, int]:
    """Returns size and use of a disk in steps of about 1 %: other programs change its free space all the time."""
    step = 1 << max(0, space.size_bytes.bit_length() - 7)
    return space.size_bytes // step * step, space.used_bytes // step * step


class Presence:
    """Implements replicator.cluster.membership.LocalNode."""

    def __init__(
        self,
        core: Core,
        access: ClusterAccess,
        names: ClusterNames,
        replicas: ClusterReplicas,
        handover: Handover,
    ) -> None:
        self._core = core
        self._access = access
        self._names = names
        self._replicas = replicas
        self._handover = handover
        resources = core.resources
        self._is_cold = access.has_new_arena and not (resources.is_job or resources.claim is None)

    def describe(self) -> NodeRecord:
        access, leader = self._access, self._names.leader
        arena = self._core.resources.arena
        space = arena.space()
        disk_bytes, disk_used_bytes = (0, 0) if arena.disk is None else _rounded(arena.disk.space())
        step = max(1, space.size_bytes // 100)  # publish only changes of 1 %
        metadata, granted_ns = self._names.metadata, self._names.membership.granted_ns
        is_settled = metadata.settled_ns and not metadata.catalog.is_offline
        return NodeRecord(
            address=access.address,
            incarnation=access.identity.incarnation,
            arena=access.identity.number,
            domain=self._core.settings.domain,
            release=mount.VERSION,
            recalls_directories=True,
            mounted_ns=access.mounted_ns,
            settled_ns=max(metadata.settled_ns, granted_ns) if is_settled else 0,
            lease=self._names.membership.lease,
            keeps_port=self._core.resources.keeps_port,
            rules=access.rules.own_fingerprint,
            arena_bytes=space.size_bytes + disk_bytes,
            used_bytes=space.used_bytes // step * step + disk_used_bytes,
            disk_bytes=disk_bytes,
            disk_used_bytes=disk_used_bytes,
            lag_bytes=self._replicas.copier.waiting_bytes(),
            leaving=self._handover.is_leaving,
            has_last_copies=self._handover.has_last_copies,
            refuses_bytes=self._replicas.space.refuses_bytes,
            has_memory_pressure=leader is not None and leader.has_memory_pressure,
            has_room_left=leader is not None and leader.has_room_left,
            draining=leader is not None and leader.is_draining,
            unreachable=self._names.peers.failures(),
            is_cold=self._stays_cold(),
        )

    def _stays_cold(self) -> bool:
        """Returns whether no job has used this node or its cluster. A node may hold replicas for a warm one."""
        activity, membership = self._core.activity, self._names.membership
        if activity.saved_bytes + activity.loaded_bytes >= LARGE_BYTES:
            self._is_cold = False
        elif self._is_cold and not membership.is_cold:
            age_s = (time.time_ns() - self._access.mounted_ns) / 1e9
            self._is_cold = age_s < STALE_LEASES * self._core.settings.lease_s
        return self._is_cold

    def members_changed(self) -> None:
        self._replicas.holders.members_changed()
        self._replicas.copier.members_changed()
        self._names.peers.members_changed()
        self._replicas.peer_server.members_changed(self._names.membership.members)
        self._replicas.site.members_changed()
