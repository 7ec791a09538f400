"""Downloads one block into its backing file and verifies it.

Invariants:
- No byte is returned before its block is verified, against the checksum of the block if there is one, else against
  the object's ETag and length. A corrupt block is downloaded again, and after several attempts the read fails. A
  read never returns corrupt data, or zeros in place of data.
- The memory for downloads is limited, whatever the size of the file: one buffer of `RANGE_BYTES` per running
  request. Only system calls write to the backing file, also through a mapping, so a full arena causes an error, not
  a signal.
- A block of one range from another node needs only a small window (fs.cache.streamed_block).
- Only a download of a whole file waits for room in the arena. For a read it raises NoRoom, and the read continues in
  the read buffer.
- The buffer of a request that has failed is not used again: a mover may still write into it.
"""

from __future__ import annotations

import errno
import itertools
import logging
import mmap
import os
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple, cast

import trio
import xxhash

from fs.cache.arena import Arena
from fs.cache.hedged_request import CopyRequest, RequestSlots
from fs.cache.options import CacheOptions
from fs.cache.partial_file import RANGE_BYTES, PartialFile
from fs.cache.read_buffer import ReadBuffer
from fs.cache.replica_reader import (
    BAD_ATTEMPTS,
    FoundBlock,
    ReplicaReader,
    Unreadable,
)
from fs.cache.streamed_block import WINDOW_BYTES, ReplicaStreamer, StreamedBlock
from fs.metadata.object_table import StoredObject
from fs.storage.base import RangeReader
from fs.storage.movers.buffers import MIN_MOVED_BYTES, Buffer, new_buffer, place_of
from fs.storage.piece_tables import REPLICA_PREFIX

log = logging.getLogger("ckptfs.fetch")

CORRUPT_WAIT_S = 0.2  # the writer may be about to publish a new version
# Blocks from nodes that are still reading the file arrive one after the other. If they all arrived at the same time,
# the next node in the chain could not start before.
TRANSFERS_PER_SHARED = 8  # a larger node has a faster link, which one request does not fill
LOCK_WAIT_S = 0.003  # about the time of one pwrite of a range


class BlockChecksum:
    """Hashes the block that starts at *offset*, in order. Threads may call `add`."""

    def __init__(self, offset: int) -> None:
        self._next = offset
        self._early: dict[int, int] = {}  # lengths of the ranges that arrived before an earlier one
        self._state = xxhash.xxh3_128()
        self._lock = threading.Lock()
        self.streamed: bytes | None = None  # the checksum, if the block was hashed while it arrived

    def add(self, fd: int, offset: int, view: memoryview) -> None:
        """Adds a range, which is in *view* and already in the file *fd*.

        Ranges that arrived too early are read back from the file, so that none has to stay in a buffer.
        """
        with self._lock:
            self._early[offset] = len(view)
            while length := self._early.pop(self._next, 0):
                piece = view[:length]
                if self._next != offset:
                    os.preadv(fd, [piece], self._next)
                self._state.update(piece)
                self._next += length

    def digest(self) -> bytes:
        """Returns the XXH3-128 checksum. All ranges must have arrived."""
        assert not self._early
        return self.streamed or self._state.digest()


class ArenaRoom(NamedTuple):
    """Frees room in the arena: the methods `make_room` and `try_make_room` of fs.cache.eviction.Evictor."""

    make: Callable[[int, bool], Awaitable[bool]]
    try_make: Callable[[int, bool, bool], Awaitable[bool]]


