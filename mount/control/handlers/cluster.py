"""Handlers of nodes, whatif, drain, `verify --from peers` and `wait --until replicated` on a node of a cluster."""

from __future__ import annotations

import contextlib
import logging
import math
import stat
import time
from collections.abc import Container, Sequence
from functools import partial
from typing import Any

import msgspec
import trio

from fs.cache.manager import CacheManager
from fs.checkpoints.names import ASIDE
from fs.errors import CkptfsError
from fs.integrity.restore_drill import ExpectedFile
from fs.integrity.scrubber import Scrubber
from fs.policy.rules import Rule
from fs.posix.vfs import Vfs
from fs.types import NO_INODE, ROOT_INO, Attr
from fs.upload.durability import LOCAL, REMOTE, WRITING
from mount.control.handlers.cluster_parts import ClusterParts
from mount.control.handlers.files import FileCommands
from mount.control.handlers.restore_drill import RestoreDrillJob
from mount.control.interfaces import NO_STORE
from mount.control.job import Job
from mount.control.paths import PAGE_ENTRIES, key_of, walk
from mount.protocol.answers import (
    DrainAnswer,
    NodesAnswer,
    Notice,
    ProcessedFiles,
    ReplicaProgress,
    RulesAnswer,
    UnsavedReport,
    WaitAnswer,
    WhatifAnswer,
)
from mount.protocol.errors import Unsupported
from mount.protocol.permissions import caller
from mount.protocol.requests import (
    AnswerT,
    DrainRequest,
    NodesRequest,
    Request,
    RulesRequest,
    VerifyRequest,
    WaitRequest,
    WhatifRequest,
)
from replicator.etcd import EtcdError

log = logging.getLogger("ckptfs.cluster")

MAX_LISTED = 20  # files, or warnings, in an answer
WHATIF_LISTED = 1000
POLL_S = 0.1
FEW_FILES = 16  # up to this many files are checked more often
REPLICATED, LOST = "replicated", "lost"


