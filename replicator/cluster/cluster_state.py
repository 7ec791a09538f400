"""Stores in a node's database which cluster and node it belongs to, and the live nodes that it saw last."""

from typing import NamedTuple

import msgspec

from fs.errors import CkptfsError
from fs.metadata.database import Index
from replicator.cluster.schema import NodeRecord

_IDENTITY = "cluster"
_MEMBERS = "cluster_members"


class WrongCluster(CkptfsError):
    """The arena belongs to another cluster or node, or the node's name is taken."""


class Identity(NamedTuple):
    """The cluster and node that an arena belongs to.

    *cluster_id* and *incarnation* are random ids of the cluster and of the arena. *number*: prefix of inode numbers.
    """

    cluster: str
    cluster_id: str
    node: str
    incarnation: str
    number: int


class ClusterState:
    """Notes in the local database *index*. Call the methods that change something inside a transaction."""

    def __init__(self, index: Index) -> None:
        self.index = index

    def _note(self, key: str) -> bytes | None:
        row = self.index.db.execute("SELECT value FROM note WHERE key=?", (key,)).fetchone()
        return None if row is None else bytes(row[0])

    def _set_note(self, key: str, value: object) -> None:
        row = key, msgspec.json.encode(value)
        self.index.db.execute("INSERT OR REPLACE INTO note VALUES(?,?)", row)

    def identity(self) -> Identity | None:
        """Returns the arena's identity; None: it has never joined a cluster."""
        text = self._note(_IDENTITY)
        return None if text is None else msgspec.json.decode(text, type=Identity)

    def set_identity(self, identity: Identity) -> None:
        self._set_note(_IDENTITY, identity)

    def members(self) -> dict[str, NodeRecord]:
        """Returns the live nodes, as last known."""
        return msgspec.json.decode(self._note(_MEMBERS) or b"{}", type=dict[str, NodeRecord])

    def set_members(self, members: dict[str, NodeRecord]) -> None:
        self._set_note(_MEMBERS, members)


def belongs_to_cluster(index: Index) -> bool:
    return ClusterState(index).identity() is not None


def require_no_cluster(index: Index) -> None:
    """Raises WrongCluster if the arena belongs to a node of a cluster."""
    identity = ClusterState(index).identity()
    if identity is not None:
        raise WrongCluster(
            f"this cache belongs to node {identity.node} of cluster {identity.cluster}: mount it with --cluster, "
            "or start with an empty cache (--set-aside)"
        )
