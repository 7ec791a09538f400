"""Downloads missing blocks into the arena and verifies them.

Invariants:
- No byte is returned before its block is verified, against the checksum of the block if there is one, else against
  the object's ETag and length. A corrupt block is downloaded again, and after several attempts the read fails. A
  read never returns corrupt data, or zeros in place of data.
- Random reads download only the blocks they need. For sequential reads, a growing number of blocks is fetched
  ahead. Each block is downloaded once, however many readers wait for it. A reader that stops waiting does not
  cancel the download.
- The memory for downloads is limited, whatever the size of the file: one buffer of `RANGE_BYTES` per running
  request. The backing file is written with pwrite, never through a mapping, so a full arena causes an error, not a
  signal.
- A file counts as cached when it has all its blocks and the times from the index are restored. Until then its
  blocks are lost when the worker dies, and the least recently used ones are dropped when the arena needs space.
- The backing file of a dropped file is removed, never reused. A thread that still writes to it does no harm.
- Other nodes can read blocks that are cached here, also of files that are partly cached.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import itertools
import logging
import os
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import NamedTuple

import trio

from fs.cache.block_checksums import BlockChecksum
from fs.cache.open_files import OpenFiles
from fs.cache.options import CacheOptions, CacheOwner
from fs.cache.readahead import ReadaheadStreams
from fs.cache.replica_reader import (
    BAD_ATTEMPTS,
    ReplicaIndex,
    ReplicaReader,
    Superseded,
    Unreadable,
)
from fs.errors import FsError
from fs.integrity.checksums import MIN_BLOCK_BYTES, Digests
from fs.metadata.database import Index
from fs.metadata.object_table import StoredObject
from fs.storage.base import RangeReader
from fs.types import Attr

log = logging.getLogger("ckptfs.fetch")

RANGE_BYTES = MIN_BLOCK_BYTES
MAX_AHEAD_BYTES = 128 << 20
PEEKS = 16  # concurrent short reads, in addition to the downloads
PEEK_S = 5.0
CORRUPT_WAIT_S = 0.2  # the writer may be about to publish a new version
MAX_REQUESTS = 10  # limits the buffers to 80 MiB, whatever concurrency is configured
# Blocks from nodes that are still reading the file arrive one after the other. If they all arrived at the same time,
# the next node in the chain could not start before.
SHARED_REQUESTS = 1
FAILED_KEPT_S = 2.0  # the kernel repeats reads that failed in its readahead
IDLE_FILES_KEPT = 256  # partly cached files that are not open

Progress = Callable[[int, int], None]


class CachedRange(NamedTuple):
    """A range of a file that can be read at once: *length* bytes of *fd*. A length of 0 means end of file.

    The descriptor is valid only until the caller awaits something.
    """

    fd: int
    length: int


class _File:
    """One version of a file that is partly cached."""

    def __init__(
        self,
        attr: Attr,
        source: ReplicaReader,
        digests: Digests | None,
        fd: int,
        arena_bytes: int,
    ) -> None:
        self.ino = attr.ino
        self.version = attr.version
        self.size = attr.size
        self.source = source
        self.digests = digests
        self.fd = fd
        self.block_bytes = RANGE_BYTES if digests is None else digests.block_bytes
        self.count = -(-attr.size // self.block_bytes)
        self.valid = bytearray(self.count)
        self.used_s = [0.0] * self.count  # when each block was last read
        self.pins: Counter[int] = Counter()
        self.downloads: dict[int, trio.Event] = {}
        self.failed: dict[int, tuple[float, Unreadable]] = {}
        self.streams = ReadaheadStreams()
        self.full_requests = 0
        self.is_small = attr.size <= arena_bytes // 2  # then other files may be evicted for it
        self.ahead_bytes = max(self.block_bytes, min(MAX_AHEAD_BYTES, arena_bytes // 4))
        self.is_closed = False  # it was dropped, or is completely cached
        self._lock = threading.Lock()

    def close(self) -> None:
        """Closes the backing file. Threads use their own descriptors."""
        with self._lock:
            self.is_closed = True
            for event in self.downloads.values():
                event.set()  # wakes the readers, which then look at the file again
            os.close(self.fd)

    def descriptor(self) -> int | None:
        """Returns a new descriptor for a thread, which closes it. None if the file is closed."""
        with self._lock:
            return None if self.is_closed else os.dup(self.fd)

    def blocks(self, offset: int, size: int) -> range:
        """Returns the blocks that contain this range (*size* above 0)."""
        return range(offset // self.block_bytes, (offset + size - 1) // self.block_bytes + 1)

    def extent(self, block: int) -> tuple[int, int]:
        """Returns the (offset, length) of a block."""
        offset = block * self.block_bytes
        return offset, min(self.block_bytes, self.size - offset)

    def has(self, blocks: range) -> bool:
        return 0 not in self.valid[blocks.start : blocks.stop]


class Fetcher:
    """Downloads files from the object store or from other nodes. `run` must be running.

    *make_room*: waits until that many bytes are free, and returns False if that takes too long. Its second argument is
    False for files so large that they should replace their own blocks first.
    """

    def __init__(
        self,
        index: Index,
        open_files: OpenFiles,
        objects: ReplicaIndex,
        store: RangeReader,
        owner: CacheOwner,
        options: CacheOptions,
        make_room: Callable[[int, bool], Awaitable[bool]],
    ) -> None:
        self._index = index
        self._arena = open_files.arena
        self._open_files = open_files
        self._objects = objects
        self._store = store
        self._owner = owner
        self._options = options
        self._make_room = make_room
        self._concurrency = min(options.fetch_concurrency, MAX_REQUESTS)
        self._limiter = trio.CapacityLimiter(self._concurrency)
        self._shared_limiter = trio.CapacityLimiter(SHARED_REQUESTS)
        self._peek_limiter = trio.CapacityLimiter(PEEKS)
        self._files: dict[int, _File] = {}
        self._opening: dict[int, trio.Event] = {}
        self._queue: dict[tuple[_File, int], None] = {}  # blocks to fetch ahead, in this order
        self._running_requests = 0
        self._buffers: list[bytearray] = []
        self._nursery: trio.Nursery | None = None
        self._unlinked: set[int] = set()
        self.fetched_bytes = 0
        self.wrong_answers = 0  # responses with corrupt data

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs the downloads until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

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
            if not file.has(blocks):
                return None
            self._note_read(file, offset, count, blocks)
        return CachedRange(file.fd, count)

    async def fetch_range(self, ino: int, offset: int, size: int) -> CachedRange | None:
        """Downloads the range and returns it. Returns None if the whole file is cached by then. Raises FsError."""
        deadline_s = trio.current_time() + self._options.read_timeout_s
        while (file := await self._file(ino)) is not None:
            found = self.cached_range(ino, offset, size)
            if found is not None:
                return found
            count = min(size, file.size - offset)
            blocks = file.blocks(offset, count)
            file.pins.update(blocks)
            try:
                for block in blocks:
                    self._start_download(file, block)
                self._note_read(file, offset, count, blocks)
                for block in blocks:
                    await self._fetch_block(file, block, deadline_s)
            finally:
                file.pins.subtract(blocks)
        return None

    async def peek(self, ino: int, offset: int, size: int) -> bytes:
        """Reads a few bytes of a file that is not cached, without downloading whole blocks. Raises FsError.

        The bytes are neither verified nor cached. Use them to inspect a file, never to answer a read(2).
        """

        def read(found: StoredObject) -> bytes:
            buffer = bytearray(size)
            self._store.read_into(found.key, offset, memoryview(buffer), found.etag)
            return bytes(buffer)

        source = self._source(self.attr(ino), self._peek_limiter)
        timeout_s = min(PEEK_S, self._options.read_timeout_s)
        return await source.call_with_retries(read, timeout_s=timeout_s, what="reading")

    async def ensure_cached(self, ino: int, progress: Progress | None = None) -> None:
        """Downloads all missing blocks of a file. Calls *progress* with (cached bytes, total bytes).

        Raises FsError ESTALE, EIO, or ENOSPC if the file is larger than the arena or no space can be freed.
        """
        while (file := await self._file(ino)) is not None:
            if file.size > self._arena.space().size_bytes:
                raise FsError(errno.ENOSPC, f"inode {ino} is larger than the arena")
            file.full_requests += 1
            try:
                self._fetch_ahead(file, range(file.count))
                for block in range(file.count):
                    deadline_s = trio.current_time() + self._options.read_timeout_s
                    await self._fetch_block(file, block, deadline_s)
                    if progress is not None:
                        cached_bytes = file.valid.count(1) * file.block_bytes
                        progress(min(cached_bytes, file.size), file.size)
            finally:
                file.full_requests -= 1

    # events

    def drop(self, ino: int) -> None:
        """Drops the cached blocks of a file that is only partly cached."""
        file = self._files.pop(ino, None)
        if file is not None:
            self._arena.remove(ino)
            file.close()

    def on_last_close(self, ino: int) -> None:
        """Stops readahead for a file that is no longer open. Its blocks stay cached while there is space."""
        self._unlinked.discard(ino)
        file = self._files.get(ino)
        if file is not None and not file.full_requests:
            self._queue = {each: None for each in self._queue if each[0] is not file}
            if 1 not in file.valid and not file.downloads:
                self.drop(ino)
        idle = [each.ino for each in self._files.values() if not self._is_in_use(each)]
        for old in idle[:-IDLE_FILES_KEPT]:
            self.drop(old)

    def on_unlink(self, ino: int) -> None:
        """Downloads the rest of a deleted file that is still open. `holds` keeps its object in the store meanwhile."""
        self._unlinked.add(ino)
        if self._nursery is not None:
            self._nursery.start_soon(self._cache_unlinked, ino)

    async def _cache_unlinked(self, ino: int) -> None:
        try:
            await self.ensure_cached(ino)
        except FsError as error:
            # too large, or the store is unreachable: `holds` keeps the object until the last close
            log.warning(
                "cannot cache inode %d, deleted while open: %s; its object stays in the store until it is closed",
                ino,
                error,
            )

    def holds(self, key: str) -> bool:
        """Returns whether the object under *key* belongs to a deleted file that is still being read.

        Such an object must not be deleted or replaced.
        """
        found = self._objects.get(key) if self._unlinked else None
        if found is None or found.ino not in self._unlinked:
            return False
        attr = self._index.attr(found.ino)
        held = attr is not None and not attr.cached and self._open_files.is_open(found.ino)
        if not held:
            self._unlinked.discard(found.ino)
        return held

    # blocks for other nodes

    async def await_block(self, ino: int, version: int, offset: int) -> bool:
        """Waits while the block at *offset* is being downloaded. Returns whether it is cached."""
        file = self._files.get(ino)
        if file is not None and file.version == version and offset < file.size:
            block = offset // file.block_bytes
            if block in file.downloads:
                await file.downloads[block].wait()
            if not file.is_closed:
                return bool(file.valid[block])
        attr = self._index.attr(ino)
        return attr is not None and attr.version == version and bool(attr.cached)

    @contextlib.contextmanager
    def lend(self, ino: int, version: int, offset: int, size: int) -> Iterator[int | None]:
        """Yields a descriptor of a partly cached file, whose range stays cached meanwhile. None if it is not cached."""
        file = self._files.get(ino)
        if file is None or file.version != version or offset + size > file.size:
            yield None
            return
        blocks = file.blocks(offset, size)
        fd = file.descriptor() if file.has(blocks) else None
        if fd is None:
            yield None
            return
        file.pins.update(blocks)
        try:
            yield fd
        finally:
            file.pins.subtract(blocks)
            os.close(fd)

    @property
    def is_busy(self) -> bool:
        return self._running_requests > 0

    def is_fetching(self, ino: int) -> bool:
        """Returns whether the file is partly cached."""
        return ino in self._files

    def _is_in_use(self, file: _File) -> bool:
        return bool(file.downloads or file.full_requests or self._open_files.is_open(file.ino))

    # one file

    async def _file(self, ino: int) -> _File | None:
        """Returns the state of a partly cached file. None if it is completely cached."""
        while (file := self._files.get(ino)) is None:
            attr = self.attr(ino)
            if attr.cached:
                return None
            if ino in self._opening:
                await self._opening[ino].wait()
                continue
            opening = self._opening[ino] = trio.Event()
            try:
                await self._open(attr)
            finally:
                del self._opening[ino]
                opening.set()
        return file

    def _source(self, attr: Attr, limiter: trio.CapacityLimiter) -> ReplicaReader:
        return ReplicaReader(
            self._store,
            self._objects,
            self._index,
            attr,
            limiter,
            self._owner.is_clean,
            self._count_corrupt,
        )

    def _count_corrupt(self) -> None:
        self.wrong_answers += 1

    async def _open(self, attr: Attr) -> None:
        """Gets the checksums of a file and creates its backing file, into which blocks can then be downloaded."""
        source = self._source(attr, self._limiter)
        digests = None
        if attr.size:
            try:
                digests = await source.digests(self._options.read_timeout_s)
            except Superseded:
                return
        now = self._index.attr(attr.ino)
        if now is None or now.cached or now.version != attr.version:
            return
        if digests is not None and digests.size != attr.size:
            raise Unreadable(
                f"inode {attr.ino}: the stored checksums belong to a file of another length",
                final=True,
            )
        # always a new backing file: a thread may still write to the old one
        self._arena.remove(attr.ino)
        self._arena.create(attr.ino)
        fd = self._arena.open(attr.ino)
        os.ftruncate(fd, attr.size)
        file = self._files[attr.ino] = _File(
            now, source, digests, fd, self._arena.space().size_bytes
        )
        if file.count == 0:
            self._complete(file)

    def _complete(self, file: _File) -> None:
        """Records that a file is completely cached."""
        del self._files[file.ino]
        attr = self._index.attr(file.ino)
        if attr is not None and not attr.cached and attr.version == file.version:
            self._arena.set_times(file.ino, attr.atime_ns, attr.mtime_ns)
            blocks = os.fstat(file.fd).st_blocks
            with self._index.transaction():
                self._index.set_cached(file.ino, 1, blocks)
        file.close()

    # one block

    def _note_read(self, file: _File, offset: int, size: int, blocks: range) -> None:
        now_s = trio.current_time()
        for block in blocks:
            file.used_s[block] = now_s
        end = min(file.size, offset + size + file.streams.note(offset, size, file.ahead_bytes))
        if end > offset + size:
            self._fetch_ahead(file, file.blocks(offset + size, end - offset - size))

    def _fetch_ahead(self, file: _File, blocks: Iterable[int]) -> None:
        for block in blocks:
            if not file.valid[block] and block not in file.downloads:
                self._queue[file, block] = None
        self._start_queued()

    def _start_queued(self) -> None:
        while self._queue and self._running_requests < self._concurrency:
            with contextlib.suppress(FsError):  # its download has just failed
                self._start_download(*next(iter(self._queue)))

    def _start_download(self, file: _File, block: int) -> None:
        """Starts to download a block, unless that is running. Raises the error of a download that just failed."""
        self._queue.pop((file, block), None)
        if file.is_closed or file.valid[block] or block in file.downloads:
            return
        failed_s, failure = file.failed.get(block, (0.0, None))
        if failure is not None and trio.current_time() < failed_s + FAILED_KEPT_S:
            raise failure
        if self._nursery is None:
            raise FsError(errno.EIO, "cannot download before the worker has started")
        file.downloads[block] = trio.Event()
        self._running_requests += self._request_count(file, block)
        self._nursery.start_soon(self._download, file, block)

    def _request_count(self, file: _File, block: int) -> int:
        return min(self._concurrency, -(-file.extent(block)[1] // RANGE_BYTES))

    async def _fetch_block(self, file: _File, block: int, deadline_s: float) -> None:
        """Returns when the block is cached or the file is closed. Raises Unreadable."""
        while not file.is_closed and not file.valid[block]:
            self._start_download(file, block)
            await file.downloads[block].wait()
            _, failure = file.failed.get(block, (0.0, None))
            if failure and not failure.final and trio.current_time() < deadline_s - FAILED_KEPT_S:
                # the download hit the deadline of an earlier reader; this reader still has time
                del file.failed[block]

    async def _download(self, file: _File, block: int) -> None:
        """Downloads a block, records the result and wakes the readers."""
        file.failed.pop(block, None)
        try:
            await self._download_block(file, block)
            if not file.is_closed:
                file.used_s[block] = trio.current_time()
                file.valid[block] = 1
                self.fetched_bytes += file.extent(block)[1]
                if 0 not in file.valid:
                    self._complete(file)
        except Unreadable as error:
            file.failed[block] = trio.current_time(), error
        except Exception as error:
            log.exception(
                "cannot download block %d of inode %d; reads fail with EIO", block, file.ino
            )
            failure = Unreadable(f"{type(error).__name__}: {error}", final=True)
            file.failed[block] = trio.current_time(), failure
        finally:
            self._running_requests -= self._request_count(file, block)
            file.downloads.pop(block).set()
            self._start_queued()
            if not self._running_requests:
                self._buffers.clear()

    async def _download_block(self, file: _File, block: int) -> None:
        """Downloads a block until its checksum is right. Raises Unreadable."""
        offset, length = file.extent(block)
        expected = None if file.digests is None else file.digests.block(block)
        first, finder = None, self._options.finder
        if finder is not None and expected is not None:
            first = await finder.find(file.ino, file.version, file.size, offset)
        source = file.source.for_block(first, self._shared_limiter)
        for attempt in itertools.count(1):
            if not await self._make_room(length, file.is_small or file.full_requests > 0):
                message = f"no space in the arena for {length} bytes of inode {file.ino}"
                log.error("%s: the other files cannot be evicted", message)
                code = errno.ENOSPC if file.full_requests else errno.EIO
                raise Unreadable(message, final=True, code=code)
            # reserved without a wait since the check, so that concurrent downloads do not count on the same space
            self._arena.reserved_bytes += length
            try:
                checksum = await self._download_ranges(file, source, offset, length)
            finally:
                self._arena.reserved_bytes -= length
            if file.is_closed or expected is None or checksum.digest() == expected:
                return
            url = await source.report_corrupt()
            message = f"{url}: wrong checksum at offset {offset}, length {length}"
            log.warning("%s (attempt %d)", message, attempt)
            if not source.are_all_bad():
                continue
            if attempt >= BAD_ATTEMPTS:
                log.error("%s; reads fail with EIO", message)
                raise Unreadable(message, final=True)
            await trio.sleep(attempt * CORRUPT_WAIT_S)

    async def _download_ranges(
        self, file: _File, source: ReplicaReader, offset: int, length: int
    ) -> BlockChecksum:
        """Downloads a block into the backing file, in concurrent ranges. Stops if the file is closed meanwhile."""
        checksum = BlockChecksum(offset)
        starts = iter(range(offset, offset + length, RANGE_BYTES))
        errors: list[Unreadable] = []

        def fetch(start: int, found: StoredObject) -> None:
            fd = file.descriptor()
            if fd is None:
                return
            try:
                buffer = self._buffers.pop()
            except IndexError:
                buffer = bytearray(RANGE_BYTES)
            try:
                view = memoryview(buffer)[: offset + length - start]
                self._store.read_into(found.key, start, view, found.etag)
                _pwrite_all(fd, view, start)
                if file.digests is not None:
                    checksum.add(fd, start, view)
            finally:
                self._buffers.append(buffer)
                os.close(fd)

        async def download_some() -> None:
            for start in starts:
                if errors or file.is_closed:
                    return
                try:
                    timeout_s = self._options.read_timeout_s
                    call = functools.partial(fetch, start)
                    await source.call_with_retries(call, timeout_s=timeout_s, what="reading")
                except Unreadable as error:
                    errors.append(error)

        async with trio.open_nursery() as nursery:
            for _ in range(min(self._concurrency, -(-length // RANGE_BYTES))):
                nursery.start_soon(download_some)
        if errors:
            raise errors[0]
        return checksum

    # space

    def drop_blocks(self, need_bytes: int, *, opened: bool) -> int:
        """Drops cached blocks of partly cached files, least recently used first. Returns how many bytes that freed.

        *opened*: also drop blocks of files that are open.
        """
        blocks = [
            (file.used_s[block], file.ino, block)
            for file in self._files.values()
            if not file.full_requests and (opened or not self._open_files.is_open(file.ino))
            for block in range(file.count)
            if file.valid[block] and file.pins[block] <= 0
        ]
        freed_bytes = 0
        for _, ino, block in sorted(blocks):
            if freed_bytes >= need_bytes:
                break
            file = self._files[ino]  # exists as long as it has blocks
            offset, length = file.extent(block)
            self._arena.punch(file.fd, offset, length)
            file.valid[block] = 0
            freed_bytes += length
            if 1 not in file.valid and not self._is_in_use(file):
                self.drop(ino)
        return freed_bytes


def _pwrite_all(fd: int, view: memoryview, offset: int) -> None:
    try:
        while len(view):
            count = os.pwrite(fd, view, offset)
            view, offset = view[count:], offset + count
    except OSError as error:  # another writer took the space
        message = f"cannot write to the arena: {error}"
        raise Unreadable(message, final=False, code=error.errno or errno.EIO) from None
