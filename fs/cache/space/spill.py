"""Moves contents between RAM and the local disk, so that the next save finds room.

Invariants:
- RAM is freed only after the copy on the disk was read back and has the same checksum.
- A move takes effect in one step of the event loop, and only if the contents have not changed since it began and the
  kernel has no direct access to them. Otherwise it has no effect.
- Closed files move while nothing is being saved, unless a call lacks RAM. A file that is being written moves only if
  its writer waits, and no closed file can.
- Contents that were written on the disk are sealed after their last close, and leave the page cache.
"""

import contextlib
import errno
import logging
import os
import stat
from collections import Counter
from collections.abc import Callable
from functools import partial

import trio

from fs.cache.arena import DATA, FALLOC_FL_KEEP_SIZE, HELD, Watch, data_name, fallocate, ino_of
from fs.cache.downloads.fetcher import Fetcher
from fs.cache.eviction_policy import EvictionClass
from fs.cache.local_disk import disk_io
from fs.cache.local_disk.disk import SLOW_S, Disk
from fs.cache.open_files import OpenFiles
from fs.cache.options import CacheOptions, CacheOwner
from fs.cache.replica_reader import ReplicaIndex
from fs.cache.space.eviction import SCAN_INOS, Evictor
from fs.cache.space.spill_policy import (
    MIN_BYTES,
    Movable,
    last_save_bytes,
    move_order,
    wanted_free_bytes,
)
from fs.errors import FsError
from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys
from fs.storage.checksums import Digests, hash_file
from fs.threads import in_slices, run_in_thread
from fs.types import BLOCK_BYTES, SpaceUse

log = logging.getLogger("ckptfs.disk")

CHECK_S, PROBE_S = 0.1, 2.0
QUIET_S = 0.3  # a save has ended if the arena has not grown for this long
GROWTH_BYTES = 1 << 20
RESCAN_S = 2.0  # while RAM stays short, and nothing else changes
SCAN_SHARE = 0.05  # share of the time that may be spent on searches
URGENT_S = 5.0  # after a writer has found no room
DELETED_S = 2.0  # until the space of deleted files is free
MAX_ATTEMPTS = 8
HEADROOM_BYTES = 8 << 20  # for a file that is still being written
SLACK_BYTES = 64 << 10  # the header of a file of a steady size can still vary

_SQL_LARGE = f"""
SELECT ino,blocks,mtime_ns FROM inode WHERE ino>? AND ino<=? AND cached=1 AND nlink>0
  AND blocks>={MIN_BYTES // BLOCK_BYTES} AND mode & {0o170000} = {stat.S_IFREG}"""


