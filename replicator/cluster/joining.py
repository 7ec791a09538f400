"""Joins a cluster: checks whether this node may join, and gives its arena an identity.

Invariants:
- Inode numbers are unique in a cluster: each new arena gets a unique number, which forms the upper bits of the inode
  numbers that it assigns. The lower bits begin at random, because a mount can outlive its cluster, and the kernel then
  has node ids of both.
- An arena belongs to one node of one cluster. Its inode numbers mean other files anywhere else.
- No two live nodes have the same name.
- No node joins while one of a release before 0.8.0 is alive.
"""

import contextlib
import os
import re
import time
import uuid
from collections.abc import Mapping
from typing import NamedTuple

from fs.metadata.database import Index
from fs.metadata.store_identity import arena_id, earlier_ids
from fs.types import ROOT_INO
from replicator.cluster.cluster_state import ClusterState, Identity, WrongCluster
from replicator.cluster.etcd import Etcd, EtcdError, Txn, Unavailable, below
from replicator.cluster.names.model.content_versions import ARENA_BITS
from replicator.cluster.names.model.name_changes import root_record
from replicator.cluster.schema import (
    ARENA_KEY,
    FORMAT,
    FORMAT_KEY,
    HISTORY_KEY,
    IMPORTED_KEY,
    MOUNTS_KEY,
    NODES,
    BadRecord,
    ClusterRecord,
    HistoryRecord,
    NodeRecord,
    decode,
    encode,
    node_key,
    unknown_format,
)

NUMBER_BITS = 40  # lower bits of an inode number, assigned by one arena
START_MASK = (1 << NUMBER_BITS - 1) - (1 << 16)  # of these, for the first number of an arena
MAX_ARENAS = 1 << ARENA_BITS
ATTEMPTS = 100
SPARE_NUMBERS = 1000  # of arenas that joined shortly before etcd lost its data


class OutdatedCluster(WrongCluster):
    """The cluster has the format of an earlier release, and must be converted first."""


class MemberInTheWay(WrongCluster):
    """A node with a lease has the name of this one, or a release that is too old."""


class JoinRequest(NamedTuple):
    """The cluster and the node name that a mount asks for."""

    cluster: str
    node: str


async def join(etcd: Etcd, index: Index, state: ClusterState, me: JoinRequest) -> Identity:
    """Joins the cluster, or rejoins it with the identity that the arena already has.

    Raises WrongCluster, EtcdError; Unavailable only for an arena that has never joined.
    """
    identity = state.identity()
    if identity is not None:
        require_same_node(identity, me)
    elif not index.is_empty(ROOT_INO):
        raise WrongCluster(
            "this cache holds files of a mount without a cluster, which cannot join: "
            "copy them elsewhere, or start with an empty cache (--set-aside)"
        )
    try:
        cluster = await _find_or_create(etcd, None if identity is None else identity.cluster_id)
        incarnation = uuid.uuid4().hex[:12] if identity is None else identity.incarnation
        await _require_free_name(etcd, me.node, incarnation)
        require_recent_releases(await read_members(etcd), me.node)
        if identity is not None:
            if identity.cluster_id != cluster.cluster_id:
                raise WrongCluster(
                    f"this cache belongs to an earlier cluster {identity.cluster}, which was created again since: "
                    "start with an empty cache (--set-aside)"
                )
            await _require_newest_copy(etcd, index, ARENA_KEY % identity.number)
            return identity
        number = await take_arena_number(etcd)
    except Unavailable:
        if identity is None:
            raise
        return identity  # its calls wait for etcd, and an unmount can rescue its files
    identity = Identity(me.cluster, cluster.cluster_id, me.node, incarnation, number)
    with index.transaction():
        state.set_identity(identity)
    index.begin_numbers(number << NUMBER_BITS | int(incarnation, 16) & START_MASK)
    return identity


async def _require_newest_copy(etcd: Etcd, index: Index, key: bytes) -> None:
    """Refuses an arena from an old copy on the disk. It would assign inode numbers again, and repeat changes."""
    if not (earlier := earlier_ids(index)):
        return
    kv, _ = await etcd.get(key)
    txn = Txn().require_revision(key, kv.revision).put(key, (own := arena_id(index)).encode())
    is_newest = kv.value is None or kv.value.decode(errors="replace") in (*earlier, own)
    if not (is_newest and (await etcd.txn(txn)).succeeded):
        raise WrongCluster(
            "this cache is older than the last mount of its node, as after a restore from an image: "
            "start with an empty cache (--set-aside)"
        )


def require_same_node(identity: Identity, me: JoinRequest) -> None:
    """Raises WrongCluster if the arena belongs to another cluster or node than requested."""
    for kind, own, wanted, remedy in (
        ("cluster", identity.cluster, me.cluster, "mount it in that cluster"),
        ("node", identity.node, me.node, f"mount it with --node {identity.node}"),
    ):
        if own != wanted:
            raise WrongCluster(
                f"this cache belongs to {kind} {own}, not {wanted}: "
                f"{remedy}, or start with an empty cache (--set-aside)"
            )


