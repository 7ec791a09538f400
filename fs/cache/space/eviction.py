"""Eviction: frees the RAM of files that are already durable.

Invariants:
- Only files that are durable, unchanged, closed, linked and not pinned are evicted. This is checked again right before
  the eviction, and no other task runs in between.
- The object store first confirms that it has the objects, for many files at once.
- The index records that a file is no longer cached before its backing file is removed. A crash in between leaves an
  unused backing file, which is removed later. It never leaves a file without contents.
- While a local disk takes files, a lack of RAM costs no replica: fs.cache.space.spill moves files there instead.
- Uploaded files give way to other programs that share the memory (fs.cache.room).
- Space is freed in advance, because writes that the kernel makes directly (passthrough) cannot be delayed. In a full
  arena they fail.
"""

import logging
import os
import stat
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import trio
import trio.lowlevel

from fs.cache.downloads.fetcher import Fetcher
from fs.cache.eviction_policy import Candidate, EvictionClass, eviction_order
from fs.cache.open_files import OpenFiles
from fs.cache.options import CacheOptions, CacheOwner
from fs.cache.replica_reader import ReplicaIndex
from fs.cache.space.room_waits import RoomWaits
from fs.metadata.database import Index
from fs.threads import run_in_thread
from fs.types import BLOCK_BYTES, Attr

log = logging.getLogger("ckptfs.evict")

CHECK_S, IDLE_CHECK_S = 0.1, 2.0  # seconds between checks, with and without writers
SLOW_CHECK_S = 0.5  # if free space is measured by checking every file
GIVE_WAY_S = 0.1
SCAN_INOS = 4096  # inodes in one query
RESCAN_S = 0.25
SCAN_SHARE = 0.1  # share of the time that may be spent on scans for candidates
RATE_DECAY = 0.7  # per check, while the write rate falls
AHEAD_S = 3.0  # space is kept free for the writes of the next seconds
ROOM_WAIT_S = 30.0
READ_ROOM_WAIT_S = 5.0  # for the confirmation of files that are evicted for a read
BATCH_FILES = 1000  # confirmed in one request
LOOKUP_FILES = 600  # whose copies are looked up at once, if no file is known to be durable
DROP_BYTES = 32 << 20  # of cached blocks, in one step of the event loop
NOT_DURABLE = "it is not durable yet"

_SQL_CACHED = f"""
SELECT i.ino,i.blocks,max(i.mtime_ns,i.atime_ns) FROM inode i
WHERE i.ino>? AND i.ino<=? AND i.cached=1 AND i.blocks>0 AND i.nlink>0
  AND i.mode & {0o170000} = {stat.S_IFREG}
  AND NOT EXISTS(SELECT 1 FROM changed c WHERE c.ino=i.ino)"""
_SQL_CANDIDATES = f"""{_SQL_CACHED}
  AND EXISTS(SELECT 1 FROM object o WHERE o.ino=i.ino AND o.version=i.version)"""


@dataclass(kw_only=True)
class _Candidates:
    """The files to evict next, from RAM or from the disk."""

    on_disk: bool
    files: deque[Candidate] = field(default_factory=deque)
    scan_again_s: float = 0.0


