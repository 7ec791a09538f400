"""Gives directories the node ids that their paths had in this node's earlier cluster (fs.fuse.kernel_state).

Invariant: this ends before the kernel gets an answer, so it knows each directory by one node id.
"""

import stat
from collections import defaultdict, deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from fs.types import ROOT_INO
from replicator.cluster.names.model.records import name_key
from replicator.cluster.names.requests.transactions import KEYS_PER_READ

if TYPE_CHECKING:
    from replicator.cluster.names.cluster_metadata import ClusterMetadata


async def keep_node_ids(
    names: ClusterMetadata,
    directories: list[tuple[int, bytes, int]],
    on_progress: Callable[[], None],
) -> None:
    """*directories*: the earlier node id of the parent, the name, and the earlier node id. Waits for etcd."""
    inodes, children = names.inodes, defaultdict(list)
    for parent, name, node in directories:
        children[parent].append((parent, name, node))
    wanted = deque(children[ROOT_INO])
    while wanted:
        part = [wanted.popleft() for _ in range(min(len(wanted), KEYS_PER_READ))]
        places = {(inodes.ino(parent), name): node for parent, name, node in part}
        await names.catalog.access.read(map(name_key, places))
        for place, node in places.items():
            if (attr := inodes.index.lookup(*place)) is not None and stat.S_ISDIR(attr.mode):
                inodes.renumber_directory(place, attr, node)
                wanted += children[node]
        on_progress()