def cluster_creation(created: ClusterRecord, *, is_restored: bool = False) -> Txn:
    """Returns the transaction that creates a cluster, unless etcd has one."""
    txn = Txn().require_absent(FORMAT_KEY).put(FORMAT_KEY, encode(created))
    for key, value in root_record(os.getuid(), os.getgid(), time.time_ns()).items():
        txn.put(key, encode(value))
    if is_restored:  # the nodes restore the namespace, without files that were deleted
        return txn.put(IMPORTED_KEY, b"done")
    # otherwise replicator.cluster.names.restoring writes it
    return txn.put(HISTORY_KEY, encode(HistoryRecord(uuid.uuid4().hex[:12])))


async def _find_or_create(etcd: Etcd, cluster_id: str | None) -> ClusterRecord:
    """Reads the cluster's record, or creates the cluster.

    *cluster_id*: from an arena that was in this cluster. If the record is missing, etcd has lost its data, and the
    cluster is created again with the same id.
    """
    created = ClusterRecord(FORMAT, cluster_id or uuid.uuid4().hex)
    txn = cluster_creation(created, is_restored=cluster_id is not None)
    txn.get(FORMAT_KEY, on_failure=True)
    result = await etcd.txn(txn)
    if result.succeeded:
        return created
    kv = result.found[0][0]
    found = decode(ClusterRecord, kv.key, kv.value or b"")
    if found.format < FORMAT:
        raise OutdatedCluster(
            f"the cluster uses the old format {found.format} in etcd: unmount all nodes, and mount them again"
        )
    if found.format > FORMAT:
        raise unknown_format(found.format)
    return found


async def restore_cluster(etcd: Etcd, identity: Identity, last_number: int) -> None:
    """Creates the cluster's record again if etcd has lost it.

    *last_number*: the highest number of a known arena. Raises EtcdError.
    """
    await _find_or_create(etcd, identity.cluster_id)
    number, txn = await _read_last_number(etcd)
    if number < last_number:
        await etcd.txn(txn.put(MOUNTS_KEY, b"%d" % (last_number + SPARE_NUMBERS)))


async def _require_free_name(etcd: Etcd, node: str, incarnation: str) -> None:
    kv, _ = await etcd.get(node_key(node))
    if kv.value is None:
        return
    record = decode(NodeRecord, kv.key, kv.value)
    if record.incarnation != incarnation:
        where = f" (at {record.address})" if record.address else ""
        raise MemberInTheWay(
            f"the cluster already has a node {node}{where}: choose another name with --node; "
            "if that node is dead, try again when its lease has ended"
        )


async def read_members(etcd: Etcd) -> dict[str, NodeRecord]:
    members = {}
    for kv in (await etcd.get_range(*below(NODES)))[0]:
        with contextlib.suppress(BadRecord):  # replicator.cluster.membership reports it
            name = kv.key.removeprefix(NODES).decode(errors="replace")
            members[name] = decode(NodeRecord, kv.key, kv.value or b"")
    return members


def is_too_old(record: NodeRecord) -> bool:
    return not record.release or bool(re.match(r"0\.[2-7]\.", record.release))  # 0.1.0 names none


def describe_old_nodes(members: Mapping[str, NodeRecord], me: str) -> str:
    """Names the other nodes that this release cannot work with, and the remedy; "" if there are none."""
    names = sorted(name for name, record in members.items() if name != me and is_too_old(record))
    if not names:
        return ""
    others = f" (and {len(names) - 1} more)" if len(names) > 1 else ""
    return (
        f"node {names[0]}{others} runs ckptfs {members[names[0]].release or '0.1.0'}, which does not work with this "
        "release: upgrade such nodes to 0.9.0 first (docs/changelog.md), or unmount all nodes"
    )


def require_recent_releases(members: Mapping[str, NodeRecord], me: str) -> None:
    if problem := describe_old_nodes(members, me):
        raise MemberInTheWay(problem)


async def _read_last_number(etcd: Etcd) -> tuple[int, Txn]:
    """Returns the number of the arena that joined last, and a transaction that requires that none has joined since."""
    kv, _ = await etcd.get(MOUNTS_KEY)
    return int(kv.value or b"0"), Txn().require_revision(MOUNTS_KEY, kv.revision)


async def take_arena_number(etcd: Etcd) -> int:
    for _ in range(ATTEMPTS):
        last, txn = await _read_last_number(etcd)
        if last + 1 >= MAX_ARENAS:
            raise WrongCluster(
                f"nodes have joined the cluster {last} times with an empty cache, which is the maximum: "
                "create a new cluster"
            )
        if (await etcd.txn(txn.put(MOUNTS_KEY, b"%d" % (last + 1)))).succeeded:
            return last + 1
    raise EtcdError("too many nodes are joining at the same time: try again")
