"""Back-pressure: delays writers while the arena is nearly full.

Invariants:
- The kernel writes to a file directly (passthrough) only if the arena has space for the expected size of this file
  and of all other passthrough writers, and for the replicas that are being received, because such writes cannot be
  delayed. All other writes go through the worker, which can delay them until there is space.
  That space stays promised: copies of contents leave it free (`Arena.breaks_promise`).
- Delayed writers get space in the order in which they opened their files. A later writer leaves free the space that
  earlier ones are still expected to need. One of them can therefore always finish, so that its file becomes durable
  and is evicted, however many writers fill the arena.
- The expected size of a file is the size of earlier files with similar paths (fs.cache.file_sizes). Without such
  files, a passthrough writer is expected to take a quarter of the arena, and any other writer to write as much again
  as it has written. So at most three such writers get passthrough: the others must be able to wait, because their
  files together may be larger than the arena.
  If the user says that saves fit, all such writers share that quarter.
- With a local disk, a file begins there if RAM has no room for its expected size. Only a file of a steady size
  gets passthrough (fs.cache.space.steady_sizes); others can still move (fs.cache.space.spill). If the disk is full, a
  file that is being written there waits for RAM like the latest writer, and returns. Waiting for a move does not count
  as waiting.
- With an overflow (fs.cache.space.overflow_spill), a file without an expected size gets no passthrough, so that it can
  move.
- A writer waits for `full_wait_s`, or longer (fs.cache.space.room_waits). Then deleted files that are pinned or held
  give up their memory, and writers wait for up to FREEING_S until it is free.
- A file of a data set waits sooner, and gets no passthrough then (fs.cache.space.bulk_writes).
- A writer that has been idle for some seconds is expected to write nothing more, unless it waits for space.
"""

import contextlib
import logging
import os
import re
import shutil
import time
from collections import Counter
from dataclasses import dataclass

import trio

from fs.cache.arena import data_name
from fs.cache.file_sizes import LARGE_BYTES, MARGIN, FileSizes, shape_of, without_random_parts
from fs.cache.lanes import PlainReason
from fs.cache.open_files import OpenFiles
from fs.cache.options import CacheOwner
from fs.cache.space.bulk_writes import BulkWrites, Source
from fs.cache.space.eviction import Evictor
from fs.cache.space.shortages import Outcome, Shortages
from fs.cache.space.spill import Spiller
from fs.cache.space.steady_sizes import SteadySizes
from fs.metadata.paths import ObjectKeys
from fs.types import BLOCK_BYTES

log = logging.getLogger("ckptfs.admission")

UNKNOWN_SHARE = 4  # a passthrough writer without a prediction is expected to take 1/4 of the arena
ADMISSION_WAIT_S = 1.0
# how long a measurement of free space is used; the latter if every file has to be checked for it
FRESH_S, SLOW_FRESH_S = 0.05, 0.5
NEW_WRITER_S = 3.0  # UNKNOWN_SHARE applies for this long after the open
# a writer that has been idle for this long has probably finished; the latter if its size is predicted
IDLE_S, IDLE_PREDICTED_S = 5.0, 30.0
RECHECK_S = 0.1
MOVE_GAP_S = 1.0  # after one move, the next may take this long to begin
NOTICED_S = 1.0  # a longer wait becomes a warning
# how long writers wait for the memory of files that were given up; a running read still holds it
FREEING_S = 5.0
# the temporary file of its saves, which it opens for reading too, but never maps
_SAFETENSORS = re.compile(r"\.tmp[0-9A-Za-z]{6}")


@dataclass(slots=True)
class _Writer:
    """A file that is open for writing.

    *shape*: the same for similar files. *predicted*: its expected final size; None without similar files. *grew_s*:
    when its size last changed.
    """

    path: str
    shape: str
    predicted: int | None
    opened_s: float
    grew_s: float
    written: int = 0
    uses_passthrough: bool = False
    is_on_disk: bool = False
    may_outgrow: bool = False  # it must be able to move to the disk
    is_reported: bool = False
    flushed_bytes: int = 0
    source: Source | None = None
    is_held: bool = False  # until its source has a shorter backlog


