"""Keeps a job that was paused from winning a claim or a lock beside the job that has taken it for dead.

After a pause, opens and new names wait until no other start uses the covered directory (mount.run.claiming.presence).
The kernel grants the locks of a single mount, so they wait at the open of their file.

Invariants:
- The call itself looks at the clock, so it cannot pass before the pause is noticed.
- Calls wait for the store only after a pause, or after the replacement of a worker.
"""

import contextlib
import errno
import logging
import math
import time
from collections import defaultdict
from pathlib import Path

import msgspec
import trio

from fs.errors import FsError
from fs.metadata.paths import ObjectKeys
from fs.safety_times import GAP_S, LOOK_S
from fs.storage.base import StoreError
from fs.storage.boards import DirectoryBoard
from fs.storage.liveness import NEXT_JOB, LifeEvidence, Silence, judge_life
from fs.storage.ownership import Ownership, Replaced
from fs.threads import run_in_thread
from mount.node.coordinator import Coordinator
from mount.protocol.permissions import MOUNT_OWNER
from mount.protocol.requests import CompareRequest
from mount.system.shared_state import SESSION_FILE

log = logging.getLogger("ckptfs.tier")

POLL_S = 1.0
WAITING = (
    "another job has started while this one was paused, so opens and new names wait: "
    "they go on when that job has ended"
)


def _now_s() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)  # it counts a suspension of the machine


class _Start(msgspec.Struct):
    """A part of mount.run.claiming.turns.JobStart."""

    view: str = ""


class Pauses:
    """Implements fs.fuse.operations.ClaimGate for the starts on *board*. *is_fresh*: this is the first worker."""

    def __init__(
        self,
        board: DirectoryBoard,
        run_dir: Path,
        ownership: Ownership,
        paths: ObjectKeys,
        coordinator: Coordinator,
        *,
        is_fresh: bool,
    ) -> None:
        self._board = board
        self._run_dir = run_dir
        self._ownership = ownership
        self._paths = paths
        self._coordinator = coordinator
        self._awake_s = math.inf
        self._due_s = None if is_fresh else -math.inf  # of the look that ends the wait
        self._silences: dict[str, Silence] = defaultdict(Silence)
        self._looking = trio.Lock()
        self._had_successor = self._is_lost = False

    async def run(self) -> None:
        while True:
            self._look_at_clock()
            await trio.sleep(LOOK_S)

    def _look_at_clock(self) -> None:
        before_s, self._awake_s = self._awake_s, _now_s()
        if self._awake_s - before_s > GAP_S:
            # By then, the note of this job stops each start that does not show its own yet.
            self._due_s = self._awake_s + GAP_S

    async def wait(self) -> bool:
        self._look_at_clock()
        if self._due_s is None:
            return False
        async with self._looking:
            while self._due_s is not None:
                began_s = _now_s()
                may_go_on = await run_in_thread(self._may_go_on, abandon_on_cancel=True)
                self._look_at_clock()
                if may_go_on and began_s >= self._due_s:
                    self._due_s = None
                else:
                    await trio.sleep(POLL_S)
        return True

    def _may_go_on(self) -> bool:
        try:
            self._had_successor |= self._ownership.is_shared()
            return not self._has_company()
        except Replaced as error:
            log.error("this job was paused, and can claim no name any more: %s", error)
            self._is_lost = True
        except StoreError, OSError:
            return False
        return True

    def _has_company(self) -> bool:
        has_company = False
        with contextlib.suppress(FileNotFoundError):
            view = (self._run_dir / SESSION_FILE).read_text()
            for name in self._board.names():
                if not name.startswith(("start.", "bare.")):
                    continue
                start, touched_ns = self._board.peek(name, _Start)
                if touched_ns and not (start and start.view == view):
                    watched_s = self._silences[name].look(touched_ns, _now_s())
                    evidence = LifeEvidence(time.time() - touched_ns / 1e9, watched_s)
                    has_company |= not judge_life(evidence, NEXT_JOB).is_over
        self._had_successor |= has_company
        self._ownership.waiting = [WAITING] * has_company
        return has_company

    async def claim(self, parent: int, name: bytes, *, is_new: bool) -> None:
        await self.wait()
        if self._is_lost:
            raise FsError(errno.EIO, "another job has taken the store")
        if self._had_successor and (path := self._paths.key(parent, name)):
            # the mount follows the other job's changes only after some seconds
            request = CompareRequest([path], is_claim=True)
            answer = await self._coordinator.ask(request, math.inf, user=MOUNT_OWNER)
            if answer is not None and (answer.is_added if is_new else answer.is_removed):
                raise FsError(errno.EEXIST if is_new else errno.ENOENT)
