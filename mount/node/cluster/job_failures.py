"""Knows whether the job on this node has noticed a failure.

A node without power and one behind a broken link are equally silent. Only the job can tell them apart: it waits for the
one, and fails or regroups without the other.
"""

import contextlib
import math
from collections import deque
from pathlib import Path

import trio

from fs.fuse.exit_status import read_proc
from fs.fuse.exits import age_s, process_of
from fs.threads import run_in_thread
from mount.node.core import Core

MAX_CALLERS = 256
RANK_VARIABLE = b"TORCHELASTIC_RESTART_COUNT="


class JobFailures:
    """Implements replicator.cluster.probes.JobSigns. `given_up_s`: when the launcher last gave up the silent nodes."""

    def __init__(self, core: Core) -> None:
        self.given_up_s = -math.inf
        self._journal = core.own_files.journal
        self._calls = core.kernel.calls
        self._callers: deque[int] = deque(maxlen=MAX_CALLERS)

    def note_callers(self) -> None:
        """Remembers the threads that wait for the mount. Call it when a process looks into a directory."""
        self._callers.extend({one.pid for one in self._calls.requests.values()} - {*self._callers})

    def has_failed(self, since_s: float) -> bool:
        since_ns = self._journal.now_ns() - (trio.current_time() - since_s) * 1e9
        return self.given_up_s > since_s or self._journal.failed_ns > since_ns

    async def has_regrouped(self, since_s: float) -> bool:
        self.note_callers()
        # a process that waits in a page fault can block /proc
        with trio.move_on_after(1):
            youngest_s = await run_in_thread(
                youngest_rank_s, list(self._callers), abandon_on_cancel=True
            )
            return youngest_s < trio.current_time() - since_s
        return False


def youngest_rank_s(threads: list[int]) -> float:
    """Returns the age of the youngest rank that these threads belong to, or descend from.

    torchrun starts its ranks only when all nodes with which it continues have met.
    """
    youngest_s = math.inf
    for thread in threads:
        rank, process = 0, process_of(thread)
        with contextlib.suppress(OSError, IndexError):  # it has ended, or belongs to another user
            while RANK_VARIABLE in (variables := Path(f"/proc/{process}/environ").read_bytes()):
                parent = int(read_proc(f"{process}/stat").rpartition(b")")[2].split()[1])
                rank, process = process, parent
            if rank and b"CKPTFS_DIR=" in variables:  # else it is the orphan of a rank
                youngest_s = min(youngest_s, age_s(rank) or math.inf)
    return youngest_s
