"""Describes the problems that the operator should solve: one line each, with cause and remedy."""

import math
import time
from functools import partial

from fs.checkpoints.records import RefusalReport
from fs.metadata.paths import paths_above
from mount.node.memory_warnings import memory_warnings
from mount.node.node import Node
from mount.protocol.permissions import HIDDEN, caller, visible
from replicator.writeback.others.bucket_watch import BucketWatch
from replicator.writeback.transfer.collisions import collision_warnings

# free share of the index below which the status warns; below a fifth, the largest user cannot create files
LOW_METADATA = 0.3
SHOWN_S = 86_400.0  # a recovery is a warning until the job's next save, and at most for so long
RELAYED_S = 30.0  # `ckptfs run` needs this time to print it, however soon the job saves
MAX_WARNINGS = 3
SILENT_S = 15.0


def all_warnings(node: Node, run: str = "") -> list[str]:
    """Returns the warnings that the caller may see: those of the mount, and of the files at or below the key *run*."""
    found = memory_warnings(node) + _metadata_warnings(node)
    if not node.core.only_reads_store:
        found += node.core.kernel.warnings()
    return found + keeper_warnings(node, run) + copy_warnings(node, run)


def copy_warnings(node: Node, run: str = "") -> list[str]:
    """Returns the problems of the object store and of the cluster."""
    found, is_manager = [node.coordinator.problem], caller.get().is_manager
    store = node.core.resources.store
    if store is not None and (silent_s := store.silent_for_s()) > SILENT_S:
        found.append(
            f"the store {store.describe()} has left requests unanswered for {silent_s:.0f} s, so uploads wait: "
            "check whether it hangs or is overloaded"
        )
    elif store is not None and node.core.resources.is_job and (outage := store.failing()):
        silent_s = time.monotonic() - outage.first_s
        if outage.is_silent and silent_s > 2 * SILENT_S:
            found.append(
                f"the store {store.describe()} has been unreachable for {silent_s:.0f} s, so uploads wait: "
                "check its endpoint and the network"
            )
    if (uploads := node.uploads) is not None:
        found += uploads.claim.ownership.warnings()
        if is_manager and time.monotonic() < uploads.claim.ownership.created_s + SHOWN_S:
            found += uploads.claim.ownership.inherited
        found += uploads.object_check.warnings(with_name=is_manager)
        found += unshown_warnings(node, run)
        found.append(uploads.publisher.safe.problem)
        found += collision_warnings(node.core.index, partial(_may_see, node), run)
    if (cluster := node.cluster) is not None:
        found += cluster.health.warnings() + cluster.health.copy_errors()
        found += cluster.health.waits() + cluster.health.waiting_processes()
        found += cluster.names.metadata.inodes.lost_lines.warnings(partial(_may_see, node), run)
    return [text for text in found if text]


def unshown_warnings(node: Node, run: str) -> list[str]:
    """Returns the warnings about objects at or below a key that have no name in the mount, if this node publishes."""
    if not isinstance(watch := node.store_watch, BucketWatch):
        return []
    return watch.warnings(run, with_name=caller.get().is_manager)


def _may_see(node: Node, key: str) -> bool:
    return caller.get().is_manager or visible(key, node.core.index, "key") != HIDDEN


def _metadata_warnings(node: Node) -> list[str]:
    index = node.core.index
    used_bytes, free_bytes = index.used_bytes(), max(0, index.free_bytes())
    if free_bytes >= (used_bytes + free_bytes) * LOW_METADATA:
        return []
    percent, first = 100 * used_bytes // (used_bytes + free_bytes), index.use()[0]
    text = f"the space for names and extended attributes is {percent} % full; user {first.uid} uses most of it"
    remedy = "delete files or attributes, or remount with a larger --size"
    if node.cluster is not None:
        remedy += " (etcd's --quota-backend-bytes is a limit as well)"
    return [f"{text}, with {first.files} files; {remedy}"]


def visible_refusals(node: Node, run: str) -> list[RefusalReport]:
    """Returns why saves at or below a key have stayed after a failure, the warnings last."""
    refusals = node.keeping.notes.refusals
    return [one for one in refusals if run in paths_above(one.path) and _may_see(node, one.path)]


def keeper_warnings(node: Node, run: str) -> list[str]:
    """Returns the keeper's advice, and the recent recoveries."""
    notes, may_see = node.keeping.notes, partial(_may_see, node)
    # the notes are some seconds old, which is too late at the end of a job
    keeper = node.keeper
    advice = keeper.advice.warnings() if keeper and keeper.book.is_open else notes.warnings
    advice = [(path, text) for path, text in advice if run in paths_above(path)]
    over_s = RELAYED_S if node.core.resources.is_job else -math.inf
    reports = [
        report
        for report in notes.reports
        if time.time() - report.at_ns / 1e9 < (over_s if report.is_over else SHOWN_S)
        and any(run in paths_above(path) for path in (report.path, *report.paths))
    ]
    found = [f"{path or './'}: {text}" for path, text in advice if may_see(path)]
    for refusal in visible_refusals(node, run)[-MAX_WARNINGS:]:
        if refusal.is_warning:
            found.append(f"{refusal.path or './'}: the last save stays: {refusal.reason}")
    for report in reports[-MAX_WARNINGS:]:
        if all(map(may_see, (report.path, *report.paths))):
            when = time.strftime("%H:%M:%S", time.localtime(report.at_ns / 1e9))
            saved = time.strftime("%H:%M:%S", time.localtime(report.saved_ns / 1e9))
            aside = f"; moved to {report.folder}: {', '.join(report.paths)}" if report.paths else ""
            resumes = f"until that run saves again, it resumes from {report.path}, saved at {saved}"
            outcome = resumes if report.path else "no earlier save is known"
            found.append(f"a save was undone at {when} after {report.cause}: {outcome}{aside}")
    if more := len(reports[:-MAX_WARNINGS]):
        found.append(
            f"earlier recoveries in the last day: {more}; `ckptfs status --json` lists them"
        )
    if missing_bytes := node.core.open_files.pins.given_up_bytes:
        found.append(
            f"checkpoints were deleted before they were uploaded or replicated, because {missing_bytes >> 20} MiB "
            "of RAM were missing: mount with a larger --size, or save less often"
        )
    return found
