"""Keeps files from exceeding the memory limit of the job that writes them.

The kernel charges a page of the arena to the cgroup of the process that allocates it: the writer with passthrough, and
the worker in the plain lane. The charge lasts as long as the page, so it also kills each restart of a job.

Invariants:
- A writer gets passthrough only if each of its limits has room for the whole arena, besides the job's own memory.
  So no prediction of a file's size is needed. A writer with unknown limits gets the plain lane.
- A limit that also covers the worker does not count: it is charged in both lanes.
- The bytes that are already charged to a job are never overestimated. A new worker assumes none.
"""

import logging
import time
from collections import OrderedDict
from typing import NamedTuple

from fs.cache.arena import Arena
from fs.types import BLOCK_BYTES
from mount.system import memory

log = logging.getLogger("ckptfs.session")

FRESH_S = 1.0  # how long the limits of a cgroup are used
MAX_CGROUPS = 256
MAX_FILES = 2048  # whose charges are remembered


class _Verdict(NamedTuple):
    """*limited*: the cgroups with a limit. *obstacle*: why the writer gets no passthrough; "" if it does."""

    at_s: float
    limited: tuple[str, ...]
    obstacle: str


class _ChargedFile(NamedTuple):
    """A backing file, by its inode number in the arena, whose pages count towards the cgroups *limited*."""

    backing_ino: int
    limited: tuple[str, ...]


class JobCharges:
    """Decides which writers may be charged for their files in *arena* (fs.fuse.session.ChargePolicy)."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._verdicts: OrderedDict[memory.Cgroup | None, _Verdict] = OrderedDict()
        self._files: OrderedDict[int, _ChargedFile] = OrderedDict()
        self._own = memory.cgroup_of("self")

    def may_charge(self, pid: int, ino: int) -> bool:
        """Returns whether thread *pid* (0: in another PID namespace) may allocate the pages of a file."""
        self._files.pop(ino, None)
        if self._own is None:
            return True  # the kernel has no cgroups
        cgroup = memory.cgroup_of(str(pid)) if pid else None
        if cgroup == self._own:
            return True
        verdict = self._verdicts.get(cgroup)
        if verdict is None or time.monotonic() - verdict.at_s > FRESH_S:
            verdict = self._renew(cgroup, verdict)
        if verdict.limited and not verdict.obstacle:
            status = self._arena.stat(ino)
            if not status.st_blocks:
                self._files[ino] = _ChargedFile(status.st_ino, verdict.limited)
                if len(self._files) > MAX_FILES:
                    self._files.popitem(last=False)
        return not verdict.obstacle

    def _renew(self, cgroup: memory.Cgroup | None, before: _Verdict | None) -> _Verdict:
        verdict = self._verdicts[cgroup] = self._judge(cgroup)
        self._verdicts.move_to_end(cgroup)
        if len(self._verdicts) > MAX_CGROUPS:
            self._verdicts.popitem(last=False)
        if verdict.obstacle and (before is None or not before.obstacle):
            log.warning("%s (docs/sizing.md)", verdict.obstacle)
        return verdict

    def _judge(self, cgroup: memory.Cgroup | None) -> _Verdict:
        now_s = time.monotonic()
        assert self._own is not None
        limits = None if cgroup is None else memory.separate_limits(cgroup, self._own)
        if limits is None:
            obstacle = (
                "cannot see the memory limit of a writer, so its files use the slower plain I/O path: "
                "run ckptfs in the host's PID and cgroup namespaces, or set ignore_job_limits"
            )
            return _Verdict(now_s, (), obstacle)
        arena_bytes = self._arena.space().size_bytes if limits else 0
        for limit in limits:
            room_bytes = limit.free_bytes
            if room_bytes < arena_bytes:
                room_bytes += self._charged_bytes(limit.path)
            if room_bytes < arena_bytes:
                obstacle = (
                    f"the memory limit of {limit.path} leaves {room_bytes >> 20} MiB for a cache of "
                    f"{arena_bytes >> 20} MiB, so its files use the slower plain I/O path: "
                    "raise the limit to avoid that"
                )
                return _Verdict(now_s, (), obstacle)
        return _Verdict(now_s, tuple(limit.path for limit in limits), "")

    def _charged_bytes(self, path: str) -> int:
        """Returns how much of the arena is known to count towards the cgroup *path*. Forgets freed files."""
        charged_bytes = 0
        for ino, file in list(self._files.items()):
            if path not in file.limited:
                continue
            try:
                status = self._arena.stat(ino)
            except FileNotFoundError:
                status = None
            if status is None or status.st_ino != file.backing_ino:
                del self._files[ino]
            else:
                charged_bytes += status.st_blocks * BLOCK_BYTES
        return charged_bytes
