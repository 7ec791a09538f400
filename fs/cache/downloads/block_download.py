"""Downloads a run of blocks into its backing file, through fs.cache.downloads.streamed_range.

Invariants:
- No byte is returned before its block is verified, against the checksum of the block if there is one, else against
  the object's ETag and length. A corrupt block is downloaded again, and after several attempts the read fails. A
  read never returns corrupt data, or zeros in place of data.
- Another program's file has no checksums. A node passes on its blocks with those that they had when they arrived.
- The memory for downloads is limited, whatever the size of the file: one buffer of at most `RANGE_BYTES` per running
  request. Only system calls write to the backing file, also through a mapping, so a full arena causes an error, not
  a signal.
- The first attempt asks one copy for the whole run, whose blocks can be read as they arrive. After any trouble, only
  the next block stays in the run. It gets retries and other copies.
- No request waits for a whole run. A run from a node takes no slot, and one from the store gives up its slot.
- Only a download of a whole file waits for room in the arena. For a read it raises NoRoom, and the read continues in
  the read buffer.
"""

import contextlib
import errno
import itertools
import logging
import mmap
import os
import threading
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import NamedTuple

import trio
import xxhash

from fs.cache.arena import Arena
from fs.cache.downloads.block_run import BlockRun
from fs.cache.downloads.partial_file import RANGE_BYTES, PartialFile
from fs.cache.downloads.read_buffer import ReadBuffer
from fs.cache.downloads.streamed_range import StreamedRange, Windows
from fs.cache.hedged_request import CHECK_S, CopyRequest, Failure, RequestSlots
from fs.cache.options import CacheOptions
from fs.cache.replica_reader import BAD_ATTEMPTS, ReplicaReader, Unreadable
from fs.metadata.object_table import StoredObject
from fs.storage.base import RangeReader, StoreError, TransferDamaged
from fs.storage.movers.buffers import place_of
from fs.storage.piece_tables import REPLICA_PREFIX
from fs.threads import run_in_thread

log = logging.getLogger("ckptfs.fetch")

CORRUPT_WAIT_S = 0.2  # the writer may be about to publish a new version
# Blocks from nodes that are still reading the file arrive one after the other. If they all arrived at the same time,
# the next node in the chain could not start before.
TRANSFERS_PER_SHARED = 8  # a larger node has a faster link, which one request does not fill
# About the time of one pwrite of a range. On few cores, writes queue up only because their threads wait for a core.
LOCK_WAIT_S = 0.003 if len(os.sched_getaffinity(0)) >= 4 else 0.1
SLOW_S, VERY_SLOW_S = 0.5, 2.0  # for one block of a run; then another node is tried, then the store


class BlockChecksum:
    """Hashes a block of several ranges, which starts at *offset*, in order. Threads may call `add`."""

    def __init__(self, offset: int) -> None:
        self._next = offset
        self._early: dict[int, int] = {}  # lengths of the ranges that arrived before an earlier one
        self._state = xxhash.xxh3_128()
        self._lock = threading.Lock()

    def add(self, fd: int, offsets: range, window: memoryview) -> None:
        """Adds a range that is in the file *fd*. Ranges are read back, so that none has to stay in a buffer."""
        with self._lock:
            self._early[offsets.start] = len(offsets)
            while length := self._early.pop(self._next, 0):
                self._state.update(window[: os.preadv(fd, [window[:length]], self._next)])
                self._next += length

    def digest(self) -> bytes:
        """Returns the XXH3-128 checksum of the ranges before the first missing one."""
        return self._state.digest()


class ArenaRoom(NamedTuple):
    """Frees room in the arena: the methods `make_room` and `try_make_room` of fs.cache.space.eviction.Evictor."""

    make: Callable[[int, bool], Awaitable[bool]]
    try_make: Callable[[int, bool, bool], Awaitable[bool]]


class NoRoom(Unreadable):
    """The arena has no room for a block now. The download has not waited for it."""

    def __init__(self) -> None:
        super().__init__("the cache is full", final=True, code=errno.ENOSPC)


