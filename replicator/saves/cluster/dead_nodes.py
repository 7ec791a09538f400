"""Remembers for a day which nodes have died, for `ckptfs nodes` and `ckptfs report`. Only the keeper writes."""

import msgspec

from fs.checkpoints.records import pack
from replicator.cluster.etcd import Etcd, Txn
from replicator.saves.cluster.keys import value_of

DEAD = b"dead"
KEPT_NS = 86_400 * 10**9
MAX_DEAD = 2048


class DeadNode(msgspec.Struct, frozen=True, array_like=True):
    """A node that was lost. *at_ns*: when the cluster noticed that."""

    name: str
    address: str
    arena: int
    at_ns: int
    has_left: bool = False  # it has returned since, and then left in order


async def read_dead(etcd: Etcd, now_ns: int) -> list[DeadNode]:
    """Returns the deaths of the last day, the oldest first. Their nodes may be back. Raises EtcdError."""
    (kvs,) = (await etcd.txn(Txn().get(DEAD))).found
    nodes = (node for kv in kvs for node in value_of(list[DeadNode], kv) or ())
    return [node for node in nodes if now_ns - node.at_ns < KEPT_NS]


async def note_departures(etcd: Etcd, departed: list[DeadNode], now_ns: int) -> None:
    """Records nodes that have died, or left in order. Raises EtcdError."""
    before = await read_dead(etcd, now_ns)
    left = {node.name for node in departed if node.has_left}
    nodes = [
        msgspec.structs.replace(node, has_left=True) if node.name in left else node
        for node in before
    ]
    nodes += [node for node in departed if not node.has_left]
    if nodes != before:
        await etcd.txn(Txn().put(DEAD, pack(nodes[-MAX_DEAD:])))
