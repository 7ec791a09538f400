"""Describes a lack of memory or of disk space: one line each, with the cause and the size that is needed.

Invariant: the text for one problem changes only in its digits, because `ckptfs run` prints each text once.
"""

import os
import shlex
from pathlib import Path

from fs.cache.local_disk.overflow import UNSAVED
from fs.cache.room import Cause
from fs.cache.space.shortages import Outcome
from mount.node.node import Node
from mount.system import memory

LOW_SPACE = 0.05  # free share of the arena below which the status warns

_EVENTS: dict[Outcome, str] = {
    "waited": "a save had to wait for memory",
    "overflowed": "a save did not fit into memory, and went to the store's filesystem, which is slower",
    "failed": "a write has failed for lack of memory (ENOSPC)",
}


def memory_warnings(node: Node) -> list[str]:
    """Returns the present problems of RAM and disk, and those that writers had in the last minutes."""
    return _full_warnings(node) + _shortage_warnings(node) + _disk_warnings(node)


def _limit_and_remedy(cause: Cause, arena: Path) -> tuple[str, str]:
    if cause == "filesystem":
        top = next(filter(os.path.ismount, (arena, *arena.parents)), arena)
        return str(top), f"free or enlarge {top}, or set CKPTFS_RUN_DIR to a larger tmpfs"
    if cause == "cgroup":
        return "the job's memory limit", "raise the job's memory limit (Slurm: --mem)"
    if cause == "node":
        return "the node's free RAM", "free RAM on this node, or use more nodes"
    return "--size", "remount with a larger --size"


def _full_warnings(node: Node) -> list[str]:
    arena = node.vfs.arena
    space = arena.space()
    # with an overflow, a full arena matters only when a writer notices it
    if space.free_bytes >= space.size_bytes * LOW_SPACE or arena.overflow is not None:
        return []
    percent = 100 - 100 * space.free_bytes // space.size_bytes
    _, remedy = _limit_and_remedy(arena.room.cause, arena.root)
    if node.cache is None:
        return [f"the cache is {percent} % full: delete files, or {remedy}"]
    if not node.cache.manager.evictor.has_memory_pressure:
        return []  # normal: the rest are files that can be evicted at any time
    text = f"the cache is {percent} % full of files that cannot be evicted (not copied yet, open or pinned)"
    return [f"{text}, so writers wait: delete files, or {remedy}"]


def _shortage_warnings(node: Node) -> list[str]:
    if node.cache is None:
        return []
    arena, lines = node.vfs.arena, []
    for outcome, shortage in node.cache.manager.admission.shortages.recent().items():
        limit, remedy = _limit_and_remedy(shortage.room.cause, arena.root)
        if shortage.room.cause == "size":
            size, remedy = node.core.settings.size.strip(), "pass a larger --size"
            if size.endswith("%") and memory.memory_limit_bytes() < memory.meminfo()["MemTotal"]:
                limit = f"the job's memory limit, of which files get {size},"
                remedy = f"raise that limit (Slurm: --mem), or {remedy}"
        lines.append(
            f"{_EVENTS[outcome]}: {limit} leaves {shortage.room.size_bytes >> 20} MiB for files, and they need at "
            f"least {-(-shortage.needed_bytes >> 20)} MiB; {remedy}"
        )
    if arena.overflow is not None and arena.overflow.last_error and lines:
        lines.append(
            f"{os.path.dirname(arena.overflow.path)} cannot take the files that do not fit into memory "
            f"({arena.overflow.last_error}): check its free space and its permissions"
        )
    if arena.overflow is not None and (left := arena.overflow.left_behind):
        names = ",".join(sorted(left))
        paths = shlex.quote(os.path.dirname(arena.overflow.path))
        paths += f"/{{{names}}}" if len(left) > 1 else f"/{names}"
        lines.append(
            f"an earlier job has left {-(-sum(left.values()) >> 20)} MiB of files that may not be in the store, in "
            f"{paths}/{UNSAVED}; to free their space, run outside of the job: rm -r {paths}"
        )
    return lines


def _disk_warnings(node: Node) -> list[str]:
    disk, found = node.vfs.arena.disk, []
    if disk is None or disk is node.vfs.arena.overflow or node.cache is None:
        return []
    path = os.path.dirname(disk.path)
    if disk.problem:
        found.append(
            f"the disk {path} gets no new files ({disk.problem}), so they must fit into RAM: repair it; "
            "if its directory is gone, mount again"
        )
    elif disk.is_full:
        found.append(
            f"the disk {path} is full of files that cannot be evicted: delete files, free space there, or remount "
            "with a larger --disk-size"
        )
    if not node.core.has_copies and (count := node.cache.scrubber.status()["not_repaired"]):
        found.append(
            f"files that cannot be read from the disk {path}, and have no other copy: {count}; `ckptfs logs` names them"
        )
    return found
