"""Handlers of nodes, whatif and the rules of a cluster."""

import logging

import msgspec
import trio

from fs.checkpoints.names import ASIDE
from fs.errors import CkptfsError
from fs.policy.rules import Rule
from fs.types import NO_INODE
from mount.node.cluster.dead_members import dead_members
from mount.node.commands.job import Job
from mount.node.commands.paths import PAGE_ENTRIES, key_of, walk
from mount.node.node import Node
from mount.node.reports.status import cluster_status
from mount.node.reports.unreplicated import (
    current_paths,
    find_unreplicated,
    first_reports,
)
from mount.node.warnings import copy_warnings
from mount.protocol.answers import MAX_LISTED, NodesAnswer, RulesAnswer, WhatifAnswer
from mount.protocol.requests import ALL_NODES, NodesRequest, RulesRequest, WhatifRequest
from replicator.cluster.etcd import EtcdError

log = logging.getLogger("ckptfs.cluster")

WHATIF_LISTED = 1000


async def do_rules(node: Node, request: RulesRequest, job: Job) -> RulesAnswer:
    access = node.require_cluster().access
    new_rules = msgspec.convert(request.rules, list[Rule] | None)
    shared = await access.rules.answer(access.etcd, new_rules)
    return msgspec.convert(msgspec.to_builtins(shared), RulesAnswer)


async def do_nodes(node: Node, request: NodesRequest, job: Job) -> NodesAnswer:
    """Describes the members. The answer also lists the first files that are on fewer nodes than configured."""
    cluster = node.require_cluster()
    nodes = {
        name: {
            "address": record.address,
            "version": record.release or "0.1.0",
            "domain": record.domain,
            "arena_bytes": record.arena_bytes - record.disk_bytes,
            "used_bytes": record.used_bytes - record.disk_used_bytes,
            "to_copy_bytes": record.lag_bytes,
            "leaving": record.leaving,
            "refuses_bytes": record.refuses_bytes,
            "here": name == cluster.node,
        }
        | (
            {"disk_bytes": record.disk_bytes, "disk_used_bytes": record.disk_used_bytes}
            if record.disk_bytes
            else {}
        )
        for name, record in sorted(cluster.names.membership.members.items())
    }
    unreplicated: list[int] = []
    if node.uploads is None and cluster.replicas.report.summary.few_files:
        metadata, after = cluster.names.metadata, NO_INODE
        while len(unreplicated) < MAX_LISTED and (
            page := metadata.cache.stored(after, PAGE_ENTRIES)
        ):
            inos = [metadata.inodes.node(record.ino) for record in page]
            unreplicated += filter(node.copies.needs_replicas, inos)
            after = page[-1].ino
            await trio.lowlevel.checkpoint()
        # other nodes may have copied them in the meantime
        unreplicated = await find_unreplicated(node, unreplicated)
    status = {"nodes": nodes, "warnings": copy_warnings(node), **cluster_status(node, cluster)}
    status["dead"] = await dead_members(cluster, node.core.tree.now_ns())
    status["lost_nodes"] = sorted(cluster.names.membership.lost)
    status["silent_nodes"] = sorted(cluster.names.membership.silent_s())
    return NodesAnswer(status=status, unsaved=first_reports(node, unreplicated))


async def do_whatif(node: Node, request: WhatifRequest, job: Job) -> WhatifAnswer:
    """Lists the files that would be lost without some nodes, and without those that do not answer."""
    excluded = set(request.nodes)
    cluster = node.require_cluster()
    if request.below:
        await walk(node.vfs, request.below)
    membership, roll_call = cluster.names.membership, cluster.roll_call
    if ALL_NODES in excluded - set(membership.members):
        excluded = excluded - {ALL_NODES} | set(membership.members)
    unknown = excluded - set(membership.members)
    if unknown:
        names = ", ".join(sorted(unknown))
        raise CkptfsError(f"no such node: {names} (`ckptfs nodes` lists them)")
    sizes: dict[str, int] = {}
    is_known = True
    try:
        files = await cluster.replicas.report.read()
        await roll_call.call({arena: file.record for file in files for arena in file.copies})
        live = set(membership.arenas)
        left = {arena for arena, name in membership.arenas.items() if name not in excluded}
        left -= roll_call.silent
        sizes = {
            path: record.size
            for path, record, copies in files
            if copies & live and not copies & left
        }
        for writer in await cluster.replicas.marks.read():
            if writer.arena in live - left:
                sizes.setdefault(writer.key, 0)  # only its node knows the size
    except EtcdError as error:
        log.info("whatif knows only this node's files: %s", error)
        is_known = excluded == {cluster.node}
    if cluster.node in excluded:
        await node.copies.look_up(cluster.handover.stored_only_on(set(membership.members)))
        silent = {name for arena, name in membership.arenas.items() if arena in roll_call.silent}
        for ino in cluster.handover.stored_only_on(excluded | silent):
            attr = node.vfs.index.attr(ino)
            for path in current_paths(node, [ino]):
                sizes[path] = 0 if attr is None else attr.size
        for ino in cluster.handover.open_for_writing():
            sizes |= dict.fromkeys(current_paths(node, [ino]), node.vfs.getattr(ino).size)
    sizes = {path: size for path, size in sizes.items() if not path.startswith(ASIDE + "/")}
    below = f"{key_of(request.below)}/".lstrip("/")
    sizes = {path: size for path, size in sizes.items() if f"{path}/".startswith(below)}
    if not sizes and not is_known:
        raise CkptfsError(
            "cannot tell which files other nodes have: etcd does not answer; see `ckptfs status`"
        )
    paths = sorted(sizes)[:WHATIF_LISTED]
    return WhatifAnswer(len(sizes), sum(sizes.values()), paths)
