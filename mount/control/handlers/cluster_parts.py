"""The parts of a cluster node that its commands use."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from fs.metadata.paths import ObjectKeys
from mount.config.cluster_rules import ClusterRules
from replicator.checkpoints.open_marks import OpenMarks
from replicator.etcd import Etcd
from replicator.etcd_space import EtcdSpace
from replicator.membership import Membership
from replicator.metadata.cluster_metadata import ClusterMetadata
from replicator.replication.copier import ReplicaCopier
from replicator.replication.holders import HolderManager
from replicator.replication.locations import ReplicaLocations
from replicator.replication.peer_server import PeerServer
from replicator.replication.report import ReplicaReport
from replicator.transport.peer_client import PeerClient
from replicator.uploads.leader import Leader


class HealthSource(Protocol):
    """Knows the problems of this node."""

    def etcd_state(self) -> str:
        """Returns "reachable", "unreachable" or "full"."""

    def warnings(self) -> list[str]:
        """Returns problems that the operator should fix, each with its cause and remedy."""


class ElectionResult(Protocol):
    """Knows the elected node."""

    def elected_name(self) -> str:
        """Returns the node that knows all names and keeps the checkpoints; "" if there is none."""


class Drainer(Protocol):
    """Finds the files (node ids) that depend on this node, and has other nodes copy them."""

    def stored_only_on(self, nodes: set[str]) -> list[int]:
        """Returns the files of this node that only *nodes* have."""

    def open_for_writing(self) -> list[int]:
        """Returns the files that are open for writing here."""

    async def drain(self, timeout_s: float) -> list[int]:
        """Waits until other nodes have copied this node's files. Returns those that are left."""


@dataclass(frozen=True, kw_only=True)
class ClusterParts:
    """*name*: of the cluster. *drain_s*: the default timeout of a drain. *leader*: None without an object store."""

    name: str
    node: str
    replicas: int
    drain_s: float
    etcd: Etcd
    etcd_space: EtcdSpace
    metadata: ClusterMetadata
    membership: Membership
    locations: ReplicaLocations
    copier: ReplicaCopier
    holders: HolderManager
    report: ReplicaReport
    marks: OpenMarks
    peers: PeerClient
    peer_server: PeerServer
    rules: ClusterRules
    paths: ObjectKeys
    leader: Leader | None
    handover: Drainer
    health: HealthSource
    election: ElectionResult

    def why_waiting(self) -> str:
        """Says why a change waits although no upload fails."""
        state = self.health.etcd_state()
        if state == "reachable":
            return "queued behind other uploads"
        problem = "out of space" if state == "full" else "unreachable"
        return f"waits for etcd, which is {problem} and keeps the order of uploads"
