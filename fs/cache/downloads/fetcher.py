"""Serves reads of files that are not completely in the arena. Its parts are in fs.cache.

Invariants:
- Only verified blocks are returned, except by `peek`, and of a file that another program has changed.
- A file that is deleted while it is open stays readable.
- A read needs no room in the arena, and takes none from replicas or held versions.
- An open waits at most LOAD_WAIT_S for a download, and never fails because of it.
"""

import contextlib
import errno
import logging
import os
from collections.abc import Callable
from typing import NamedTuple

import trio

from fs.cache.downloads.block_download import ArenaRoom, BlockDownloader
from fs.cache.downloads.download_queue import DownloadQueue
from fs.cache.downloads.partial_file import AHEAD_BYTES, PartialFile, PartialFiles
from fs.cache.downloads.piece_finder import PieceFinder
from fs.cache.downloads.read_buffer import BUFFER_BYTES, ReadBuffer
from fs.cache.downloads.readahead import NEAR_BYTES
from fs.cache.hedged_request import CopyRequest, RequestSlots, SlotsBySource
from fs.cache.open_files import OpenFiles
from fs.cache.options import CacheOptions, CacheOwner
from fs.cache.replica_reader import (
    ReplicaIndex,
    ReplicaReader,
    Superseded,
    Unreadable,
)
from fs.errors import FsError
from fs.metadata.database import Index
from fs.metadata.object_table import StoredObject
from fs.storage.base import RangeReader
from fs.storage.checksums import Digests
from fs.storage.repeats import Repeats
from fs.storage.size_classes import BySize
from fs.types import Attr

log = logging.getLogger("ckptfs.fetch")

PEEKS = 16  # concurrent short reads, in addition to the downloads
PEEK_S = 5.0
COLD_OPENS = 16  # further ones are not reported
LENT_BLOCKS = 3  # behind those of a read, so that its threads ask less often
MIN_LOAD_BYTES = 8 << 20
LOAD_CHECK_S = 0.5
LOAD_WAIT_S = 3.0  # of an open, for the bytes of about a second

Progress = Callable[[int, int], None]


class CachedRange(NamedTuple):
    """A range of a file that can be read at once: *length* bytes of *fd*. A length of 0 means end of file.

    The descriptor is valid only until the caller awaits something.
    """

    fd: int
    length: int


class LentBlocks(NamedTuple):
    """Cached blocks that threads may read at *offsets* of *fd*, while *is_current* returns True."""

    fd: int
    offsets: range
    is_current: Callable[[], bool]


def _lent_until(file: PartialFile, block: int) -> int:
    """Returns the end of the cached blocks from *block* on that a reader gets before it asks for them."""
    if not file.is_small or file.ahead_bytes < AHEAD_BYTES:
        return block  # the arena may need them back
    return block + len(file.valid[block : block + LENT_BLOCKS].partition(b"\0")[0])


