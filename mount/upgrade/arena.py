"""Converts the arena of an earlier release before it is mounted."""

import json
import logging
from collections.abc import Callable
from pathlib import Path

import trio

from fs.metadata.database import SCHEMA_VERSION, read_version
from mount.config.settings import Settings, parse_cluster, wants_tls
from mount.upgrade import index_3
from mount.upgrade.node_3 import copy_node
from replicator.cluster.cluster_state import Identity, WrongCluster
from replicator.cluster.etcd import Etcd
from replicator.cluster.joining import JoinRequest, require_same_node
from replicator.cluster.schema import prefix_of

log = logging.getLogger("ckptfs.upgrade")

ETCD_TIMEOUT_S = 10.0


def convert_arena(
    run_dir: Path, settings: Settings | None, on_progress: Callable[[], None] = lambda: None
) -> None:
    """Converts the index in a locked run directory, if it is from an earlier release. Raises CkptfsError.

    *settings*: of the new mount; the arena of a cluster node needs them.
    """
    path = run_dir / "index/index.sqlite"
    if read_version(path) != index_3.OLD_VERSION:
        return
    with index_3.replacing(path) as index:
        note = index_3.old_note(index, "cluster")
        if note is None:
            index_3.copy_single_mount(index)
        else:
            identity = Identity(*json.loads(note))
            etcd = _connect(identity, settings)
            trio.run(copy_node, index, run_dir / "arena/data", identity, etcd, on_progress)
    log.info("converted %s from version %d to %d", path, index_3.OLD_VERSION, SCHEMA_VERSION)


def _connect(identity: Identity, settings: Settings | None) -> Etcd:
    if settings is None or not settings.cluster:
        raise WrongCluster(
            f"this cache belongs to node {identity.node} of cluster {identity.cluster}: mount it with --cluster"
        )
    endpoints, cluster = parse_cluster(settings.cluster)
    require_same_node(identity, JoinRequest(cluster, settings.node))
    certificates = Path(settings.tls) if wants_tls(settings.cluster) else None
    return Etcd(endpoints, prefix_of(cluster), certificates=certificates, give_up_s=ETCD_TIMEOUT_S)
