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
from fs.threads import in_slices
from fs.types import FH_WRITABLE

log = logging.getLogger("ckptfs.files")

NOTE = "mapped/"
POLL_S, POLL_PER_FILE_S = 0.01, 0.0005
AT_ONCE = 32
CATCH_UP_S = 1.0  # a release that has to merge can take much longer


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
        self._limiter = trio.CapacityLimiter(AT_ONCE)
        self._nursery: trio.Nursery | None = None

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
        async with trio.open_nursery() as self._nursery:
            while True:
                if not self._waiting:
                    self._added = trio.Event()
                    await self._added.wait()
                await trio.sleep(POLL_S + POLL_PER_FILE_S * len(self._waiting))
                await self._start_releases()

    async def catch_up(self) -> None:
        """Releases the files that are no longer mapped, and waits a moment for that."""
        if self._waiting:
            releases = await self._start_releases()
            with trio.move_on_after(CATCH_UP_S):
                for done in releases:
                    await done.wait()

    async def _start_releases(self) -> list[trio.Event]:
        releases = []
        async for ino in in_slices(list(self._waiting)):
            if self._nursery is not None and ino in self._waiting and self._has_ended(ino):
                self._waiting.remove(ino)
                releases.append(done := trio.Event())
                self._nursery.start_soon(self._end, ino, done)
        return releases

    def _has_ended(self, ino: int) -> bool:
        if self._open_files.count_writers(ino) > 1:
            return False
        try:
            return not (self.may_remain(ino) and self._open_files.is_writable_anywhere(ino))
        except OSError:  # no descriptor is left
            return False

    async def _end(self, ino: int, done: trio.Event) -> None:
        try:
            async with self._limiter:
                await self._release(ino | FH_WRITABLE)
        except OSError as error:
            log.debug("cannot close a file that was mapped, will retry: %s", error)
        except Exception:
            log.exception("cannot close inode %d, which was mapped; retrying", ino)
        done.set()