class Fetcher:
    """Downloads files from the object store or from other nodes. `run` must be running."""

    def __init__(
        self,
        index: Index,
        open_files: OpenFiles,
        objects: ReplicaIndex,
        store: RangeReader,
        owner: CacheOwner,
        options: CacheOptions,
        room: ArenaRoom,
    ) -> None:
        self._index = index
        self._arena = open_files.arena
        self._open_files = open_files
        self._objects = objects
        self._store = store
        self._owner = owner
        self._options = options
        downloader = BlockDownloader(self._arena, store, options, room)
        self._files = PartialFiles(index, open_files, downloader.concurrency)
        self._buffer = ReadBuffer(self._arena)
        self._downloads = DownloadQueue(self._arena, store, self._files, downloader, self._buffer)
        self.drop_blocks, self.lend = self._files.drop_blocks, self._files.lend
        self.await_block, self.drop = self._files.await_block, self._files.drop
        self.drop_on_disk, self.missing_bytes = self._files.drop_on_disk, self._files.missing_bytes
        self.drop_idle_on_disk = self._files.drop_idle_on_disk
        self.idle_bytes = self._files.idle_bytes
        self.demanded = self._files.demanded
        self.has_bucket = downloader.has_bucket
        self._slots = SlotsBySource(downloader.concurrency, Repeats(1) if self.has_bucket else None)
        # another node answers only when it has hashed the file
        self._checksum_slots = BySize(lambda size: SlotsBySource(downloader.concurrency))
        self._peek_slots = RequestSlots(PEEKS)
        self._pieces = PieceFinder(index, objects, store, self._slots, options.read_timeout_s)
        # the inodes of files that were opened for reading while they were not cached
        self._cold_opened, self.cold_opens = trio.open_memory_channel[int](COLD_OPENS)
        self._opening: dict[int, trio.Event] = {}
        self._room = room
        self._unlinked: dict[int, int] = {}  # running downloads, and the RAM that each asked for
        self._uncacheable: set[int] = set()  # deleted files whose download has failed
        self.wrong_answers = 0  # responses with corrupt data

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs the downloads until cancelled."""
        await self._downloads.run(task_status)

    # reading

    def attr(self, ino: int) -> Attr:
        """Returns the attributes of a file. Raises FsError ESTALE."""
        attr = self._index.attr(ino)
        if attr is None:
            raise FsError(errno.ESTALE)
        return attr

    def cached_range(self, ino: int, offset: int, size: int) -> CachedRange | None:
        """Returns the range if it is already cached, else None."""
        file = self._files.get(ino)
        if file is None:
            return None
        count = max(0, min(size, file.size - offset))
        if count:
            blocks = file.blocks(offset, count)
            if file.overflow is not None and file.overflow.has(blocks):
                file = file.overflow
            elif not file.has(blocks):
                return None
            self._downloads.note_read(file, offset, count, blocks)
        return CachedRange(file.fd, count)

    def lend_blocks(
        self, ino: int, offset: int, size: int, held: contextlib.ExitStack
    ) -> LentBlocks | None:
        """Keeps the blocks of a range cached until *held* is closed. None if they are not all in the arena."""
        file = self._files.get(ino)
        if file is None or file.overflow is not None or offset + size > file.size:
            return None
        after = _lent_until(file, file.blocks(offset, size).stop)
        size = min(file.size, after * file.block_bytes) - offset
        fd = held.enter_context(self.lend(ino, file.version, offset, size))
        if fd is None:
            held.close()
            return None
        blocks = file.blocks(offset, size)
        offsets = range(blocks.start * file.block_bytes, blocks.stop * file.block_bytes)
        return LentBlocks(fd, offsets, lambda: not file.is_closed)

    async def fetch_range(self, ino: int, offset: int, size: int) -> CachedRange | None:
        """Downloads the range and returns it. Returns None if the whole file is cached by then. Raises FsError."""
        try:
            return await self._fetch_range(ino, offset, size)
        except Unreadable as error:
            if (direct := await self._owner.read_directly(ino, offset, size)) is not None:
                return CachedRange(*direct)
            error.report()
            raise

    async def fetch_for_direct(self, ino: int, offset: int, size: int) -> tuple[int, range] | None:
        """Downloads the first block of a range. Returns the partly cached backing file, and verified offsets in it.

        None: the file is cached by then, or is read past the arena. Raises FsError.
        """
        file = await self._file(ino)
        if file is None or file.overflow is not None or file.is_on_disk or offset >= file.size:
            return None
        start, length = file.extent(block := offset // file.block_bytes)
        size = min(size, start + length - offset)
        if (seen := file.unseen_from.get(block)) is not None and offset - start <= NEAR_BYTES:
            # the reader has used up the offsets that it got before
            if seen < start:
                self._downloads.note_read(file, seen, start - seen, file.blocks(seen, start - seen))
            await self._downloads.gather(file, range(block, block + 1 + LENT_BLOCKS))
        await self._fetch_range(ino, offset, size)
        if file.is_closed or not file.valid[block]:
            return None
        after = _lent_until(file, block + 1)
        file.unseen_from[after] = offset + size
        return file.fd, range(start, min(file.size, after * file.block_bytes))

    async def _fetch_range(self, ino: int, offset: int, size: int) -> CachedRange | None:
        deadline_s = trio.current_time() + self._options.read_timeout_s
        while (file := await self._file(ino)) is not None:
            found = self.cached_range(ino, offset, size)
            if found is not None:
                return found
            count = min(size, file.size - offset)
            is_waiting = file.full_requests and not file.is_on_disk
            if is_waiting and self._arena.space().free_bytes < file.extent(0)[1]:
                self._overflow(file)  # the downloads of the whole file wait for room
            target = file.overflow or file
            try:
                await self._fetch_blocks(target, offset, count, deadline_s)
            except Unreadable as error:
                if error.errno != errno.ENOSPC or target.is_buffered or not self._overflow(file):
                    raise
        return None

    def _overflow(self, file: PartialFile) -> bool:
        """Reads a file without caching until its last close. Returns False if its blocks are too large for that."""
        if is_suited := self._buffer.suits(file):
            file.open_overflow(BUFFER_BYTES)
        return is_suited

    async def _fetch_blocks(
        self, file: PartialFile, offset: int, count: int, deadline_s: float
    ) -> None:
        blocks = file.blocks(offset, count)
        if file.is_buffered:
            await self._buffer.reserve(file, blocks, deadline_s)
        file.pins.update(blocks)
        try:
            for block in blocks:
                self._downloads.start_download(file, block)
            self._downloads.note_read(file, offset, count, blocks)
            for block in blocks:
                await self._downloads.fetch_block(file, block, deadline_s)
        finally:
            file.pins.subtract(blocks)

    async def peek(self, ino: int, offset: int, size: int) -> bytes:
        """Reads a few bytes of a file that is not cached, without downloading whole blocks. Raises FsError.

        The bytes are neither verified nor cached. Use them to inspect a file, never to answer a read(2).
        """

        def read(found: StoredObject) -> bytes:
            buffer = bytearray(size)
            self._store.read_into(found.key, offset, memoryview(buffer), found.etag)
            return bytes(buffer)

        source = self._source(self.attr(ino), self._peek_slots)
        timeout_s = min(PEEK_S, self._options.read_timeout_s)
        return await source.call_with_retries(
            CopyRequest(read), timeout_s=timeout_s, what="reading"
        )

    async def ensure_cached(self, ino: int, progress: Progress | None = None) -> None:
        """Downloads all missing blocks of a file. Calls *progress* with (cached bytes, total bytes).

        Raises FsError ESTALE, EIO, or ENOSPC if the file is larger than the arena or no space can be freed.
        """
        try:
            if self._arena.overflow is not None and progress is None:  # not for a prefetch
                await self._place_whole(ino)
            await self._ensure_cached(ino, progress)
        except Unreadable as error:
            if self._open_files.is_open(ino):
                error.report()
            raise

    async def _place_whole(self, ino: int) -> None:
        """Begins the download of a file that is about to be changed: in the overflow, if RAM has no room for it."""
        file = self._files.get(ino)
        if file is not None and not file.is_on_disk and file.size > self._arena.space().size_bytes:
            for scope in file.scopes:
                scope.cancel()
            self.drop(ino)
        await self._file(ino, may_overflow=True)

    async def _ensure_cached(self, ino: int, progress: Progress | None) -> None:
        while (file := await self._file(ino)) is not None:
            if not file.is_on_disk and file.size > self._arena.space().size_bytes:
                raise FsError(errno.ENOSPC, f"inode {ino} is larger than the cache")
            file.full_requests += 1
            try:
                self._downloads.fetch_ahead(file, range(file.count))
                for block in range(file.count):
                    deadline_s = trio.current_time() + self._options.read_timeout_s
                    await self._downloads.fetch_block(file, block, deadline_s, is_read=False)
                    if progress is not None:
                        cached_bytes = file.valid.count(1) * file.block_bytes
                        progress(min(cached_bytes, file.size), file.size)
            finally:
                file.full_requests -= 1

    async def _begin_load(self, ino: int) -> PartialFile | None:
        """Returns an open file if RAM has room for all of it. A failure is left to the first read."""
        try:
            file = await self._file(ino)
        except FsError:
            return None
        if file is None or file.is_on_disk or not file.is_small:
            return None
        return file if await self._room.try_make(self.missing_bytes(), True, False) else None

    async def load_at_open(self, attr: Attr) -> bool:
        """Tries to download a file during open(2), so that the kernel can read it. Returns whether it is in RAM now."""
        ino = attr.ino
        if attr.size < MIN_LOAD_BYTES or not self._owner.has_passthrough():
            return False
        if self._owner.uses_passthrough(ino) is not None:
            return False  # an open file keeps its lane
        with trio.move_on_after(LOAD_WAIT_S):
            await self._load_if_allowed(attr)
        return bool(self.attr(ino).cached) and not self._arena.is_on_disk(ino)

    async def _load_if_allowed(self, attr: Attr) -> None:
        """Downloads an open file into RAM if the allowance of readahead covers it. It goes on if this is cancelled."""
        allowance = self._downloads.allowance_at_start()
        if attr.size > self._arena.space().size_bytes // 4:
            return
        # another reader may have paid for the file already
        if attr.size > allowance.left_bytes and not self.is_fetching(attr.ino):
            return
        file = await self._begin_load(attr.ino)
        if file is not None and not file.is_closed and file.readahead.take_all(allowance):
            self._downloads.fetch_ahead(file, range(file.count))
            while not (file.is_closed or file.failed or file.overflow):
                with trio.move_on_after(LOAD_CHECK_S):
                    await file.closed.wait()
                allowance.refilled_s = trio.current_time()  # the link has not been idle

    async def begin_speculative(self, attr: Attr) -> PartialFile | None:
        """Prepares `fetch_speculative`. None: the version is cached or replaced. Raises FsError."""
        if self.attr(attr.ino).version != attr.version:
            return None
        return self._files.get(attr.ino) or await self._file(attr.ino)

    async def fetch_speculative(self, file: PartialFile, block: int) -> bool:
        """Downloads a block that no program has asked for. Returns whether this call has done so. Raises FsError."""
        if file.valid[block] or block in file.downloads or file.overflow is not None:
            return False
        file.is_speculative = not (file.full_requests or self._open_files.is_open(file.ino))
        file.guessed.add(block)
        try:
            await self._downloads.fetch_block(file, block, trio.current_time(), is_read=False)
        finally:
            file.guessed.discard(block)
            self._downloads.cancel_guess(file, block)  # it still runs if this call was cancelled
        return bool(file.valid[block])

    def store(self, attr: Attr, data: bytes) -> None:
        """Caches the verified contents of a small file in RAM, unless it is in use. Raises OSError, FsError."""
        ino = attr.ino
        if not attr.nlink or self.is_fetching(ino) or self._open_files.is_open(ino):
            return
        if self._arena.replicas.get(ino) == 0:
            return  # its room is on the disk, not in RAM
        self._files.add(attr, self._source(attr, self._slots), None, None)
        try:
            file = self._files.get(ino)
            if file is not None and os.pwrite(file.fd, data, 0) == attr.size:
                self._files.complete(file)
                self._downloads.fetched_bytes += attr.size
        finally:
            self.drop(ino)  # unless it is complete

    # events

    def before_open(self, attr: Attr) -> Attr:
        """Returns the attributes of a file that is being opened. A speculative one may be cached from now on."""
        with contextlib.suppress(trio.WouldBlock):
            self._cold_opened.send_nowait(attr.ino)
        if not self.is_fetching(attr.ino):
            return attr
        self._files.note_use(attr.ino)
        return self.attr(attr.ino)

    async def on_open(self, attr: Attr) -> None:
        """Keeps an open file readable whatever other nodes do with it. Raises FsError ESTALE: it is too late."""
        if self._options.hold is not None:
            await self._options.hold(attr)

    async def try_cache(self, attr: Attr) -> None:
        """Downloads a small file if the arena has room. A failure is left to the first read."""
        with contextlib.suppress(FsError):
            await self._fetch_range(attr.ino, 0, attr.size)

    def on_last_close(self, ino: int) -> None:
        """Stops readahead for a file that is no longer open. Its blocks stay cached while there is space."""
        self._uncacheable.discard(ino)
        file = self._files.get(ino)
        if file is not None:
            file.close_overflow()
        if file is not None and not file.full_requests:
            self._downloads.stop_readahead(file)
            if 1 not in file.valid and not file.downloads:
                self.drop(ino)
        self._files.drop_idle()

    def on_unlink(self, ino: int) -> None:
        """Downloads the rest of an open file that was deleted or replaced, so that its other copies can be freed."""
        if self._downloads.nursery is not None and ino not in self._unlinked:
            self._unlinked[ino] = 0
            self._downloads.nursery.start_soon(self._cache_unlinked, ino)

    async def _cache_unlinked(self, ino: int) -> None:
        try:
            if (file := await self._file(ino)) is not None and not file.is_on_disk:
                await self._require_room_for_rest(file)
            await self._ensure_cached(ino, None)
        except OSError as error:
            if self._open_files.is_open(ino) and ino not in self._uncacheable:
                self._uncacheable.add(ino)
                log.warning(
                    "cannot cache inode %d, deleted while open: %s; its other copies stay until it is closed",
                    ino,
                    error,
                )
        finally:
            del self._unlinked[ino]

    async def _require_room_for_rest(self, file: PartialFile) -> None:
        """Raises FsError ENOSPC if the rest of a deleted file would take the room of replicas or held versions."""
        self._unlinked[file.ino] = max(0, file.size - file.valid.count(1) * file.block_bytes)
        need_bytes = sum(self._unlinked.values())
        may_fit = max(need_bytes, file.size) <= self._arena.space().size_bytes
        if not (may_fit and await self._room.try_make(need_bytes, True, False)):
            raise FsError(errno.ENOSPC, "the cache has no room for it")

    def holds(self, key: str) -> bool:
        """Returns whether the object under *key* has a version that is open on a node which has not cached it."""
        found = self._objects.get(key)
        if found is None:
            return False
        if self._index.version_id(found.ino, found.version) in self._open_files.pins.held.read:
            return True
        attr = self._index.attr(found.ino) if self._open_files.is_open(found.ino) else None
        return attr is not None and not attr.cached and found.has_contents_of(attr)

    # state

    @property
    def fetched_bytes(self) -> int:
        return self._downloads.fetched_bytes

    @property
    def is_busy(self) -> bool:
        return self._downloads.is_busy

    def allowed_bytes(self) -> int:
        """Returns how much a load that begins now may fetch ahead."""
        return self._downloads.allowance_at_start().left_bytes

    def is_fetching(self, ino: int) -> bool:
        """Returns whether the file is partly cached."""
        return self._files.get(ino) is not None

    # one file

    async def _file(self, ino: int, *, may_overflow: bool = False) -> PartialFile | None:
        """Returns the state of a partly cached file. None if it is completely cached."""
        self._files.note_use(ino)
        while (file := self._files.get(ino)) is None:
            attr = self.attr(ino)
            if attr.cached:
                return None
            if self._owner.is_read_directly(ino):
                raise Superseded
            if self._is_freed(attr):
                raise FsError(errno.ESTALE, f"inode {ino} has been deleted")
            if ino in self._opening:
                await self._opening[ino].wait()
                continue
            opening = self._opening[ino] = trio.Event()
            try:
                await self._open(attr, may_overflow=may_overflow)
            finally:
                del self._opening[ino]
                opening.set()
        return file

    def _is_freed(self, attr: Attr) -> bool:
        """Returns whether only the row of a deleted file is left. Nothing would drop new blocks of it."""
        return not attr.nlink and not self._open_files.is_open(attr.ino)

    def _source(self, attr: Attr, slots: RequestSlots) -> ReplicaReader:
        return ReplicaReader(
            self._store,
            self._objects,
            self._index,
            attr,
            slots,
            self._owner.is_clean,
            self._count_corrupt,
            self._options.rank_of,
            self._options.may_wait,
        )

    def _count_corrupt(self) -> None:
        self.wrong_answers += 1

    async def _open(self, attr: Attr, *, may_overflow: bool) -> None:
        """Gets the checksums of a file and creates its backing file, into which blocks can then be downloaded."""
        source = self._source(attr, self._slots)
        digests = None
        if attr.size:
            try:
                asking = self._source(attr, self._checksum_slots.of(attr.size))
                digests = await asking.digests(self._options.read_timeout_s)
                if digests is not None and digests.size == attr.size:
                    digests = await self._pieces.refine(attr, source, digests)
            except Superseded:
                return
        has_disk = self._arena.disk is not None and (may_overflow or self._arena.overflow is None)
        if not has_disk or self._owner.is_replicated_log(attr.ino):
            self._add(attr, source, digests, None)
            return
        is_replica = attr.ino in self._arena.replicas
        async with self._arena.new_on_disk(attr.size, is_replica=is_replica) as on_disk:
            self._add(attr, source, digests, on_disk)

    def _add(
        self, attr: Attr, source: ReplicaReader, digests: Digests | None, on_disk: str | None
    ) -> None:
        now = self._index.attr(attr.ino)
        if now is None or now.cached or now.version != attr.version or self._is_freed(now):
            return
        if digests is not None and digests.size != attr.size:
            raise Unreadable(
                f"inode {attr.ino}: the recorded checksums belong to a file of another size",
                final=True,
            )
        self._files.add(now, source, digests, on_disk)