class Evictor:
    """Keeps space free in the arena. `run` must be running."""

    def __init__(
        self,
        index: Index,
        open_files: OpenFiles,
        objects: ReplicaIndex,
        fetcher: Fetcher,
        owner: CacheOwner,
        options: CacheOptions,
    ) -> None:
        self._index = index
        self._arena = open_files.arena
        self._open_files = open_files
        self._objects = objects
        self._fetcher = fetcher
        self._owner = owner
        self._options = options
        self._woken = trio.Event()
        self._freed = trio.Event()
        self._short = trio.Event()
        self._free_lock = trio.Lock()
        self._in_ram, self._on_disk = _Candidates(on_disk=False), _Candidates(on_disk=True)
        self._rate_bytes_s = 0.0
        self._last = 0.0, 0  # time and written bytes at the last check
        self.space_requests: list[tuple[int, int]] = []  # inode and size of each blocked write
        self.room_requests: list[int] = []  # free bytes that each blocked download needs
        self.waits = RoomWaits(options.expects_room)
        self.has_memory_pressure = False
        self._has_room_left = False
        self.evicted_files = 0
        self.evicted_bytes = 0

    def wake(self) -> None:
        """Checks the free space now, because a writer has arrived or a file has become durable."""
        self._woken.set()

    async def run(self, expected_write_bytes: Callable[[], int]) -> None:
        """Keeps the reserve free until cancelled, and space for the expected writes."""
        while True:
            self._woken = trio.Event()
            await self._check_space(expected_write_bytes())
            with trio.move_on_after(self._pause_s()):
                await self._woken.wait()
            await trio.lowlevel.checkpoint()

    async def give_way(self) -> None:
        """Evicts files when other programs come close to needing their memory, until cancelled."""
        while True:
            await trio.sleep(GIVE_WAY_S)
            if not self._arena.may_crowd_others():
                continue
            began_s = trio.current_time()
            used_bytes, room = self._arena.space().used_bytes, self._arena.room
            pause_s = (trio.current_time() - began_s) / SCAN_SHARE
            used_bytes -= await self.free(used_bytes - room.cache_bytes, for_local_use=False)
            # a job that loads a checkpoint grows while the blocks that it has read are still cached
            await self._drop_blocks(
                used_bytes - (room.cache_bytes + room.size_bytes) // 2, opened=True
            )
            await trio.sleep_until(began_s + pause_s)

    def _pause_s(self) -> float:
        if not (self._open_files.writing_inodes() or self.space_requests):
            return IDLE_CHECK_S
        return SLOW_CHECK_S if self._arena.has_size_limit else CHECK_S

    async def _check_space(self, expected_write_bytes: int) -> None:
        space = self._arena.space()
        reserve_bytes = int(space.size_bytes * self._options.reserve_share)
        # the fetcher frees the space for its downloads itself
        ahead_bytes = self._ahead_bytes(space.used_bytes - self._fetcher.fetched_bytes)
        wanted = max(reserve_bytes, expected_write_bytes, min(ahead_bytes, space.size_bytes // 2))
        wanted += sum(size for _, size in self.space_requests)
        short_bytes = min(wanted, space.size_bytes) - space.free_bytes
        # without writers, nothing is worth a copy of a file: the reserve is restored by moving files
        is_written = bool(self._open_files.writing_inodes())
        has_memory_pressure = short_bytes > 0 and (
            await self.free(short_bytes, for_local_use=is_written) < short_bytes
            and not self._disk_takes_files()
        )
        if has_memory_pressure and not is_written:
            missing_bytes = reserve_bytes - self._unused_bytes()
            if (
                missing_bytes > 0
                and await self.free(missing_bytes, keeps_replicas=True) < missing_bytes
            ):
                self._report_short()
        if self.space_requests:
            waiting_bytes = (
                sum(size for _, size in self.space_requests) - self._arena.space().free_bytes
            )
            if waiting_bytes > 0:
                await self.free(waiting_bytes, is_forecast=False)
        # with passthrough, a writer cannot wait for space
        is_needed_now = (
            bool(self.space_requests or self.room_requests) or self._owner.has_passthrough()
        )
        has_room_left = (
            has_memory_pressure and not is_needed_now and space.free_bytes > reserve_bytes
        )
        if (has_memory_pressure, has_room_left) != (self.has_memory_pressure, self._has_room_left):
            is_news = has_memory_pressure and not self.has_memory_pressure
            self.has_memory_pressure, self._has_room_left = has_memory_pressure, has_room_left
            if is_news:
                log.info("the cache is nearly full of files that cannot be evicted")
            self._owner.on_pressure(has_memory_pressure, has_room_left)

    def _disk_takes_files(self) -> bool:
        return self._arena.disk is not None and self._arena.disk.takes_files

    def _unused_bytes(self) -> int:
        """Returns the free space without reservations. These count a block twice while it arrives."""
        space = self._arena.space()
        return space.size_bytes - space.used_bytes

    def _ahead_bytes(self, written_bytes: int) -> int:
        """Returns how much programs may write in `AHEAD_S`: a file can become larger than expected."""
        now_s, (then_s, then_bytes) = trio.current_time(), self._last
        self._last = now_s, written_bytes
        if then_s and now_s > then_s:
            rate = (written_bytes - then_bytes) / (now_s - then_s)
            self._rate_bytes_s = max(rate, self._rate_bytes_s * RATE_DECAY)
        return int(self._rate_bytes_s * AHEAD_S)

    # space

    async def make_room(self, need_bytes: int, prefer_eviction: bool) -> bool:
        """Waits until *need_bytes* are free. Returns False after `ROOM_WAIT_S`, unless `waits` prolongs that.

        *prefer_eviction*: evict other files before dropping blocks of files that are being read. False for a file
        so large that it should replace its own blocks first.
        """
        deadline_s = trio.current_time() + ROOM_WAIT_S
        while (short_bytes := need_bytes - self._arena.space().free_bytes) > 0:
            freed_bytes = await self.free(
                short_bytes,
                prefer_eviction=prefer_eviction,
                is_forecast=False,
                keeps_replicas=need_bytes <= self._unused_bytes(),  # other downloads end first
            )
            if freed_bytes < short_bytes:
                is_over = trio.current_time() > self.waits.end_s(deadline_s)
                if is_over and not self._open_files.pins.give_up():
                    return False
                self.room_requests.append(need_bytes)
                try:
                    await self.wait_freed(CHECK_S)
                finally:
                    self.room_requests.remove(need_bytes)
        return True

    async def try_make_room(
        self, need_bytes: int, prefer_eviction: bool, may_replace: bool
    ) -> bool:
        """Frees *need_bytes* if that costs no replica and no held version. Returns whether they are free.

        *prefer_eviction*: as for `make_room`. *may_replace*: blocks of files that are being read may be dropped.
        """
        with trio.move_on_after(READ_ROOM_WAIT_S):
            while (short_bytes := need_bytes - self._arena.space().free_bytes) > 0:
                if not await self.free(
                    short_bytes,
                    prefer_eviction=prefer_eviction,
                    for_local_use=may_replace,
                    keeps_replicas=True,
                ):
                    break
        return need_bytes <= self._arena.space().free_bytes

    async def wait_short(self) -> None:
        """Returns the next time that `free` cannot free enough for reads and writes on this node."""
        await self._short.wait()

    async def wait_freed(self, timeout_s: float) -> None:
        """Returns when space has been freed, or after *timeout_s*."""
        with trio.move_on_after(timeout_s):
            await self._freed.wait()

    async def free(
        self,
        need_bytes: int,
        *,
        prefer_eviction: bool = True,
        for_local_use: bool = True,
        is_forecast: bool = True,
        keeps_replicas: bool = False,
    ) -> int:
        """Drops cached blocks and evicts files. Returns how many bytes that freed.

        *for_local_use*: the space is for reads and writes on this node. Then, if necessary, replicas kept for other
        nodes are dropped too, and finally blocks of files that are being read. *is_forecast*: no call waits for it.
        *keeps_replicas*: neither drop replicas nor ask for files to be moved.
        """
        keeps_replicas |= self._disk_takes_files()
        async with self._free_lock:
            freed_bytes = await self._wait_reclaimed()  # deleted files go first
            freed_bytes += await self._drop_blocks(need_bytes - freed_bytes, opened=False)
            if not prefer_eviction:
                freed_bytes += await self._drop_blocks(need_bytes - freed_bytes, opened=True)
            freed_bytes += await self._evict_some(need_bytes - freed_bytes, self._in_ram)
            if freed_bytes < need_bytes and for_local_use:
                if not keeps_replicas:
                    freed_bytes += await self._owner.drop_replicas(
                        need_bytes - freed_bytes, is_forecast=is_forecast
                    )
                freed_bytes += await self._drop_blocks(need_bytes - freed_bytes, opened=True)
            await self._arena.reclaimer.wait()
        if freed_bytes:
            self.report_freed()
        if freed_bytes < need_bytes and for_local_use and not keeps_replicas:
            self._report_short()
        return freed_bytes

    async def free_disk(self, need_bytes: int) -> int:
        """Drops cached blocks and evicts files on the local disk. Returns how many bytes that freed."""
        freed_bytes = self._fetcher.drop_idle_on_disk()
        return freed_bytes + await self._evict_some(need_bytes - freed_bytes, self._on_disk)

    async def _wait_reclaimed(self) -> int:
        """Waits until the memory of deleted files is free. Returns how many bytes that freed."""
        if not self._arena.reclaimer.is_busy:
            return 0
        before_bytes = self._unused_bytes()
        await self._arena.reclaimer.wait()
        return max(0, self._unused_bytes() - before_bytes)

    async def _drop_blocks(self, need_bytes: int, *, opened: bool) -> int:
        freed_bytes = 0
        while freed_bytes < need_bytes:
            if freed_bytes:
                await trio.lowlevel.checkpoint()
            step_bytes = min(need_bytes - freed_bytes, DROP_BYTES)
            dropped_bytes = self._fetcher.drop_blocks(step_bytes, opened=opened)
            freed_bytes += dropped_bytes
            if dropped_bytes < step_bytes:
                break
        return freed_bytes

    def _report_short(self) -> None:
        self._short.set()
        self._short = trio.Event()

    def report_freed(self) -> None:
        """Wakes the calls that wait for space."""
        self._freed.set()
        self._freed = trio.Event()

    async def _evict_some(self, need_bytes: int, candidates: _Candidates) -> int:
        freed_bytes = 0
        has_scanned = False  # a second scan would find the same files if none was confirmed
        while freed_bytes < need_bytes:
            if not candidates.files:
                if has_scanned or trio.current_time() < candidates.scan_again_s:
                    break
                await self._scan(candidates)
                has_scanned = True
            files = self._next_files(need_bytes - freed_bytes, candidates)
            freed_bytes += await self._evict_confirmed(files)
        return freed_bytes

    def _next_files(self, need_bytes: int, candidates: _Candidates) -> list[Attr]:
        """Returns the first candidates that together free *need_bytes*."""
        files: list[Attr] = []
        while candidates.files and need_bytes > 0 and len(files) < BATCH_FILES:
            candidate = candidates.files.popleft()
            if self._arena.is_on_disk(candidate.ino) != candidates.on_disk:
                continue
            attr = self._index.attr(candidate.ino)
            if attr is not None and self.reason_to_keep(attr.ino) is None:
                files.append(attr)
                need_bytes -= candidate.memory_bytes
        return files

    async def _evict_confirmed(self, files: Sequence[Attr]) -> int:
        """Evicts the files whose other copies are confirmed. Returns how many bytes that freed."""
        confirmed = await self._owner.confirm(files) if files else set()
        freed_bytes = 0
        for attr in files:
            now = self._index.attr(attr.ino)
            is_same = now is not None and now.version == attr.version
            if attr.ino in confirmed and is_same and self.reason_to_keep(attr.ino) is None:
                freed_bytes += await self._evict(attr.ino)
        return freed_bytes

    async def _scan(self, candidates: _Candidates) -> None:
        began_s = trio.current_time()
        found, not_durable = await self.find_candidates(
            lambda ino: self._arena.is_on_disk(ino) == candidates.on_disk
        )
        if not_durable and not found:
            # other nodes may have copies of them, or have uploaded them
            oldest = eviction_order(not_durable)[:LOOKUP_FILES]
            await self._objects.look_up([each.ino for each in oldest])
            found = [each for each in oldest if self.reason_to_keep(each.ino) is None]
        candidates.files = deque(eviction_order(found))
        now_s = trio.current_time()
        candidates.scan_again_s = now_s + max(RESCAN_S, (now_s - began_s) / SCAN_SHARE)

    async def find_candidates(
        self, is_wanted: Callable[[int], bool]
    ) -> tuple[list[Candidate], list[Candidate]]:
        """Searches the index for closed files, a limited number of rows at a time.

        Returns the durable ones, which a rule may pin, and those that only other nodes may know to be durable.
        """
        found: list[Candidate] = []
        not_durable: list[Candidate] = []
        in_table = self._objects.is_store_only
        query = _SQL_CANDIDATES if in_table else _SQL_CACHED
        after = 0
        while (upto := self._index.inos_upto(after, SCAN_INOS)) is not None:
            rows = self._index.db.execute(query, (after, upto)).fetchall()
            after = upto
            for ino, blocks, changed_ns in rows:
                if not is_wanted(ino):
                    continue
                is_evictable = in_table and not self._open_files.is_open(ino)
                reason = None if is_evictable else self.reason_to_keep(ino)
                if reason in (None, NOT_DURABLE):
                    used_ns = max(changed_ns, self._open_files.last_used_ns(ino))
                    eviction_class = self._owner.eviction_class(ino)
                    candidate = Candidate(ino, blocks * BLOCK_BYTES, used_ns, eviction_class)
                    (found if reason is None else not_durable).append(candidate)
            await trio.lowlevel.checkpoint()
        return found, not_durable

    # one file

    def reason_to_keep(self, ino: int) -> str | None:
        """Returns why a file cannot be evicted now, or None if it can."""
        attr = self._index.attr(ino)
        if attr is None or not attr.nlink:
            return "it has been deleted"
        if not stat.S_ISREG(attr.mode):
            return "it is not a regular file"
        if not attr.cached:
            return "its contents are not in memory"
        if self._open_files.is_open(ino):
            return "it is open"
        is_durable = self._objects.is_durable(ino, attr.version)
        if not self._owner.is_clean(ino) or not is_durable:
            return NOT_DURABLE
        if self._owner.eviction_class(ino) >= EvictionClass.PINNED:
            return "it is pinned"
        return None

    async def evict_if_durable(self, inos: Sequence[int]) -> dict[int, str | None]:
        """Evicts those files whose other copies are confirmed. Returns the `reason_to_keep` that each had before."""
        await self._objects.look_up(inos)
        reasons = {ino: self.reason_to_keep(ino) for ino in inos}
        files = [attr for ino in inos if not reasons[ino] and (attr := self._index.attr(ino))]
        await self._evict_confirmed(files)
        return reasons

    async def evict(self, inos: Sequence[int]) -> list[str | None]:
        """Evicts these files now. Returns for each why it stays, or None if its memory is free."""
        reasons = await self.evict_if_durable(inos)
        for ino in inos:
            attr = self._index.attr(ino)
            if attr is None or not attr.cached:
                if not self._open_files.is_open(ino):
                    self._fetcher.drop(ino)  # it may be partly cached
                reasons[ino] = None
            elif reasons[ino] is None:
                reason = self.reason_to_keep(ino)
                # it counts as not durable once its object was found to be missing
                if reason in (None, NOT_DURABLE):
                    reason = "the store does not confirm that it has the file"
                reasons[ino] = reason
        return [reasons[ino] for ino in inos]

    async def evict_replicated(self, ino: int) -> int:
        """Evicts a file of which this node has just stopped being a holder. Returns how many bytes that freed."""
        attr = self._index.attr(ino)
        if attr is None or not attr.cached or self.is_in_use(ino):
            return 0
        if not self._objects.is_durable(ino, attr.version):
            return 0  # it was written again meanwhile
        self._open_files.pins.give_up_file(ino)  # its upload continues from another node
        freed_bytes = await self._evict(ino)
        self.report_freed()
        return freed_bytes

    def is_in_use(self, ino: int) -> bool:
        """Returns whether a file has to stay on this node, because it is open or stranded, or a rule pins it."""
        if self._open_files.is_open(ino) or self.is_stranded(ino):
            return True
        return self._owner.eviction_class(ino) >= EvictionClass.PINNED

    def is_stranded(self, ino: int) -> bool:
        """Returns whether a file is on a disk that takes no others. Its eviction would then make no room."""
        disk = self._arena.disk
        return disk is not None and not disk.is_working and self._arena.is_on_disk(ino)

    async def _evict(self, ino: int) -> int:
        try:
            fd = self._arena.open(ino, os.O_RDONLY)
        except FileNotFoundError:
            log.error("the backing file of inode %d is missing; its contents are in the store", ino)
            fd = os.open(os.devnull, os.O_RDONLY)
        freed_bytes = self._arena.fstat(fd).st_blocks * BLOCK_BYTES
        self._options.fault("evict:before_commit")
        with self._index.transaction():
            self._index.set_cached(ino, 0, 0)
        self._options.fault("evict:after_commit")
        self._open_files.pins.held.drop_file(ino)
        self._arena.remove(ino)
        self._options.fault("evict:after_remove")
        self._owner.on_evicted(ino)
        self.evicted_files += 1
        self.evicted_bytes += freed_bytes
        if self._arena.is_in_store(fd):
            self._arena.reclaimer.close(fd)
            return freed_bytes
        with trio.CancelScope(shield=True):  # the caller may have been cancelled
            # closing the last descriptor frees the memory, which takes a while for a large file
            await run_in_thread(os.close, fd)
            await self._arena.reclaimer.wait()
        return freed_bytes

    async def remove_leftovers(self) -> None:
        """Removes the backing files of files that are not cached. A killed worker may have left some."""
        for position, ino in enumerate(self._arena.inodes()):
            attr = self._index.attr(ino)
            if attr is not None and not attr.cached and not self._fetcher.is_fetching(ino):
                self._arena.remove(ino)
            if position % 256 == 0:
                await trio.lowlevel.checkpoint()
