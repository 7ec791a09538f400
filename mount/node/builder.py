"""Builds the parts of a worker and connects them.

Invariants:
- Each stage creates all of its parts in its constructor, from the stages before it. References in the other direction
  are listed in mount.node.cycles.
- Building starts no task and sends no request.
"""

from __future__ import annotations

import importlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from fs.posix.vfs import Vfs
from fs.posix.xattrs import VirtualXattrs
from mount.node.cache import Cache
from mount.node.core import Core
from mount.node.cycles import Cycles
from mount.node.kind import LocalMount, MountKind
from mount.node.resources import Resources
from mount.node.tiers import Tiers

if TYPE_CHECKING:
    from mount.node.cluster.joining import ClusterAccess
    from mount.node.uploads import Uploads


@dataclass(frozen=True)
class WorkerParts:
    """A worker. Call `kind.recover`, then `core.kernel.connect`, then `kind.start`."""

    core: Core
    cache: Cache | None
    uploads: Uploads | None
    kind: MountKind
    vfs: Vfs


def build_worker(resources: Resources, access: ClusterAccess | None = None) -> WorkerParts:
    """Builds core, cache, uploads and cluster, as far as the mount has them, and the vfs on top."""
    cycles, in_cluster = Cycles(), access is not None
    core = Core(resources, cycles, 0 if access is None else access.identity.number)
    if resources.store is None and not in_cluster:
        local = LocalMount(core)
        vfs = Vfs(core.index, local.catalog, core.open_files, resources.fault)
        return _finish(WorkerParts(core, None, None, local, vfs), cycles)

    cache = Cache(core, cycles, in_cluster=in_cluster)

    uploads = None
    if resources.claim is not None:
        from mount.node.uploads import Uploads

        uploads = Uploads(core, cache, cycles, in_cluster=in_cluster)

    kind: MountKind
    cluster = None
    if access is not None:
        from mount.node.cluster.node import ClusterNode

        kind = cluster = ClusterNode(core, cache, uploads, access, cycles)
    elif uploads is not None:
        from mount.node.durable_mount import DurableMount

        kind = DurableMount(core, cache, uploads, cycles)
    else:
        from mount.node.read_only_mount import ReadOnlyMount

        kind = ReadOnlyMount(core, cache, cycles)

    tiers = Tiers(core, cache, uploads, cluster)
    cycles.cache_owner.bind(tiers)
    cycles.scrub_owner.bind(tiers)
    durability = None if uploads is None else uploads.durability
    vfs = Vfs(
        core.index,
        kind.catalog,
        core.open_files,
        resources.fault,
        cache.manager,
        VirtualXattrs(core.index, core.open_files, durability, kind.states, tiers.persist),
        tiers,
        None if uploads is None else uploads.key_checks,
    )
    return _finish(WorkerParts(core, cache, uploads, kind, vfs), cycles)


def _finish(parts: WorkerParts, cycles: Cycles) -> WorkerParts:
    cycles.vfs.bind(parts.vfs)
    cycles.on_name_removed.bind(parts.vfs.on_name_removed)
    cycles.require_closed()
    return parts


def import_stages(settings: dict[str, Any]) -> None:
    """Imports the stages of a mount with these settings in advance, and no others, because imports are slow."""
    if settings["cluster"]:
        importlib.import_module("mount.node.cluster.node")
    elif settings["durable"] and settings.get("read_only"):
        importlib.import_module("mount.node.read_only_mount")
    elif settings["durable"]:
        importlib.import_module("mount.node.durable_mount")