class Spiller:
    """Uses *disk* as more room for an arena. `run` must be running.

    *expected_write_bytes* returns how much the writers are still expected to write to RAM.
    """

    def __init__(
        self,
        disk: Disk,
        index: Index,
        open_files: OpenFiles,
        objects: ReplicaIndex,
        paths: ObjectKeys,
        fetcher: Fetcher,
        evictor: Evictor,
        owner: CacheOwner,
        options: CacheOptions,
        expected_write_bytes: Callable[[], int],
    ) -> None:
        self.disk = disk
        self.moved_files = self.moved_bytes = 0
        self._index = index
        self._open_files = open_files
        self._arena = open_files.arena
        self._places = self._arena.places
        self._objects = objects
        self._paths = paths
        self._fetcher = fetcher
        self._evictor = evictor
        self._owner = owner
        self._options = options
        self._expected_write_bytes = expected_write_bytes
        self._space, self._measure_again_s = self._arena.space(), float("-inf")
        self._save_bytes = 0
        self._moving: Counter[int] = Counter()
        self._stuck: set[int] = set()
        self._attempts = 0  # moves since the last one that has succeeded
        self._grew_s, self._used_bytes = 0.0, 0
        self._urgent_until_s = 0.0
        self._arena.wants_disk = self.takes

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Watches the disk and moves files until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._probe, probed := trio.Event())
            with trio.move_on_after(SLOW_S):
                await probed.wait()
            nursery.start_soon(self._places.empty_trash, PROBE_S)
            nursery.start_soon(self._watch)
            nursery.start_soon(self._move_files)
            nursery.start_soon(self._seal_files)
            task_status.started()

    async def _probe(self, probed: trio.Event) -> None:
        while True:
            await self.disk.probe()
            probed.set()
            await trio.sleep(PROBE_S)

    async def _watch(self) -> None:
        """Logs the state of the disk, and sends downloads to RAM when it fails."""
        before = ""
        while True:
            await trio.sleep(CHECK_S)
            problem = self.disk.problem
            if problem and problem != before:
                log.error("the disk %s gets no new files: %s", self.disk.path, problem)
            elif before and not problem:
                log.info("the disk %s is in use again", self.disk.path)
            before = problem
            self._fetcher.drop_on_disk(failed_only=not self.disk.has_failed)

    # room

    @property
    def is_moving(self) -> bool:
        """Whether a move runs that is likely to make room."""
        return bool(self._moving) and self.disk.is_working and self._attempts <= MAX_ATTEMPTS

    def is_moving_file(self, ino: int) -> bool:
        return ino in self._moving and self.disk.is_working

    @property
    def _size_bytes(self) -> int:
        return self._space.size_bytes

    def _reserve_bytes(self) -> int:
        return int(self._size_bytes * self._options.reserve_share)

    def _wanted_free_bytes(self) -> int:
        return wanted_free_bytes(self._size_bytes, self._reserve_bytes(), self._save_bytes)

    def _spare_bytes(self) -> int:
        """Returns the free RAM that no writer and no download is expected to take."""
        arena = self._arena
        expected_bytes = self._expected_write_bytes() + self._fetcher.missing_bytes()
        return arena.space().free_bytes - arena.incoming_bytes() - expected_bytes

    async def takes(self, size_bytes: int, is_replica: bool) -> bool:
        """Returns whether new contents belong on the disk, and makes room there. A replica leaves room for a save."""
        is_large = is_replica and size_bytes >= MIN_BYTES
        kept_bytes = self._wanted_free_bytes() if is_large else self._reserve_bytes()
        if not size_bytes or size_bytes + kept_bytes <= self._spare_bytes():
            return False
        return await self._make_room(size_bytes)

    async def _make_room(self, size_bytes: int) -> bool:
        """Returns whether the disk has room, if necessary after an eviction."""
        space = self.disk.space()
        if not self.disk.is_working or size_bytes > space.size_bytes:
            return False
        if size_bytes > space.free_bytes and await self._evictor.free_disk(
            size_bytes - space.free_bytes
        ):
            with trio.move_on_after(DELETED_S):
                while size_bytes > self.disk.space().free_bytes:  # noqa: ASYNC110 the kernel frees it
                    await trio.sleep(CHECK_S)
        return size_bytes <= self.disk.space().free_bytes

    # files that are being written

    async def begin_on_disk(self, ino: int, size_bytes: int) -> bool:
        """Gives an empty file, for which RAM has no room, a backing file on the disk. Returns whether it has one."""
        self._urgent_until_s = trio.current_time() + URGENT_S
        with trio.move_on_after(SLOW_S):
            return await self._move(data_name(ino), size_bytes)
        return False

    async def preallocate(self, ino: int, size_bytes: int) -> bool:
        """Allocates an empty file on the disk, if it could also grow to the size of RAM. Returns whether it has."""
        file = self._places.file_of(data_name(ino))
        if file is None or size_bytes + self.disk.space().free_bytes < self._size_bytes:
            return False

        def allocate() -> None:
            with open(self.disk.open(file, os.O_WRONLY), "wb", 0) as opened:
                fallocate(opened.fileno(), FALLOC_FL_KEEP_SIZE, 0, size_bytes + SLACK_BYTES)

        with contextlib.suppress(OSError), trio.move_on_after(SLOW_S):
            await self.disk.run(allocate)
            return True
        return False

    async def bring_back(self, ino: int) -> bool:
        """Moves a file from the disk to RAM, if no other file needs the room."""
        file = self._places.file_of(data_name(ino))
        if file is None or self.disk.size_of(file) + self._reserve_bytes() > self._spare_bytes():
            return False
        return await self.move_to_ram(ino)

    async def move_to_ram(self, ino: int) -> bool:
        """Moves a file from the disk to RAM. Returns whether it has moved."""
        with contextlib.suppress(OSError), self._places.new_in_ram() as new:
            size_bytes = self._arena.stat(ino).st_blocks * BLOCK_BYTES
            self._arena.reserved_bytes += size_bytes
            try:
                return await self._replace(data_name(ino), new)
            finally:
                self._arena.reserved_bytes -= size_bytes
        return False

    def is_stuck(self, ino: int) -> bool:
        """Returns whether a waiting writer can only continue in RAM, because no room can be made on the disk."""
        if not self._arena.is_on_disk(ino) or self._owner.uses_passthrough(ino):
            return False
        return ino not in self._moving and (ino in self._stuck or not self.disk.is_working)

    async def _help_writers(self) -> None:
        """Finds room for a writer that waits although no closed file can move."""
        waiting = dict(self._evictor.space_requests)
        self._stuck.intersection_update(waiting)
        for ino in sorted(waiting, key=self._arena.allocated_bytes):
            size_bytes = self._arena.allocated_bytes(ino) + max(waiting[ino], HEADROOM_BYTES)
            if ino in self._moving:
                continue
            if self._arena.is_on_disk(ino):
                # a stuck writer requests RAM for its whole file
                is_for_ram = ino in self._stuck and waiting[ino] <= self._size_bytes
                if not await self._make_room(HEADROOM_BYTES if is_for_ram else size_bytes):
                    self._stuck.add(ino)
            elif not self._owner.uses_passthrough(ino) and await self._move(
                data_name(ino), size_bytes
            ):
                return

    # closed files

    def _has_waiting_calls(self) -> bool:
        return bool(self._evictor.space_requests or self._evictor.room_requests)

    def _recent_space(self) -> SpaceUse:
        """Returns the use of RAM. Without a tmpfs, measuring it takes long, and is done less often."""
        if (began_s := trio.current_time()) >= self._measure_again_s:
            self._space = self._arena.space()
            self._measure_again_s = began_s + (trio.current_time() - began_s) / SCAN_SHARE
        return self._space

    def _is_due(self) -> bool:
        """Returns whether files may move now."""
        now_s, space = trio.current_time(), self._recent_space()
        if space.used_bytes >= self._used_bytes + GROWTH_BYTES:
            self._grew_s, self._used_bytes = now_s, space.used_bytes
        self._used_bytes = min(self._used_bytes, space.used_bytes)
        is_urgent = self._has_waiting_calls() or now_s < self._urgent_until_s
        return self.disk.is_working and (is_urgent or now_s > self._grew_s + QUIET_S)

    def _is_short(self) -> bool:
        free_bytes = self._recent_space().free_bytes
        return self._has_waiting_calls() or free_bytes < self._wanted_free_bytes()

    def _state(self) -> tuple[int, ...]:
        """Returns something that changes when a search can have another result."""
        return self._index.changes, self._used_bytes, len(self._open_files.open_inodes())

    async def _move_files(self) -> None:
        state, again_s = None, 0.0
        while True:
            await trio.sleep(CHECK_S)
            if not self._is_due():
                continue
            is_repeated = self._is_short() and trio.current_time() > again_s
            if state == self._state() and not (is_repeated or self._has_waiting_calls()):
                continue
            state, began_s = self._state(), trio.current_time()
            candidates = await self._find_movable()
            pause_s = (trio.current_time() - began_s) / SCAN_SHARE
            if not await self._move_some(candidates):
                await self._help_writers()
            again_s = trio.current_time() + RESCAN_S
            await trio.sleep_until(began_s + pause_s)

    async def _move_some(self, candidates: list[Movable]) -> bool:
        """Moves files while RAM is short. Returns whether one has moved."""
        has_moved = False
        for each in move_order(candidates):
            if not (self._is_short() and self._is_due()):
                break
            if self._may_move(ino_of(each.name)):
                has_moved |= await self._move(each.name, each.memory_bytes)
        return has_moved

    def _may_move(self, ino: int) -> bool:
        if self._open_files.is_open(ino) or (ino and self._owner.is_replicated_log(ino)):
            return False
        return not ino or self._owner.eviction_class(ino) < EvictionClass.PINNED

    async def _find_movable(self) -> list[Movable]:
        """Returns the contents in RAM, and learns the size of a save."""
        found, files, after = [], [], 0
        while (upto := self._index.inos_upto(after, SCAN_INOS)) is not None:
            rows = self._index.db.execute(_SQL_LARGE, (after, upto)).fetchall()
            after = upto
            async for ino, blocks, mtime_ns in in_slices(rows):
                files.append((mtime_ns, blocks * BLOCK_BYTES))
                if not self._arena.is_on_disk(ino):
                    used_ns = max(1, mtime_ns, self._open_files.last_used_ns(ino))
                    found.append(Movable(used_ns, data_name(ino), blocks * BLOCK_BYTES))
            await trio.lowlevel.checkpoint()
        self._save_bytes = last_save_bytes(files)
        async for name in in_slices(self._open_files.pins.held.names()):
            with contextlib.suppress(FileNotFoundError):
                if (status := self._places.lstat(name)).st_nlink == 1:  # it is retired
                    found.append(Movable(0, name, status.st_blocks * BLOCK_BYTES))
        return found

    # one move

    async def _move(self, name: str, size_bytes: int) -> bool:
        """Moves contents to the disk, and reserves *size_bytes* there. Returns whether they have moved."""
        if not await self._make_room(size_bytes):
            if size_bytes < self._size_bytes + HEADROOM_BYTES:
                self.disk.note_full()
            return False
        async with self._places.new_on_disk(size_bytes) as new:
            try:
                return new is not None and await self._replace(name, new)
            except _Outdated:
                return False
            except OSError as error:
                self.disk.note_error(error)
                return False

    async def _replace(self, name: str, new: str) -> bool:
        """Copies contents to the empty *new*, and gives it their names. Raises OSError."""
        ino, places, fault = ino_of(name), self._places, self._options.fault
        to_disk = places.file_of(new) is not None
        self._moving[ino] += 1
        self._attempts += 1
        try:
            with self._arena.watching(ino) as watch:
                identity, before = self._identity(name), self._status(name)
                source = partial(self._open_source, name, identity, watch)
                target = partial(places.open, new)
                checksum = await disk_io.copy(self.disk, source, target)
                if before.st_size:
                    await places.sync(new if to_disk else name)
                fault("spill:copied")
                blocks = await self._verify(target, checksum, before, to_disk=to_disk)
                digests = await self._new_digests(ino, source) if to_disk else None
                fault("spill:verified")
                now = self._status(name)
                # the sync of an overflow can round the time, but the watch sees all writes there
                has_time = now.st_mtime_ns == before.st_mtime_ns or self._arena.is_in_overflow(ino)
                is_same = has_time and now.st_size == before.st_size
                if watch.is_changed or not is_same or self._identity(name) != identity:
                    return False
                if not self._switch(name, new, checksum if to_disk else None):
                    return False
                self._record(ino, blocks, digests)
                self._attempts = 0
        finally:
            self._moving -= Counter([ino])
        if to_disk and before.st_size:
            self.moved_files += 1
            self.moved_bytes += before.st_blocks * BLOCK_BYTES
        return True

    def _identity(self, name: str) -> int:
        try:
            return self._places.lstat(name).st_ino
        except FileNotFoundError:
            raise _Outdated from None

    def _status(self, name: str) -> os.stat_result:
        self._identity(name)
        return self._places.stat(name)

    def _open_source(self, name: str, identity: int, watch: Watch, flags: int) -> int:
        """Opens the contents that are being read. Raises _Outdated if the name no longer has them."""
        if watch.is_changed:
            raise _Outdated
        try:
            fd = self._places.open(name, flags)
        except FileNotFoundError:
            raise _Outdated from None
        try:
            if self._identity(name) != identity:
                raise _Outdated
        except OSError:
            os.close(fd)
            raise
        return fd

    async def _verify(
        self, target: disk_io.Opener, checksum: str, model: os.stat_result, *, to_disk: bool
    ) -> int:
        """Checks a copy, and gives it the times of *model*. Returns its number of blocks. Raises OSError."""
        if to_disk and model.st_size:
            await self.disk.run(partial(disk_io.drop_pages, target))
            if await disk_io.checksum_of(self.disk, target, is_direct=True) != checksum:
                raise OSError(errno.EIO, "it has returned other data than was written")
        return await self.disk.run(partial(disk_io.finish, target, model))

    async def _new_digests(self, ino: int, source: disk_io.Opener) -> Digests | None:
        """Computes missing checksums from RAM, so that no upload and no replica can take damage for the contents."""
        attr = self._index.attr(ino) if self._options.has_copies else None
        if attr is None or not attr.size or self._open_files.has_writers(ino):
            return None
        if self._objects.digests(ino, attr.version) is not None:
            return None

        def compute() -> Digests | None:
            with (
                open(source(os.O_RDONLY | os.O_NOATIME), "rb", 0) as file,
                contextlib.suppress(EOFError),
            ):
                return hash_file(file.fileno(), attr.size)[0]
            return None

        return await run_in_thread(compute)

    def _switch(self, name: str, new: str, checksum: str | None) -> bool:
        """Gives all names of the contents to *new*. *checksum*: None for a move to RAM."""
        ino, places, pins = ino_of(name), self._places, self._open_files.pins
        if ino and (self._owner.uses_passthrough(ino) or ino in self._open_files.outside):
            return False
        old, names = places.lstat(name), [name]
        if checksum is not None:
            names = list({name, *pins.held.names_of(old.st_ino)})
            if len(names) != old.st_nlink:  # a log or a recovery has given them another name
                return False
            if not self._open_files.has_writers(ino):
                places.seal(new, checksum)
        fd = places.open(new, os.O_RDWR)
        try:
            for each in sorted(names):
                places.redirect(each, new)
                self._options.fault("spill:named")
            self._owner.on_moved(ino, fd)
            if checksum is not None:
                pins.note_move(old, fd)
        finally:
            self._arena.reclaimer.close(fd)
        return True

    def _record(self, ino: int, blocks: int, digests: Digests | None) -> None:
        """Notes the blocks of a closed file, so that its next close sees no change."""
        attr = self._index.attr(ino)
        if attr is not None and attr.cached and not self._open_files.has_writers(ino):
            with contextlib.suppress(FsError), self._index.transaction():  # the index may be full
                self._index.set_cached(ino, 1, blocks)
                if digests is not None:
                    self._objects.set_digests(ino, attr.version, digests)

    # contents that were written on the disk

    async def _seal_files(self) -> None:
        state = None
        while True:
            await trio.sleep(QUIET_S)
            if not self.disk.is_working or state == self._state():
                continue
            state, began_s = self._state(), trio.current_time()
            names = (name for kind in (DATA, HELD) for name in self._places.on_disk(kind))
            unsealed = [name async for name in in_slices(names) if self._needs_seal(name)]
            pause_s = (trio.current_time() - began_s) / SCAN_SHARE
            for name in unsealed:
                if self.disk.is_working and self._needs_seal(name):
                    await self._seal(name)
            await trio.sleep_until(began_s + pause_s)

    def _needs_seal(self, name: str) -> bool:
        if self._places.checksum(name) or not self._places.file_of(name):
            return False
        attr = self._index.attr(ino) if (ino := ino_of(name)) else None
        is_closed = attr is not None and bool(attr.cached) and not self._open_files.is_open(ino)
        return is_closed or not ino

    async def _seal(self, name: str) -> None:
        ino, places = ino_of(name), self._places
        file = places.file_of(name)
        try:
            with self._arena.watching(ino) as watch:
                source = partial(self._open_source, name, self._identity(name), watch)
                checksum = await disk_io.checksum_of(self.disk, source)
                await places.sync(name)
                status = await run_in_thread(disk_io.drop_pages, source, abandon_on_cancel=True)
        except _Outdated:
            return
        except OSError as error:
            self.disk.note_error(error)
            return
        if file is not None and places.file_of(name) == file and not watch.is_changed:
            places.seal(name, checksum)
            self.disk.set_size(file, status.st_blocks * BLOCK_BYTES)
            self._record(ino, status.st_blocks, None)


class _Outdated(OSError):
    """The contents were changed, deleted or replaced while they were read."""
