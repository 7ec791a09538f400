"""Decides which files use the overflow, so that a save succeeds although RAM is too small for it.

Invariants:
- Only a file that is being changed goes there. An upload frees the RAM of a closed file just as fast.
- A file there is written to the store twice, if that has the space. So a writer first waits for uploads, if they can
  free memory.
- A move is synced but not read back, like the later writes to that file and like an upload. Its writer waits for it.
- A file leaves as soon as it can be evicted: it counts towards the user's quota.
"""

import contextlib
import errno
import os
from functools import partial

import trio

from fs.cache.arena import DATA, HELD, data_name, ino_of
from fs.cache.file_sizes import MARGIN
from fs.cache.local_disk import disk_io
from fs.cache.local_disk.disk import LOOP_WAIT_S
from fs.cache.space.spill import CHECK_S, PROBE_S, Spiller
from fs.errors import FsError

PATIENCE_S = 30.0  # the longest wait for uploads; at most half of `full_wait_s`
STANDSTILL_S = 1.0  # the longest wait for an earlier writer that does not write
EVICT_S = 0.5
FEW_BYTES = 1 << 20


class OverflowSpiller(Spiller):
    """Uses the overflow for writers that RAM has no room for. `run` must be running."""

    _moves = 0  # also those that still create their file

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        assert self._arena.overflow is not None
        self._arena.overflow.owner = self
        # a dead worker may have changed these
        writing = self._open_files.writing_inodes()
        self._arena.changed_in_overflow.update(filter(self._arena.is_on_disk, writing))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._places.empty_trash, PROBE_S)
            nursery.start_soon(self._move_writers)
            nursery.start_soon(self._evict_uploaded)
            nursery.start_soon(self._arena.overflow.watch_space, measured := trio.Event())
            with trio.move_on_after(LOOP_WAIT_S):
                await measured.wait()
            task_status.started()

    async def takes(self, size_bytes: int, is_replica: bool) -> bool:
        if is_replica or not await self._make_room(size_bytes):
            return False
        may_fit = size_bytes <= self._arena.space().size_bytes
        return not (may_fit and await self._evictor.try_make_room(size_bytes, True, False))

    async def _make_room(self, size_bytes: int) -> bool:
        return self.disk.is_working and not self.disk.is_refusing

    async def begin_on_disk(self, ino: int, size_bytes: int) -> bool:
        most_bytes = self._arena.space().size_bytes + self._open_files.pins.deleted_bytes()
        return size_bytes / MARGIN > most_bytes and await super().begin_on_disk(ino, 0)

    @property
    def is_moving(self) -> bool:
        is_creating = self._moves > len(self._moving) and not self.disk.is_full
        return super().is_moving or (is_creating and self.disk.create_s == float("inf"))

    async def _move(self, name: str, size_bytes: int) -> bool:
        self._moves += 1
        try:
            return await super()._move(name, size_bytes)
        finally:
            self._moves -= 1

    def is_stuck(self, ino: int) -> bool:
        return self._arena.is_on_disk(ino) and ino not in self._moving and self.disk.is_refusing

    def is_final(self, file: str, version: int) -> bool:
        """Returns whether a file of the overflow has exactly a version, and no writer."""
        names = *self._places.on_disk(DATA), *self._places.on_disk(HELD)
        own = [name for name in names if self._places.file_of(name) == file]
        for ino in filter(None, map(ino_of, own)):
            attr = self._index.attr(ino)
            is_written = self._open_files.has_writers(ino) or self._arena.is_changing(ino)
            if attr is None or attr.version != version or is_written:
                return False
        return any(ino_of(name) or name.endswith(f"-{version}") for name in own)

    async def take_back(self, ino: int) -> None:
        """Ends the upload of a lent file, or else copies the file. Raises FsError ENOSPC."""
        overflow, name = self._arena.overflow, data_name(ino)
        assert overflow is not None
        file = self._places.file_of(name) or ""
        with contextlib.suppress(OSError):
            await overflow.run(partial(overflow.end_loan, file))
        if self._places.is_lent(name):
            await self._move(name, overflow.size_of(file))
        if self._places.is_lent(name) and self._places.file_of(name) == file:
            raise FsError(errno.ENOSPC, "the store has no space for a second version of the file")

    async def _replace(self, name: str, new: str) -> bool:
        attr = self._index.attr(ino_of(name))
        if attr is not None and attr.version and attr.size:  # it was closed before, as a log is
            await self._record_key(attr.ino, new)
        return await super()._replace(name, new)

    async def _verify(
        self, target: disk_io.Opener, checksum: str, model: os.stat_result, *, to_disk: bool
    ) -> int:
        return await self.disk.run(partial(disk_io.finish, target, model))

    async def _record_key(self, ino: int, name: str) -> None:
        """Records the path of a file beside the contents *name*. Raises OSError."""
        overflow, file, keys = (
            self._arena.overflow,
            self._places.file_of(name),
            self._paths.keys(ino),
        )
        if overflow is not None and file and keys and overflow.note_key(file, keys[0]):
            await overflow.run(partial(overflow.record_key, file))

    async def _store_times(self, name: str) -> None:
        overflow, file = self._arena.overflow, self._places.file_of(name)
        if overflow is not None and file and not self._open_files.is_open(ino_of(name)):
            await overflow.store_times(file)

    async def _move_writers(self) -> None:
        patience_s = min(PATIENCE_S, self._options.full_wait_s / 2)
        since_s: dict[int, float] = {}
        staying_bytes = 0  # of closed files that a writer has waited for in vain
        used_bytes, changed_s = 0, 0.0
        while True:
            await trio.sleep(CHECK_S)
            arena, now_s = self._arena, trio.current_time()
            waiting = {
                ino: size
                for ino, size in self._evictor.space_requests
                if not (arena.is_on_disk(ino) or self._owner.uses_passthrough(ino))
            }
            since_s = {ino: since_s.get(ino, now_s) for ino in waiting}
            if not waiting or arena.reclaimer.is_busy:
                continue
            self._evictor.wake()  # without root, it would look only twice a second
            space = arena.space()
            open_bytes = sum(map(arena.allocated_bytes, self._open_files.open_inodes()))
            closed_bytes = space.used_bytes - open_bytes + self._open_files.pins.deleted_bytes()
            staying_bytes = min(staying_bytes, closed_bytes)
            if space.used_bytes != used_bytes:
                used_bytes, changed_s = space.used_bytes, now_s
            # With free space, they only wait for an earlier writer. But one thread may write both files.
            stands_still = now_s - max(changed_s, min(since_s.values())) >= STANDSTILL_S
            is_full = space.free_bytes < sum(waiting.values())
            if now_s - min(since_s.values()) >= patience_s:
                staying_bytes = closed_bytes
            elif not (is_full or stands_still) or closed_bytes - staying_bytes > FEW_BYTES:
                continue
            ino = max(waiting, key=arena.allocated_bytes)  # this frees the most for the others
            if await self._move(data_name(ino), arena.allocated_bytes(ino)):
                self._evictor.report_freed()

    async def _evict_uploaded(self) -> None:
        while True:
            await trio.sleep(EVICT_S)
            self._fetcher.drop_on_disk(failed_only=not self.disk.has_failed)
            self._fetcher.drop_idle_on_disk()
            inos = map(ino_of, self._places.on_disk(DATA))
            closed = [
                ino
                for ino in inos
                if not (self._open_files.is_open(ino) or self._fetcher.is_fetching(ino))
            ]
            for ino in closed:
                with contextlib.suppress(OSError):
                    await self._record_key(ino, data_name(ino))  # it may have been renamed
                    await self._store_times(data_name(ino))
            if closed:
                await self._evictor.evict_if_durable(closed)