class Admission:
    """Distributes the space in the arena to writers."""

    def __init__(
        self,
        open_files: OpenFiles,
        paths: ObjectKeys,
        sizes: FileSizes,
        evictor: Evictor,
        owner: CacheOwner,
        full_wait_s: float,
        *,
        saves_fit: bool = False,
        spiller: Spiller | None = None,
        bulk: BulkWrites | None = None,
    ) -> None:
        self._bulk = bulk
        self.held_writes = 0
        self.shortages = Shortages()
        self._spiller = spiller
        self._saves_fit = saves_fit
        self.full_wait_s = full_wait_s
        self._owner = owner
        self._arena = open_files.arena
        self._open_files = open_files
        self._paths = paths
        self._evictor = evictor
        self._sizes = sizes
        self._steady_sizes = SteadySizes()
        self._writers: dict[int, _Writer] = {}  # in the order in which they were opened
        self._unknown_writers = 1
        self._expected_write_bytes = 0
        self._reserved_bytes = 0  # the most that one writer must leave free for the others
        self._free_bytes = self._size_bytes = 0
        self._updated_s = self._freeing_until_s = float("-inf")
        self._fresh_s = SLOW_FRESH_S if self._arena.has_size_limit else FRESH_S
        self._arena.promised_bytes = self._promised_bytes

    # opens

    async def make_room_for_writer(self, ino: int) -> None:
        """Frees space for the expected size of a file, and decides whether the kernel writes to it directly."""
        if self._owner.uses_passthrough(ino) is None and ino in self._writers:
            self._learn_size(ino)  # it was closed and opened again
        self._update()
        writer = self._writers[ino]
        if self._owner.uses_passthrough(ino) is not None or writer.is_on_disk:
            return
        if self._bulk is not None and not writer.written:
            writer.source = source = self._bulk.source_of(ino, writer.path)
            if source and await self._bulk.must_wait(source, *self._sizes_for(source)):
                writer.is_held = True
                return
        has_disk = self._spiller is not None and not self._spiller.disk.has_failed
        is_local = has_disk and self._arena.overflow is None
        steady_bytes = self._steady_sizes.size_of(writer.path) if is_local else None
        if steady_bytes:
            writer.predicted = int(steady_bytes * MARGIN)
        is_large = (writer.predicted or 0) >= LARGE_BYTES
        is_known = bool(steady_bytes if is_local else writer.predicted)
        writer.may_outgrow = has_disk and not is_known and not self._saves_fit
        if writer.may_outgrow and not is_large:
            if self._free_bytes < LARGE_BYTES:
                await self._begin_on_disk(ino, writer)
            return
        if not (has_disk or self._owner.has_passthrough()):
            return
        needed_bytes = self._needed_for_passthrough(ino, writer)
        if is_large and self._free_bytes < needed_bytes and self._arena.reclaimer.is_busy:
            await self._arena.reclaimer.wait()
            self._update()
        if writer.predicted is not None and self._free_bytes < needed_bytes <= self._size_bytes:
            with trio.move_on_after(ADMISSION_WAIT_S):
                await self._evictor.free(needed_bytes - self._free_bytes)
            self._update()
            needed_bytes = self._needed_for_passthrough(ino, writer)
        is_direct = self._owner.has_passthrough() and not writer.may_outgrow
        writer.uses_passthrough = is_direct and self._free_bytes >= needed_bytes
        if self._free_bytes < needed_bytes and is_large and await self._begin_on_disk(ino, writer):
            writer.uses_passthrough = await self._secure_disk(ino, writer, steady_bytes)
        self._sum_expected()

    def _sizes_for(self, source: Source) -> tuple[int, int]:
        """Returns the expected size of the open files of a source, and the size of the arena."""
        writers = (writer for writer in self._writers.values() if writer.source == source)
        return sum(max(one.predicted or 0, one.written) for one in writers), self._size_bytes

    async def _secure_disk(self, ino: int, writer: _Writer, steady_bytes: int | None) -> bool:
        """Returns whether a new file on the disk may get passthrough, because it will not have to return to RAM."""
        if self._spiller is None or not steady_bytes or not self._owner.has_passthrough():
            return False
        if writer.path != without_random_parts(writer.path):
            return False  # the size is that of the largest among such files
        return await self._spiller.preallocate(ino, steady_bytes)

    async def _begin_on_disk(self, ino: int, writer: _Writer) -> bool:
        if self._spiller is None or writer.written:
            return False
        writer.is_on_disk = True  # other writers need not leave room for it meanwhile
        try:
            return await self._spiller.begin_on_disk(ino, writer.predicted or 0)
        finally:
            writer.is_on_disk = self._arena.is_on_disk(ino)

    def _needed_for_passthrough(self, ino: int, writer: _Writer) -> int:
        """Returns how much must be free for a passthrough writer in addition to the current writers.

        A file without a prediction must leave the same amount free for writers that can be delayed.
        """
        writer.opened_s = writer.grew_s = time.monotonic()  # it was not idle while its open waited
        own_bytes = self._expected_of(ino, writer, uses_passthrough=True)
        if writer.predicted is None:
            own_bytes *= 2
        return own_bytes + self._expected(except_ino=ino) + self._arena.incoming_bytes()

    def why_plain(self, ino: int) -> PlainReason | None:
        """Returns why the kernel may not write to a file directly, or None if it may. Such writes cannot be delayed."""
        writer = self._writers.get(ino)
        flags, name = self._open_files.writer_flags(ino), writer.path if writer else ""
        is_of_safetensors = flags & os.O_EXCL and _SAFETENSORS.fullmatch(name.rpartition("/")[2])
        if flags & os.O_RDWR and not is_of_safetensors:
            return "mappable"  # passthrough would hide msync(2)
        if writer is None or writer.uses_passthrough:
            return None
        if (writer.may_outgrow or writer.is_on_disk) and self._arena.overflow is None:
            return "disk"
        return "unknown_size" if writer.predicted is None else "no_space"

    # writes

    def try_reserve(self, ino: int, size: int, *, is_ahead: bool = False) -> bool:
        """Reserves *size* bytes for a write. Returns False if earlier writers still need the space.

        *is_ahead*: for later writes, which may never come.
        """
        self._refresh()
        if self._spiller is not None and self._spiller.is_moving_file(ino):
            return False
        if self._arena.is_on_disk(ino):
            return self._try_reserve_on_disk(ino, size)
        if ino in self._writers and self._writers[ino].is_held:
            return False
        if self._free_bytes - self._reserved_bytes < size:
            if not self._arena.has_size_limit:
                self._free_bytes = self._arena.space().free_bytes
            if self._free_bytes - self._expected(except_ino=ino, earlier_only=True) < size:
                if is_ahead or not self._arena.direct.reserved_bytes():
                    return False
                self._arena.direct.take_space_back()
                return self.try_reserve(ino, size)
        self._free_bytes -= size
        writer = self._writers.get(ino)
        if writer is not None:
            writer.written += 0 if is_ahead else size
            writer.grew_s = self._updated_s
            self._reserved_bytes += size  # the writer may now be expected to write as much again
        return True

    def give_back(self, ino: int, unused_bytes: int) -> None:
        """Ends a reservation for later writes."""
        self._free_bytes += unused_bytes
        if (writer := self._writers.get(ino)) is not None:
            writer.written = self._arena.allocated_bytes(ino)

    def free_bytes(self) -> int:
        self._refresh()
        return max(0, self._free_bytes)

    def _try_reserve_on_disk(self, ino: int, size: int) -> bool:
        disk, file = self._arena.disk, self._arena.places.file_of(data_name(ino))
        if disk is None or file is None:
            return True
        if self._arena.overflow is not None:
            if not disk.is_refusing:
                disk.set_size(file, disk.size_of(file) + size)
            return not disk.is_refusing
        if not disk.is_working:
            return not disk.is_refusing  # the write shows whether it still works
        return disk.try_grow(file, self._disk_bytes(ino), size)

    def _disk_bytes(self, ino: int) -> int:
        try:
            return self._arena.stat(ino).st_blocks * BLOCK_BYTES
        except FileNotFoundError:
            return 0

    def exceeds_arena(self, ino: int, size: int) -> bool:
        """Returns whether the file would become larger than the arena, so that waiting is useless."""
        disk = self._arena.disk
        if self._arena.overflow is not None and self._arena.overflow.is_working:
            return False
        if disk is not None and disk.problem and not disk.has_failed:
            return False  # it is only busy
        disk_bytes = 0 if disk is None else disk.space().size_bytes
        used_bytes = self._used_bytes(ino)
        return used_bytes + size > max(self._arena.largest_size_bytes(), disk_bytes)

    def _used_bytes(self, ino: int) -> int:
        is_on_disk = self._arena.is_on_disk(ino)
        return self._disk_bytes(ino) if is_on_disk else self._arena.allocated_bytes(ino)

    async def wait_for_space(self, ino: int, size: int, deadline_s: float) -> bool:
        """Requests space and waits for it. Returns False if there is none before *deadline_s* (trio's clock)."""
        if self._bulk and (held := self._writers.get(ino)) and held.is_held and held.source:
            self.held_writes += 1
            try:
                await self._bulk.wait(held.source, *self._sizes_for(held.source), self.full_wait_s)
            finally:
                self.held_writes -= 1
            held.is_held, deadline_s = False, trio.current_time() + self.full_wait_s
        began_s = checked_s = trio.current_time()
        if (
            began_s > self._evictor.waits.end_s(deadline_s) + RECHECK_S
        ):  # the caller got space before, but its write has failed
            return await self._return_to_ram(ino, size, 0)
        is_noted = False
        requests = self._evictor.space_requests
        requests.append(request := (ino, size))
        self._evictor.wake()
        try:
            while not self.try_reserve(ino, size):
                requests.remove(request)
                requests.append(request := (ino, self._returning_bytes(ino, size) or size))
                now_s = trio.current_time()
                if self._spiller is not None and self._spiller.is_moving:
                    deadline_s = max(deadline_s + now_s - checked_s, now_s + MOVE_GAP_S)
                    began_s += now_s - checked_s
                if not is_noted and now_s > began_s + NOTICED_S:
                    is_noted = True
                    self._note_shortage("waited", size)
                left_s, checked_s = self._evictor.waits.end_s(deadline_s) - now_s, now_s
                if left_s <= 0:
                    return await self._last_resort(ino, size)
                if not await self._return_to_ram(ino, size, self._expected_write_bytes):
                    await self._evictor.wait_freed(min(left_s, RECHECK_S))
            return True
        finally:
            requests.remove(request)

    async def _last_resort(self, ino: int, size: int) -> bool:
        """Takes space that other writers may need, or else that of deleted files that are still being uploaded."""
        if await self._return_to_ram(ino, size, 0):
            return True
        if self._open_files.pins.give_up() > 0:
            self._freeing_until_s = trio.current_time() + FREEING_S
        is_freed = trio.current_time() < self._freeing_until_s  # perhaps for another writer
        await self._arena.reclaimer.wait()
        self._update()
        while self._free_bytes < size and trio.current_time() < self._freeing_until_s:
            await trio.sleep(RECHECK_S)
            self._update()
        return is_freed and (self.try_reserve(ino, size) or await self._return_to_ram(ino, size, 0))

    def _returning_bytes(self, ino: int, size: int) -> int:
        """Returns the RAM that a file needs to leave a full disk and grow by *size*. 0: it does not leave."""
        if self._spiller is None or not self._spiller.is_stuck(ino):
            return 0
        need_bytes = self._disk_bytes(ino) + size
        return need_bytes if need_bytes <= self._size_bytes else 0

    async def _return_to_ram(self, ino: int, size: int, kept_bytes: int) -> bool:
        """Moves a file from a full disk to RAM, if *kept_bytes* stay free there. Returns whether it has moved."""
        need_bytes = self._returning_bytes(ino, size)
        if self._spiller is None or not need_bytes:
            return False
        if need_bytes + kept_bytes > self._arena.space().free_bytes:
            return False
        if not await self._spiller.move_to_ram(ino):
            return False
        if (writer := self._writers.pop(ino, None)) is not None:
            writer.is_on_disk = False
            self._writers[ino] = writer  # the others have left no room for it, so it comes last
        self._update()
        return True

    def _note_shortage(self, outcome: Outcome, size: int) -> None:
        """Records how much memory the files would need now, with *size* more bytes."""
        arena = self._arena
        predicted_bytes = sum(
            max(0, int((writer.predicted or 0) / MARGIN) - writer.written)
            for writer in self._writers.values()
            if not writer.is_on_disk
        )
        needed_bytes = arena.space().used_bytes + max(size, predicted_bytes)
        needed_bytes += 0 if arena.overflow is None else arena.overflow.used_bytes
        self.shortages.note(outcome, arena.room, max(needed_bytes, arena.room.size_bytes + 1))

    def log_refusal(self, ino: int, size: int) -> None:
        self._note_shortage("failed", size)
        log.warning(
            "%s: no space for %d bytes in the cache, so writing fails with ENOSPC; `ckptfs status` shows the reason",
            self._name(ino),
            size,
        )

    def note_flush(self, ino: int) -> None:
        """Notes the size of a file at close or fsync. It may be overwritten before `_update` sees its end."""
        overflow = self._arena.overflow
        if overflow is not None and (file := self._arena.places.file_of(data_name(ino))):
            overflow.note_key(file, self._name(ino))  # the sync that follows records it
        if ino in self._arena.changed_in_overflow:
            self._arena.changed_in_overflow.remove(ino)
            self._open_files.note_change(ino)
            self._note_shortage("overflowed", 0)
        writer = self._writers.get(ino)
        if writer is not None and self._spiller is not None and self._arena.overflow is None:
            with contextlib.suppress(FileNotFoundError):
                status = self._arena.stat(ino)  # neither holes nor preallocated blocks count
                writer.flushed_bytes = min(status.st_size, status.st_blocks * BLOCK_BYTES)
        if writer is not None and writer.uses_passthrough and not writer.is_reported:
            self._report_overrun(ino, writer)

    def _report_overrun(self, ino: int, writer: _Writer) -> None:
        """Logs that a passthrough writer has filled the arena. The worker does not see its ENOSPC."""
        written = self._arena.allocated_bytes(ino)
        if written >= LARGE_BYTES and not shutil.disk_usage(self._arena.root).free:
            writer.is_reported = True
            self._note_shortage("failed", 0)
            log.warning(
                "%s: the cache is full after %d bytes, and passthrough writes can neither wait nor move, so they fail "
                "with ENOSPC; mount with a larger --size, or with --force-plain",
                self._name(ino),
                written,
            )

    def _name(self, ino: int) -> str:
        keys = self._paths.keys(ino)
        return keys[0] if keys else f"inode {ino}"

    # predictions

    def expected_write_bytes(self) -> int:
        """Returns how many bytes all writers are still expected to write."""
        self._refresh()
        return self._expected_write_bytes

    def _refresh(self) -> None:
        age_s = time.monotonic() - self._updated_s
        is_tight = self._evictor.space_requests or self._arena.room.size_bytes < self._size_bytes
        if age_s >= self._fresh_s or (is_tight and age_s >= RECHECK_S):
            self._update()

    def _update(self) -> None:
        """Measures free space and progress, and learns the final sizes of files that were closed."""
        now_s = self._updated_s = time.monotonic()
        writing = self._open_files.writing_inodes()
        for ino in self._writers.keys() - set(writing):
            self._learn_size(ino)
        self._sizes.store()
        if loaded := self._open_files.loaded:
            self._sizes.learn_loaded(set(loaded), self._paths)
            loaded.clear()
        open_shapes = Counter(writer.shape for writer in self._writers.values())
        for ino in writing:
            writer = self._writers.get(ino)
            if writer is None:
                path = next(iter(self._paths.keys(ino)), "")
                shape = shape_of(path)
                predicted = self._sizes.predict(shape, open_shapes[shape])
                open_shapes[shape] += 1
                writer = self._writers[ino] = _Writer(path, shape, predicted, now_s, now_s)
            writer.is_on_disk |= self._arena.is_on_disk(ino)
            written = self._arena.allocated_bytes(ino)
            writer.is_on_disk &= not written
            if written != writer.written:
                writer.written, writer.grew_s = written, now_s
        self._unknown_writers = sum(each.predicted is None for each in self._writers.values()) or 1
        space = self._arena.space()
        self._free_bytes, self._size_bytes = space.free_bytes, space.size_bytes
        self._sum_expected()

    def _learn_size(self, ino: int) -> None:
        writer = self._writers.pop(ino)
        self._sizes.learn(writer.shape, used_bytes := self._used_bytes(ino))
        if self._bulk is not None and writer.source is not None:
            self._bulk.note_closed(writer.source, ino, used_bytes)
        if writer.flushed_bytes:
            self._steady_sizes.learn(writer.path, writer.flushed_bytes)

    def _sum_expected(self) -> None:
        self._expected_write_bytes = self._reserved_bytes = self._expected()

    def _expected(self, *, except_ino: int = 0, earlier_only: bool = False) -> int:
        """Returns how much the writers may still write, except the file *except_ino*.

        *earlier_only*: count only passthrough writers, and writers that opened their files before that one.
        """
        total = 0
        came_before = True
        for ino, writer in self._writers.items():
            if ino == except_ino:
                came_before = False
                continue
            uses_passthrough = self._uses_passthrough(ino, writer)
            if uses_passthrough or came_before or not earlier_only:
                total += self._expected_of(ino, writer, uses_passthrough=uses_passthrough)
        return total

    def _promised_bytes(self) -> int:
        """Returns how much the writers that cannot be delayed may still write."""
        return sum(
            self._expected_of(ino, writer, uses_passthrough=True)
            for ino, writer in self._writers.items()
            if self._uses_passthrough(ino, writer) and self._open_files.has_writers(ino)
        )

    def _uses_passthrough(self, ino: int, writer: _Writer) -> bool:
        is_moved_by_kernel = self._owner.uses_passthrough(ino)
        return writer.uses_passthrough if is_moved_by_kernel is None else is_moved_by_kernel

    def _expected_of(self, ino: int, writer: _Writer, *, uses_passthrough: bool) -> int:
        """Returns how much a writer may still write. The estimate is high for passthrough, which cannot be delayed."""
        if writer.is_on_disk or writer.is_held:
            return 0
        now_s, predicted, written = time.monotonic(), writer.predicted, writer.written
        idle_s = IDLE_S if predicted is None else IDLE_PREDICTED_S
        if uses_passthrough and self._spiller is not None and self._spiller.disk.takes_files:
            idle_s = float("inf")  # the others can use the disk, and this one cannot
        if now_s - writer.grew_s > idle_s and not any(
            each == ino for each, _ in self._evictor.space_requests
        ):
            return 0
        if predicted is not None and written <= predicted:
            return predicted - written
        if uses_passthrough and predicted is None and now_s - writer.opened_s < NEW_WRITER_S:
            sharing = self._unknown_writers if self._saves_fit else 1
            return max(self._size_bytes // UNKNOWN_SHARE // sharing - written, written)
        return written  # it is expected to double