class ClusterCommands(FileCommands):
    """Handlers for a node of a cluster without an object store."""

    drained_state = "on other nodes"

    def __init__(
        self, vfs: Vfs, cache: CacheManager, scrubber: Scrubber, cluster: ClusterParts
    ) -> None:
        super().__init__(vfs, cache, scrubber)
        self._cluster = cluster

    async def run_if_elected(self, request: Request[AnswerT]) -> AnswerT | None:
        """Runs a command as the publishing node. None: this node does not publish."""
        return None

    async def do_rules(self, request: RulesRequest, job: Job) -> RulesAnswer:
        new_rules = msgspec.convert(request.rules, list[Rule] | None)
        shared = await self._cluster.rules.answer(self._cluster.etcd, new_rules)
        return msgspec.convert(msgspec.to_builtins(shared), RulesAnswer)

    async def do_verify(self, request: VerifyRequest, job: Job) -> ProcessedFiles:
        """Tests whether files could be restored from the memory of other nodes alone."""
        if request.source != "peers":
            raise Unsupported(
                "this mount has no object store to compare with; to check copies on other nodes, pass --from peers"
            )
        attr, _ = await walk(self._vfs, request.path)
        locations = self._cluster.locations
        wanted = [
            ExpectedFile(
                key_of(path),
                found.size,
                found.version,
                tuple(locations.replicas(found.ino)),
                locations.digests(found.ino, found.version),
            )
            async for path, found in self._files(request.path, attr, list_store=False)
        ]
        return await RestoreDrillJob(job).read_peers(
            self._cluster.peers, key_of(request.path), wanted
        )

    # files

    def state_of(self, attr: Attr) -> str:
        """Returns the state of a file as one word; "" for anything but regular files.

        writing: open for writing. local: only on this node, or on fewer nodes than configured. replicated: on as many
        nodes as configured. remote: only on other nodes, and on too few. lost: on no live node.
        """
        if not stat.S_ISREG(attr.mode):
            return ""
        if self._vfs.open_files.has_writers(attr.ino):
            return WRITING
        replication = self._cluster.locations.state(attr.ino)
        if not attr.cached and attr.size and not replication.live:
            return LOST
        if self._has_replicas(attr):
            return REPLICATED
        return LOCAL if attr.cached else REMOTE

    def _has_replicas(self, attr: Attr) -> bool:
        """Returns whether as many nodes as configured have the file."""
        return not attr.size or self._cluster.locations.state(attr.ino).is_replicated

    async def look_up(self, inos: Sequence[int]) -> None:
        """Asks etcd where the copies of files are."""
        await self._cluster.locations.look_up(inos)

    def copies_of(self, attr: Attr) -> dict[str, Any]:
        """Returns how many other live nodes have all of a file in memory; 0 while it is being written."""
        if not stat.S_ISREG(attr.mode):
            return {}
        is_written = self._vfs.open_files.has_writers(attr.ino)
        live = () if is_written else self._cluster.locations.state(attr.ino).live
        return {"replicas": len(set(live) - {self._cluster.node})}

    def digest_of(self, attr: Attr) -> str | None:
        """Returns the XXH3-128 checksum of the current version in hex, if it is known."""
        digests = self._cluster.locations.digests(attr.ino, attr.version)
        return None if digests is None else digests.whole.hex()

    # the cluster

    def cluster_status(self) -> dict[str, Any] | None:
        cluster, summary = self._cluster, self._cluster.report.summary
        cache, space = cluster.metadata.cache, cluster.etcd_space
        oldest_ns = cache.waiting_since_ns()
        return self._cache_status() | {
            "name": cluster.name,
            "node": cluster.node,
            "etcd": cluster.health.etcd_state(),
            "etcd_used_bytes": 0 if space.status is None else space.status.used_bytes,
            "etcd_quota_bytes": space.quota_bytes or 0,
            "endpoints": cluster.etcd.names,
            "etcd_requests": cluster.etcd.requests,
            "etcd_transactions": cluster.etcd.transactions,
            "etcd_sent_bytes": cluster.etcd.sent_bytes,
            "etcd_watched_bytes": cluster.etcd.watched_bytes,
            "waiting": len(cache),
            "waiting_s": None if oldest_ns is None else max(0.0, time.time() - oldest_ns / 1e9),
            "conflicts": cluster.metadata.settler.conflicts,
            "members": sorted(cluster.membership.members),
            "replicas": cluster.replicas,
            "to_copy_files": cluster.copier.waiting_files,
            "to_copy_bytes": cluster.copier.waiting_bytes(),
            "under_replicated_files": summary.few_files,
            "under_replicated_bytes": summary.few_bytes,
            "lost_files": summary.lost_files,
            "lost_bytes": summary.lost_bytes,
            "lost": summary.lost,
            "degraded": cluster.holders.is_degraded(cluster.replicas),
            "copied_files": cluster.copier.copied_files,
            "peer_sent_bytes": cluster.peer_server.sent_bytes,
            "peer_received_bytes": cluster.peers.received_bytes,
            "is_publishing_node": cluster.leader is not None and cluster.leader.is_here,
        }

    def warnings(self) -> list[str]:
        lost = self._cluster.metadata.inodes.lost_lines.warnings(with_names=caller.get().is_manager)
        return self._cluster.health.warnings() + self._copy_errors() + lost

    def _copy_errors(self, holders: Container[str] | None = None) -> list[str]:
        """Describes failing copies between nodes. *holders*: only copies from these nodes."""
        return [
            f"node {name} cannot copy files from node {holder}: {reason}"
            for name, record in sorted(self._cluster.membership.members.items())
            for holder, reason in sorted(record.unreachable.items())
            if holders is None or holder in holders
        ][:MAX_LISTED]

    def _paths(self, inos: list[int]) -> list[str]:
        self._cluster.paths.invalidate()
        # an open file may have been replaced by another node
        keys = (self._cluster.paths.current_keys(ino) for ino in inos)
        return [found[0] for found in keys if found]

    async def do_nodes(self, request: NodesRequest, job: Job) -> NodesAnswer:
        """Describes the members. The answer also lists the first files that are on fewer nodes than configured."""
        nodes = {
            name: {
                "address": record.address,
                "version": record.release or "0.1.0",
                "domain": record.domain,
                "arena_bytes": record.arena_bytes,
                "used_bytes": record.used_bytes,
                "to_copy_bytes": record.lag_bytes,
                "leaving": record.leaving,
                "refuses_bytes": record.refuses_bytes,
                "here": name == self._cluster.node,
            }
            for name, record in sorted(self._cluster.membership.members.items())
        }
        unreplicated: list[int] = []
        if self._cluster.leader is None and self._cluster.report.summary.few_files:
            metadata, after = self._cluster.metadata, NO_INODE
            while len(unreplicated) < MAX_LISTED and (
                page := metadata.cache.stored(after, PAGE_ENTRIES)
            ):
                inos = [metadata.inodes.node(record.ino) for record in page]
                unreplicated += [ino for ino in inos if not self._is_replicated(ino)]
                after = page[-1].ino
                await trio.lowlevel.checkpoint()
            with contextlib.suppress(EtcdError):  # other nodes may have copied them in the meantime
                unreplicated = await self._find_unreplicated(unreplicated)
        status = {"nodes": nodes, "warnings": self.warnings()} | (self.cluster_status() or {})
        return NodesAnswer(status=status, unsaved=self._first_reports(unreplicated))

    async def do_whatif(self, request: WhatifRequest, job: Job) -> WhatifAnswer:
        """Lists the files that would be lost without some nodes."""
        excluded = set(request.nodes)
        cluster = self._cluster
        unknown = excluded - set(cluster.membership.members)
        if unknown:
            names = ", ".join(sorted(unknown))
            raise CkptfsError(f"no such node: {names} (`ckptfs nodes` lists them)")
        sizes: dict[str, int] = {}
        try:
            left = {
                arena for arena, name in cluster.membership.arenas.items() if name not in excluded
            }
            files, _ = await cluster.report.read()
            live = set(cluster.membership.arenas)
            sizes = {
                path: record.size
                for path, record, copies in files
                if copies & live and not copies & left
            }
            for writer in await cluster.marks.read():
                if writer.arena in live - left:
                    sizes.setdefault(writer.key, 0)  # only its node knows the size
        except EtcdError as error:
            log.info("whatif knows only this node's files: %s", error)
        if cluster.node in excluded:
            await self.look_up(cluster.handover.stored_only_on(excluded))
            for ino in cluster.handover.stored_only_on(excluded):
                attr = self._vfs.index.attr(ino)
                for path in self._paths([ino]):
                    sizes[path] = 0 if attr is None else attr.size
            for ino in cluster.handover.open_for_writing():
                sizes |= dict.fromkeys(self._paths([ino]), self._vfs.getattr(ino).size)
        sizes = {path: size for path, size in sizes.items() if not path.startswith(ASIDE + "/")}
        paths = sorted(sizes)[:WHATIF_LISTED]
        return WhatifAnswer(len(sizes), sum(sizes.values()), paths)

    async def do_drain(self, request: DrainRequest, job: Job) -> DrainAnswer:
        """Copies the files that only this node has to other nodes."""
        timeout_s = self._cluster.drain_s if request.timeout_s is None else request.timeout_s
        await self._vfs.unclosed.flush_logs()
        job.report(partial(self._drain_progress, {}))
        left = await self._cluster.handover.drain(max(0.0, timeout_s))
        return DrainAnswer(self._first_reports(left), len(left), timed_out=bool(left))

    def _drain_progress(self, sent_before: dict[int, int]) -> Notice:
        members = self._cluster.membership.members
        leaving = {name for name, record in members.items() if record.leaving}
        return self._replica_progress(self._cluster.handover.stored_only_on(leaving), sent_before)

    def _replica_progress(self, inos: list[int], sent_before: dict[int, int]) -> ReplicaProgress:
        """Estimates the bytes that other nodes still have to copy. Files of other nodes count until they are whole.

        *sent_before* keeps the first count of each file's sent bytes, which includes its earlier versions.
        """
        left_bytes, copies = 0, max(1, self._cluster.replicas)
        for attr in filter(None, map(self._vfs.index.attr, inos)):
            sent_bytes = self._cluster.peer_server.sent_bytes_of(attr.ino)
            sent_bytes = max(0, sent_bytes - sent_before.setdefault(attr.ino, sent_bytes))
            left_bytes += max(0, attr.size - sent_bytes // copies)
        return ReplicaProgress(self._copy_errors(), len(inos), left_bytes)

    def _first_reports(self, inos: list[int]) -> list[UnsavedReport]:
        """Reports files that are on no other node, or on too few."""
        return [self._report_of(ino) for ino in inos[:MAX_LISTED]]

    # waiting

    async def _inodes_below(self, attr: Attr) -> list[int]:
        """Returns the inodes of the regular files at or below an inode. The root lacks those set aside."""
        if not stat.S_ISDIR(attr.mode):
            return [attr.ino] if stat.S_ISREG(attr.mode) else []
        skipped = (ASIDE.encode() + b"/",) if attr.ino == ROOT_INO else ()
        files = self._files(b"", attr, list_store=True)
        return [found.ino async for path, found in files if not path.startswith(skipped)]

    async def _find_unreplicated(self, inos: list[int]) -> list[int]:
        """Returns those files that are on fewer nodes than configured."""
        left = [ino for ino in inos if not self._is_replicated(ino)]
        inodes = self._cluster.metadata.inodes
        await self._cluster.locations.refresh([inodes.ino(ino) for ino in left])
        return [ino for ino in left if not self._is_replicated(ino)]

    def _is_replicated(self, ino: int) -> bool:
        attr = self._vfs.index.attr(ino)
        return attr is None or not attr.nlink or self.state_of(attr) == REPLICATED

    async def do_wait(self, request: WaitRequest, job: Job) -> WaitAnswer:
        """Waits until as many live nodes as configured have each file at or below a path."""
        if request.until == "durable":
            raise Unsupported(NO_STORE)
        attr, _ = await walk(self._vfs, request.path)
        timeout_s = math.inf if request.timeout_s is None else max(0.0, request.timeout_s)
        left: list[int] = []
        sent_before: dict[int, int] = {}
        job.report(lambda: self._replica_progress(left, sent_before))
        with trio.move_on_after(timeout_s) as scope:
            left = await self._inodes_below(attr)
            # polling, because it depends on members, replicas and files: there is no single event
            while left := await self._find_unreplicated(left):  # noqa: ASYNC110
                await trio.sleep(POLL_S if len(left) > FEW_FILES else POLL_S / 20)
        if not scope.cancelled_caught:
            return WaitAnswer()
        left = [ino for ino in await self._inodes_below(attr) if not self._is_replicated(ino)]
        return WaitAnswer(self._first_reports(left), len(left), timed_out=bool(left))

    def _report_of(self, ino: int) -> UnsavedReport:
        attr, replication = self._vfs.getattr(ino), self._cluster.locations.state(ino)
        path = next(iter(self._paths([ino])), "")
        where = ", ".join(replication.live) or "no live node"
        reason = f"on {len(replication.live)} of {replication.wanted} nodes ({where})"
        if errors := self._copy_errors(replication.live):
            reason += f"; {errors[0]}"
        if self._vfs.open_files.has_writers(ino):
            reason = "open for writing"
        return UnsavedReport(path, attr.size, 0, self.state_of(attr), reason)
