"""Fences a job that another one has taken for dead, as NFSv4 does with a client whose lease has expired.

After a pause, opens and new names wait until the store shows who owns it. Once the job has lost the store, they fail.
The kernel grants the locks of a single mount, so they wait at the open of their file.

Invariants:
- The call itself looks at the clock, so it cannot pass before the pause is noticed.
- Calls wait for the store only after a pause.
- FENCE_FILE tells `ckptfs run` of both states before a call waits or fails.
"""

import contextlib
import errno
import math
import os
import time
from pathlib import Path

import trio

from fs.errors import FsError
from fs.safety_times import GAP_S
from fs.storage.base import StoreError
from fs.storage.ownership import Ownership
from fs.threads import run_in_thread
from mount.system.shared_state import FENCE_FILE

POLL_S = 1.0


def _now_s() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)  # it counts a suspension of the machine


class Pauses:
    """Implements fs.fuse.operations.ClaimGate."""

    def __init__(self, run_dir: Path, ownership: Ownership) -> None:
        self._note = run_dir / FENCE_FILE
        self._ownership = ownership
        self._awake_s = math.inf
        self._unchecked = int(os.path.exists(self._note))  # pauses, also one of the last worker
        self._looking = trio.Lock()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._await_successor)
            while True:  # also while the store is slow, which is no pause
                self._look_at_clock()
                await trio.sleep(POLL_S)

    async def _await_successor(self) -> None:
        with contextlib.suppress(FsError):
            while True:
                await self.wait()
                await trio.sleep(POLL_S)

    def _look_at_clock(self) -> None:
        before_s, self._awake_s = self._awake_s, _now_s()
        if self._awake_s - before_s > GAP_S:
            self._unchecked += 1
            with contextlib.suppress(OSError):
                self._note.touch(mode=0o600)

    async def wait(self) -> None:
        self._look_at_clock()
        if self._unchecked:
            async with self._looking:
                await self._check_store()
        if successor := self._ownership.successor:
            with contextlib.suppress(OSError), self._note.open("a", errors="replace") as note:
                note.write(successor * (not note.tell()))
            raise FsError(errno.EIO, f"{successor} has taken the store")

    async def _check_store(self) -> None:
        while (pauses := self._unchecked) and not self._ownership.successor:
            try:
                await run_in_thread(self._ownership.look, abandon_on_cancel=True)
                self._unchecked -= pauses  # a pause during the request needs another one
            except StoreError:
                await trio.sleep(POLL_S)
            self._look_at_clock()
        if not self._ownership.successor:
            self._note.unlink(missing_ok=True)
