"""Keeps a file open for writing while a mapping outlives its descriptors.

With passthrough, a mapping refers to the backing file, so the kernel releases the open file at close(2). The vfs then
leaves the last release to this module, which executes it when the kernel grants a read lease on the backing file.

Invariants:
- Such a file counts as one writer. It is noted in the index, so it does under the next worker and mount too.
- The worker keeps no writable descriptor of a file that uses passthrough: that would look like a mapping.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sqlite3
from collections.abc import Awaitable, Callable

import trio

from fs.cache.open_files import OpenFiles
from fs.metadata.database import Index
from fs.threads import for_each, in_slices
from fs.types import FH_WRITABLE

log = logging.getLogger("ckptfs.files")

NOTE = "mapped/"
POLL_S, POLL_PER_FILE_S = 0.01, 0.0005
AT_ONCE = 8


class Mappings:
    """The mapped files in *open_files*. *release*: that of the vfs."""

    def __init__(
        self, index: Index, open_files: OpenFiles, release: Callable[[int], Awaitable[None]]
    ) -> None:
        self._index = index
        self._open_files = open_files
        self._release = release
        self._noted = open_files.mapped
        self._waiting: set[int] = set()  # their release has not begun
        self._added = trio.Event()

    def recover(self) -> None:
        for (key,) in self._index.db.execute(
            "SELECT key FROM note WHERE key GLOB ?", (NOTE + "*",)
        ):
            ino = int(key.removeprefix(NOTE))
            self._open_files.adopt([(ino | FH_WRITABLE, 1)])
            self._noted.add(ino)
            self._waiting.add(ino)

    def may_remain(self, ino: int) -> bool:
        """Returns whether the release that runs is the last one, and the kernel would not wait for a mapping."""
        open_files = self._open_files
        if open_files.count_writers(ino) != 1 or not open_files.may_hide_stores(ino):
            return False
        current = self._index.current_attr(ino)
        return current is not None and current.nlink > 0

    def remains(self, ino: int) -> bool:
        """Returns whether a mapping outlives the release that runs."""
        if not self.may_remain(ino) or not self._open_files.is_writable_anywhere(ino):
            return False
        os.sched_yield()  # close(2) sends the release just before it drops the backing file
        return self._open_files.is_writable_anywhere(ino)

    def add(self, ino: int) -> None:
        """Takes over the release of a file."""
        self._noted.add(ino)
        self._waiting.add(ino)
        self._added.set()
        try:
            self._index.set_note(f"{NOTE}{ino}", b"")
        except sqlite3.OperationalError as error:
            log.error("cannot record the mapping of inode %d for the next worker: %s", ino, error)

    def forget(self, ino: int) -> None:
        """Notes that a file has no writers any more."""
        if ino in self._noted:
            self._noted.remove(ino)
            with contextlib.suppress(sqlite3.OperationalError):
                self._index.db.execute("DELETE FROM note WHERE key=?", (f"{NOTE}{ino}",))

    async def run(self) -> None:
        """Releases unmapped files until cancelled."""
        while True:
            if not self._waiting:
                self._added = trio.Event()
                await self._added.wait()
            await trio.sleep(POLL_S + POLL_PER_FILE_S * len(self._waiting))
            await self.catch_up()

    async def catch_up(self) -> None:
        """Releases the files that are no longer mapped."""
        if self._waiting:
            ended = [ino async for ino in in_slices(list(self._waiting)) if self._has_ended(ino)]
            await for_each(ended, self._end, AT_ONCE)

    def _has_ended(self, ino: int) -> bool:
        if self._open_files.count_writers(ino) > 1:
            return False
        return not (self.may_remain(ino) and self._open_files.is_writable_anywhere(ino))

    async def _end(self, ino: int) -> None:
        if ino in self._waiting:
            self._waiting.remove(ino)
            with trio.CancelScope(shield=True):
                try:
                    await self._release(ino | FH_WRITABLE)
                except OSError as error:
                    log.debug("cannot close a file that was mapped, will retry: %s", error)