class NoRoom(Unreadable):
    """The arena has no room for a block now. The download has not waited for it."""

    def __init__(self) -> None:
        super().__init__("the arena is full", final=True, code=errno.ENOSPC)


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
        self._buffers: dict[int, list[Buffer]] = {RANGE_BYTES: [], WINDOW_BYTES: []}

    def free_buffers(self) -> None:
        for spare in self._buffers.values():
            spare.clear()

    def take_buffer(self, block_bytes: int, size_bytes: int) -> Buffer:
        """Returns a shared buffer of *size_bytes*; for a small block, a private one of the block's size."""
        if block_bytes < min(MIN_MOVED_BYTES, size_bytes):
            return bytearray(block_bytes)
        try:
            return self._buffers[size_bytes].pop()
        except IndexError:
            return new_buffer(size_bytes)

    def return_buffer(self, buffer: Buffer) -> None:
        if len(buffer) in self._buffers:
            self._buffers[len(buffer)].append(buffer)

    def _try_stream(self, block: StreamedBlock, length: int, found: StoredObject) -> bytes | None:
        """Writes a block while it arrives, and returns its checksum. None: it needs a buffer."""
        if length > RANGE_BYTES or not found.key.startswith(REPLICA_PREFIX):
            return None
        window = self.take_buffer(length, WINDOW_BYTES)
        digest = block.try_receive(
            cast(ReplicaStreamer, self._store), found.key, memoryview(window)
        )
        self.return_buffer(window)
        return digest

    async def name_nodes(self, file: PartialFile, blocks: range) -> int:
        """Asks the finder about blocks, unless it has answered. Returns how many of the first have one source."""
        named, finder = file.named, self._options.finder
        if finder is None or file.digests is None:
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

    async def find(self, file: PartialFile, block: int) -> FoundBlock | None:
        """Returns the copy of the node that was named for a block, if it has the block."""
        node, finder = file.named.get(block), self._options.finder
        if node is None or finder is None:
            return None
        return await finder.find(file.ino, file.version, file.size, file.extent(block)[0], node)

    def reader_for(self, file: PartialFile, first: FoundBlock | None) -> ReplicaReader:
        return file.source.for_block(first, self._shared_slots)

    async def download(self, file: PartialFile, block: int, source: ReplicaReader) -> None:
        """Downloads a block until its checksum is right. Raises Unreadable."""
        offset, length = file.extent(block)
        expected = None if file.digests is None else file.digests.block(block)
        for attempt in itertools.count(1):
            arena_bytes = 0 if file.is_buffered or file.is_on_disk else length
            if arena_bytes:
                await self._require_room(file, arena_bytes)
            # reserved without a wait since the check, so that concurrent downloads do not count on the same space
            self._arena.reserved_bytes += arena_bytes
            try:
                checksum = await self._download_ranges(file, source, offset, length)
            finally:
                self._arena.reserved_bytes -= arena_bytes
            if file.is_closed or expected is None or checksum.digest() == expected:
                return
            url = await source.report_corrupt()
            message = f"{url}: wrong checksum at offset {offset}, length {length}"
            log.warning("%s (attempt %d)", message, attempt)
            if not source.are_all_bad():
                continue
            if attempt >= BAD_ATTEMPTS:
                raise Unreadable(message, final=True)
            await trio.sleep(attempt * CORRUPT_WAIT_S)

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
            message = f"no space in the arena for {length} bytes of inode {file.ino}"
            log.error("%s: the other files cannot be evicted", message)
            code = errno.ENOSPC if file.full_requests else errno.EIO
            raise Unreadable(message, final=True, code=code)

    async def _download_ranges(
        self, file: PartialFile, source: ReplicaReader, offset: int, length: int
    ) -> BlockChecksum:
        """Downloads a block into the backing file, in concurrent ranges. Stops if the file is closed meanwhile."""
        checksum = BlockChecksum(offset)
        starts = iter(range(offset, offset + length, RANGE_BYTES))
        errors: list[Unreadable] = []
        stream = StreamedBlock(offset, length, partial(_write_unless_closed, file))

        def receive(start: int, found: StoredObject) -> Buffer | bytes | None:
            if file.is_closed:
                return None
            if digest := self._try_stream(stream, length, found):
                return digest
            buffer = self.take_buffer(length, RANGE_BYTES)
            view = memoryview(buffer)[: offset + length - start]
            self._store.read_into(found.key, start, view, found.etag)
            return buffer

        def keep(start: int, answer: Buffer | bytes | None) -> None:
            if isinstance(answer, bytes):
                checksum.streamed = answer
                return
            if answer is None or (fd := file.descriptor()) is None:
                return
            try:
                view = memoryview(answer)[: offset + length - start]
                write_range(file, fd, view, start)
                if file.digests is not None:
                    checksum.add(fd, start, view)
            finally:
                self.return_buffer(answer)
                os.close(fd)

        async def download_some() -> None:
            for start in starts:
                if errors or file.is_closed:
                    return
                try:
                    timeout_s = self._options.read_timeout_s
                    request = CopyRequest(partial(receive, start), partial(keep, start), stream.end)
                    await source.call_with_retries(request, timeout_s=timeout_s, what="reading")
                except Unreadable as error:
                    errors.append(error)

        with trio.CancelScope() as scope:
            file.scopes.add(scope)
            try:
                async with trio.open_nursery() as nursery:
                    for _ in range(1, min(self.concurrency, -(-length // RANGE_BYTES))):
                        nursery.start_soon(download_some)
                    await download_some()
                if file.disk_error is not None and not file.is_closed:
                    await trio.sleep(self._options.read_timeout_s)  # `drop_on_disk` cancels it
            finally:
                file.scopes.remove(scope)
        if errors and not scope.cancel_called:
            raise errors[0]
        return checksum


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
    except (OSError, ValueError):  # ValueError: the file is too short
        return False


def _pwrite_all(file: PartialFile, fd: int, view: memoryview, offset: int) -> None:
    try:
        while len(view):
            count = os.pwrite(fd, view, offset)
            view, offset = view[count:], offset + count
    except OSError as error:  # another writer took the space
        file.disk_error = error if file.is_on_disk else None
        message = f"cannot write to the arena: {error}"
        raise Unreadable(message, final=False, code=error.errno or errno.EIO) from None