class BlockDownloader:
    """Downloads blocks from *store*."""

    def __init__(
        self,
        arena: Arena,
        store: RangeReader,
        options: CacheOptions,
        room: ArenaRoom,
    ) -> None:
        self._arena = arena
        self._store = store
        self._options = options
        self._room = room
        self.concurrency = options.fetch_concurrency
        self._shared_slots = RequestSlots(max(1, self.concurrency // TRANSFERS_PER_SHARED))
        self.windows = Windows()
        self.has_bucket = options.reads_per_block > 1

    def most_requests(self, file: PartialFile) -> int:
        """Returns among how many requests it pays to divide a block."""
        is_suited = file.block_bytes == RANGE_BYTES and not file.is_on_disk
        return self._options.reads_per_block if is_suited and not file.comes_from_nodes else 1

    async def name_nodes(self, file: PartialFile, blocks: range) -> int:
        """Asks the finder about blocks, unless it has answered. Returns how many of the first have one source."""
        named, finder = file.named, self._options.finder
        if finder is None:
            return len(blocks)

        def count_alike() -> int:
            first = named.get(blocks.start, "")
            return len([*itertools.takewhile(lambda block: named.get(block, "") == first, blocks)])

        if blocks.start not in named:
            offset = file.extent(blocks.start)[0]
            nodes = await finder.name_nodes(
                file.ino, file.version, file.size, offset, count_alike()
            )
            named.update(zip(blocks, nodes, strict=False))
        return count_alike()

    async def download(
        self,
        file: PartialFile,
        run: BlockRun,
        publish: Callable[[int], None],
        keep_only: Callable[[int], None],
    ) -> int:
        """Downloads the next blocks of a run, and returns the end of the verified ones. Raises Unreadable.

        *publish* gets that end meanwhile. *keep_only* shortens the run to a number of blocks.
        """
        first, node, finder = None, file.named.get(run.next), self._options.finder
        expected = None
        if node is not None and finder is not None:
            offset = file.extent(run.next)[0]
            first = await finder.find(file.ino, file.version, file.size, offset, node)
            if first is not None and file.digests is None:
                expected = await finder.checksum(file.ino, file.version, offset, node)
                first = first if expected else None
        source = file.source.for_block(first, self._shared_slots)
        # a node that is still downloading passes on one block after the other
        if run.end - run.next > 1 and not (first and (first.is_downloading or expected)):
            keep_only(0 if await self._try_run(file, run, source, publish) else 1)
        attempt = 0
        while run.next < run.end and not file.is_closed:
            offset, length = file.extent(run.next)
            arena_bytes = 0 if file.is_buffered or file.is_on_disk else length
            if arena_bytes:
                await self._require_room(file, arena_bytes)
            # reserved without a wait since the check, so that concurrent downloads do not count on the same space
            with self._reserving(arena_bytes):
                if (
                    await self._try_block(
                        file, run.next, source, expected, 1 if first else run.requests
                    )
                    or file.is_closed
                ):
                    for found in source.used:
                        self._arena.sources.note(file.ino, file.version, found.key)
                    return run.next + 1
            attempt, expected = attempt + 1, None  # the node is not asked again
            url = await source.report_corrupt()
            message = f"{url}: wrong checksum at offset {offset}, length {length}"
            log.warning("%s (attempt %d)", message, attempt)
            if not source.are_all_bad():
                continue
            if attempt >= BAD_ATTEMPTS:
                raise Unreadable(message, final=True)
            await trio.sleep(attempt * CORRUPT_WAIT_S)
        return run.next

    @contextlib.contextmanager
    def _reserving(self, size_bytes: int) -> Iterator[None]:
        self._arena.reserved_bytes += size_bytes
        try:
            yield
        finally:
            self._arena.reserved_bytes -= size_bytes

    async def _require_room(self, file: PartialFile, length: int) -> None:
        """Returns when the arena has room for a block. Raises NoRoom or Unreadable."""
        if not file.full_requests and ReadBuffer.suits(file):
            may_replace = file.has_spare_blocks
            prefer_eviction = file.is_small or not may_replace
            if file.is_displaced or not await self._room.try_make(
                length, prefer_eviction, may_replace
            ):
                raise NoRoom
        elif not await self._room.make(length, file.is_small or file.full_requests > 0):
            message = f"no space in the cache for {length} bytes of inode {file.ino}"
            log.error("%s: the other files cannot be evicted", message)
            code = errno.ENOSPC if file.full_requests else errno.EIO
            raise Unreadable(message, final=True, code=code)

    def _arrived_checksums(self, file: PartialFile) -> dict[int, bytes]:
        if file.digests is not None or self._options.finder is None:
            return {}
        return self._arena.sources.checksums_of(file.ino, file.version)

    def _receive(self, file: PartialFile, stream: StreamedRange, found: StoredObject) -> bool:
        return file.is_closed or stream.receive(
            self._store, found.key, found.etag, self.windows, has_bucket=self.has_bucket
        )

    async def _try_run(
        self,
        file: PartialFile,
        run: BlockRun,
        source: ReplicaReader,
        publish: Callable[[int], None],
    ) -> bool:
        """Asks the best copy for a whole run, once. Returns False after trouble."""
        if (found := source.copy_for_run()) is None:
            return False
        is_replica, is_well = found.key.startswith(REPLICA_PREFIX), True
        slots, threads = source.slots_of(found)
        checksums = self._arrived_checksums(file)

        def on_done(offset: int, checksum: bytes) -> None:
            checksums[offset] = checksum
            if not is_replica and slots.statistics().tasks_waiting:
                stream.cut()
            run.note_arrival()

        async def watch() -> None:
            nonlocal is_well
            if not await self._watch(file, run, source, found, publish):
                is_well = False
            nursery.cancel_scope.cancel()

        async with contextlib.nullcontext() if is_replica else slots:
            if (fd := file.descriptor()) is None:
                return True
            offsets = range(run.next * RANGE_BYTES, min(file.size, run.end * RANGE_BYTES))
            stream = StreamedRange(offsets, partial(write_range, file, fd), file.digests, on_done)
            with (
                contextlib.ExitStack() as held,
                self._reserving(RANGE_BYTES),
                run.receiving(stream),
            ):
                held.callback(self._arena.reclaimer.close, fd)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(watch)
                    try:
                        receive = partial(self._receive, file, stream, found)
                        if not await run_in_thread(
                            receive, limiter=threads, abandon_on_cancel=True
                        ):
                            raise TransferDamaged(f"wrong checksum at offset {stream.done}")
                    except StoreError as error:
                        is_well = False
                        source.note_failed_run(Failure(found, error))
                    except Unreadable:  # another writer took the space
                        is_well = False
                    nursery.cancel_scope.cancel()
        if stream.done > offsets.start:
            self._arena.sources.note(file.ino, file.version, found.key)
        publish(-(-stream.done // RANGE_BYTES))
        return is_well

    async def _watch(
        self,
        file: PartialFile,
        run: BlockRun,
        source: ReplicaReader,
        found: StoredObject,
        publish: Callable[[int], None],
    ) -> bool:
        """Publishes the blocks that arrive, until another copy may be faster. False: until there is trouble."""
        arrived_s, repeats = trio.current_time(), source.repeats_of(found)
        while not file.is_closed:
            # at the same times for all runs, so that the event loop wakes up once
            with trio.move_on_at((round(trio.current_time() / CHECK_S) + 1) * CHECK_S):
                await run.has_news.wait()
                run.has_news = trio.Event()
            waited_s = trio.current_time() - arrived_s
            if run.arriving > run.next:
                if repeats is not None:
                    repeats.note_answer(waited_s / (run.arriving - run.next), RANGE_BYTES)
                arrived_s = trio.current_time()
                self._arena.sources.note(file.ino, file.version, found.key)
                publish(run.arriving)
                if self._arena.space().free_bytes < RANGE_BYTES:
                    return False
            elif source.is_late(found) or (repeats and repeats.take(waited_s, RANGE_BYTES)):
                return False
            elif waited_s > SLOW_S and source.replace_slow(
                found, by_any_rank=waited_s > VERY_SLOW_S
            ):
                break
        return True

    async def _try_block(
        self,
        file: PartialFile,
        block: int,
        source: ReplicaReader,
        expected: bytes | None,
        requests: int,
    ) -> bool:
        """Asks any copies for a block, in concurrent ranges. Returns whether it has arrived intact.

        *expected*: its checksum according to another node, if the file has none. *requests*: for each RANGE_BYTES.
        """
        offset, length = file.extent(block)
        range_bytes = RANGE_BYTES >> (requests.bit_length() - 1)
        starts = iter(range(offset, offset + length, range_bytes))
        # a block of several ranges can be verified only when all of them have arrived
        of_range, of_block = (file.digests, None) if length <= range_bytes else (None, file.digests)
        is_divided = range_bytes < length <= RANGE_BYTES
        checksum, missing_bytes = BlockChecksum(offset), length
        errors: list[Unreadable] = []
        arrived: dict[int, bytes] = {}

        def add_to_checksum(offsets: range, is_intact: bool) -> None:
            if (of_block is not None or is_divided) and (fd := file.descriptor()) is not None:
                try:
                    with self.windows.lend(RANGE_BYTES, length) as window:
                        checksum.add(fd, offsets, window)
                finally:
                    os.close(fd)

        async def download_some() -> None:
            nonlocal missing_bytes
            for start in starts:
                if errors or file.is_closed:
                    return
                offsets = range(start, min(start + range_bytes, offset + length))
                stream = StreamedRange(
                    offsets, partial(_write_unless_closed, file), of_range, arrived.__setitem__
                )
                receive = partial(self._receive, file, stream)
                request = CopyRequest(
                    receive, partial(add_to_checksum, offsets), stream.cut, len(offsets)
                )
                try:
                    timeout_s = self._options.read_timeout_s
                    await source.call_with_retries(request, timeout_s=timeout_s, what="reading")
                except Unreadable as error:
                    errors.append(error)
                except BaseException:  # a cancellation can come as a group
                    if not file.is_on_disk:
                        stream.cut()  # its thread must not write into a later download of the block
                    raise
                missing_bytes -= stream.done - start

        with trio.CancelScope() as scope:
            file.scopes.add(scope)
            try:
                async with trio.open_nursery() as nursery:
                    for _ in range(1, min(self.concurrency, -(-length // range_bytes))):
                        nursery.start_soon(download_some)
                    await download_some()
                if file.disk_error is not None and not file.is_closed:
                    await trio.sleep(self._options.read_timeout_s)  # `drop_on_disk` cancels it
            finally:
                file.scopes.remove(scope)
        if errors and not scope.cancel_called:
            raise errors[0]
        if is_divided:
            arrived = {} if missing_bytes else {offset: checksum.digest()}
        if expected is not None and arrived.get(offset) != expected:
            return False
        self._arrived_checksums(file).update(arrived)
        return not missing_bytes and (not of_block or checksum.digest() == of_block.block(block))


def _write_unless_closed(file: PartialFile, view: memoryview, offset: int) -> None:
    if (fd := file.descriptor()) is not None:
        try:
            write_range(file, fd, view, offset)
        finally:
            os.close(fd)


def write_range(file: PartialFile, fd: int, view: memoryview, offset: int) -> None:
    """Writes into the backing file *fd* of a download. Raises Unreadable.

    The kernel executes one pwrite to a file at a time. A mapping needs no turn, but twice the CPU time. So it is used
    only when writes to RAM queue up.
    """
    lock = file.write_lock
    if not lock.acquire(timeout=LOCK_WAIT_S):
        if not file.is_on_disk and _copy_through_mapping(fd, view, offset):
            return
        lock.acquire()
    try:
        _pwrite_all(file, fd, view, offset)
    finally:
        lock.release()


def _copy_through_mapping(fd: int, view: memoryview, offset: int) -> bool:
    """Returns whether all of *view* was written. If not, pwrite tells the reason."""
    if (place := place_of(view)) is None:
        return False
    try:
        with mmap.mmap(fd, len(view), offset=offset) as mapping:
            return os.preadv(place.fd, [mapping], place.offset) == len(view)
    except OSError, ValueError:  # ValueError: the file is too short
        return False


def _pwrite_all(file: PartialFile, fd: int, view: memoryview, offset: int) -> None:
    try:
        while len(view):
            count = os.pwrite(fd, view, offset)
            view, offset = view[count:], offset + count
    except OSError as error:  # another writer took the space
        file.disk_error = error if file.is_on_disk else None
        message = f"cannot write to the cache: {error}"
        raise Unreadable(message, final=False, code=error.errno or errno.EIO) from None
