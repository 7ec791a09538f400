"""Files of which only some blocks are in the arena.

Invariants:
- A file counts as cached when it has all its blocks and the times from the index are restored. Until then its
  blocks are lost when the worker dies, and the least recently used ones are dropped when the arena needs space.
- A *speculative* file was fetched on a guess, and counts as cached only from its first use. Until then its blocks are
  dropped first and without a request, and an open compares it with the store.
- The backing file of a dropped file is removed, never reused. A thread that still writes to it does no harm.
- A file on the local disk has its space reserved, and loses no single blocks. If the disk fails, it is dropped.
- Other nodes can read blocks that are cached here, also of files that are partly cached.
- If the arena has no room for a read, the file gets an *overflow*: a second PartialFile, whose blocks are in the read
  buffer (fs.cache.downloads.read_buffer). It never counts as cached, and ends with the last close or with its file.
"""

import contextlib
import functools
import os
import threading
from collections import Counter
from collections.abc import Iterator

import trio

from fs.cache.arena import data_name
from fs.cache.downloads.block_run import BlockRun
from fs.cache.downloads.readahead import Readahead
from fs.cache.open_files import OpenFiles
from fs.cache.replica_reader import (
    ReplicaReader,
    Unreadable,
)
from fs.metadata.database import Index
from fs.storage.checksums import MIN_BLOCK_BYTES, Digests
from fs.storage.piece_tables import REPLICA_PREFIX
from fs.syscalls import close_outside_loop, memfd_create
from fs.types import Attr

RANGE_BYTES = MIN_BLOCK_BYTES
AHEAD_BYTES = 128 << 20  # more if that would leave requests unused
IDLE_FILES_KEPT = 256  # partly cached files that are not open


class PartialFile:
    """One version of a file that is partly cached. *is_buffered*: it is the overflow of another one."""

    def __init__(
        self,
        attr: Attr,
        source: ReplicaReader,
        digests: Digests | None,
        fd: int,
        arena_bytes: int,
        ahead_bytes: int,
        *,
        is_buffered: bool = False,
    ) -> None:
        self._attr = attr
        self.is_buffered = is_buffered
        self.is_on_disk = False
        self.disk_error: OSError | None = None
        self.scopes: set[trio.CancelScope] = set()  # of its downloads
        self.overflow: PartialFile | None = None
        self.is_displaced = False  # the arena has taken back blocks that readers still need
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
        self.runs: set[BlockRun] = set()
        # The finder's answers, until their blocks are tried. Asking twice could make two nodes wait for each other.
        self.named: dict[int, str | None] = {}
        self.closed = trio.Event()
        self.failed: dict[int, tuple[float, Unreadable]] = {}
        self.readahead = Readahead(attr.size)
        # by the block before which a permit of the direct lane ends: where the reads under it begin
        self.unseen_from: dict[int, int] = {}
        self.full_requests = 0
        self.is_speculative = False
        self.guessed: set[int] = set()  # those of its downloads that no program has asked for
        self.is_small = attr.size <= arena_bytes // 2  # then other files may be evicted for it
        self.ahead_bytes = max(self.block_bytes, min(ahead_bytes, arena_bytes // 4))
        self.is_closed = False  # it was dropped, or is completely cached
        # tmpfs executes one write to a file at a time, and the other threads would spin in the kernel
        self.write_lock = threading.Lock()
        self._lock = threading.Lock()

    def close(self) -> None:
        """Closes the backing file. Threads use their own descriptors."""
        self.close_overflow()
        with self._lock:
            self.is_closed = True
            self.closed.set()
            for run in self.runs:
                run.wake()
            for event in self.downloads.values():
                event.set()  # wakes the readers, which then look at the file again
            (close_outside_loop if self.is_on_disk else os.close)(self.fd)

    def open_overflow(self, buffer_bytes: int) -> None:
        """Sends further reads to a buffer of this size. Raises OSError."""
        if self.overflow is None and not self.is_closed:
            fd = memfd_create("ckptfs-read-buffer")
            self.overflow = PartialFile(
                self._attr, self.source, self.digests, fd, buffer_bytes, self.ahead_bytes,
                is_buffered=True,
            )  # fmt: skip

    def close_overflow(self) -> None:
        """Sends further reads to the arena again."""
        overflow, self.overflow, self.is_displaced = self.overflow, None, False
        if overflow is not None:
            overflow.close()

    @property
    def has_spare_blocks(self) -> bool:
        """Whether so many blocks are cached that a sequential reader no longer needs the least recently used one."""
        held_bytes = (self.valid.count(1) + len(self.downloads)) * self.block_bytes
        return held_bytes >= 2 * (self.ahead_bytes + self.block_bytes)

    @functools.cached_property
    def comes_from_nodes(self) -> bool:
        found = self.source.copy_for_run()
        return found is not None and found.key.startswith(REPLICA_PREFIX)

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

    def run_of(self, block: int) -> BlockRun:
        """Returns the run with a block that is being downloaded."""
        return next(run for run in self.runs if run.next <= block < run.end)

    @property
    def is_awaited(self) -> bool:
        """Whether a reader waits for a block."""
        return any(block >= run.next for run in self.runs for block in run.awaited)

    def has(self, blocks: range) -> bool:
        return 0 not in self.valid[blocks.start : blocks.stop]


class PartialFiles:
    """The partly cached files of a node, and their backing files. *concurrency*: number of requests at a time."""

    def __init__(self, index: Index, open_files: OpenFiles, concurrency: int) -> None:
        self.ahead_bytes = max(AHEAD_BYTES, concurrency * RANGE_BYTES)
        self._index = index
        self._arena = open_files.arena
        self._open_files = open_files
        self._files: dict[int, PartialFile] = {}
        self.get = self._files.get

    def add(
        self, attr: Attr, source: ReplicaReader, digests: Digests | None, on_disk: str | None
    ) -> None:
        """Creates the backing file into which the blocks of a file are downloaded. *on_disk*: its empty contents."""
        # always a new backing file: a thread may still write to the old one
        if on_disk is None:
            self._arena.create(attr.ino)
        else:
            self._arena.places.redirect(data_name(attr.ino), on_disk)
        fd = self._arena.open(attr.ino)
        if on_disk is None:
            os.ftruncate(fd, attr.size)
        file = self._files[attr.ino] = PartialFile(
            attr, source, digests, fd, self._arena.space().size_bytes, self.ahead_bytes
        )
        file.is_on_disk = on_disk is not None
        if file.count == 0:
            self.complete(file)

    async def write_back(self, file: PartialFile) -> None:
        """Waits until the disk has the new blocks of a file, before they count. Drops the file if that fails."""
        if file.is_on_disk and not file.is_closed:
            try:
                with trio.CancelScope() as scope:
                    file.scopes.add(scope)
                    await self._arena.places.sync(data_name(file.ino))
            except OSError as error:
                file.disk_error = error
                self.drop_on_disk(failed_only=True)
            finally:
                file.scopes.remove(scope)

    def complete(self, file: PartialFile) -> None:
        """Records that a file is completely cached."""
        del self._files[file.ino]
        attr = self._index.attr(file.ino)
        if attr is not None and not attr.cached and attr.version == file.version:
            self._arena.set_times(file.ino, attr.atime_ns, attr.mtime_ns)
            blocks = self._arena.fstat(file.fd).st_blocks
            with self._index.transaction():
                self._index.set_cached(file.ino, 1, blocks)
        file.close()

    def note_use(self, ino: int) -> None:
        """Makes a speculative file an ordinary one, which is cached if it has all its blocks."""
        file = self._files.get(ino)
        if file is not None and file.is_speculative:
            file.is_speculative = False
            if 0 not in file.valid:
                self.complete(file)

    def demanded(self) -> list[PartialFile]:
        """Returns the files that are being downloaded, other than on a guess."""
        return [
            file
            for file in self._files.values()
            if file.downloads.keys() - file.guessed or (file.overflow and file.overflow.downloads)
        ]

    # blocks for other nodes

    async def await_block(self, ino: int, version: int, offset: int) -> bool:
        """Waits while the block at *offset* is being downloaded. Returns whether it is cached."""
        file = self._files.get(ino)
        if file is not None and file.version == version:
            if offset >= file.size:  # asks for the whole file
                return 0 not in file.valid
            block = offset // file.block_bytes
            if block in file.downloads:
                file.run_of(block).note_waiter(block)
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
            self._arena.reclaimer.close(fd)

    # space

    def drop(self, ino: int) -> None:
        """Drops the cached blocks of a file that is only partly cached."""
        file = self._files.pop(ino, None)
        if file is not None:
            file.close()  # first, so that the removal frees the memory, in a thread
            self._arena.remove(ino)

    def drop_idle(self) -> None:
        """Drops the oldest files that are not in use, if there are too many."""
        idle = [each.ino for each in self._files.values() if not self._is_in_use(each)]
        for old in idle[:-IDLE_FILES_KEPT]:
            self.drop(old)

    def drop_idle_on_disk(self) -> int:
        """Drops the files on the disk that are not in use. Returns the space that they had reserved."""
        idle = [
            each for each in self._files.values() if each.is_on_disk and not self._is_in_use(each)
        ]
        for file in idle:
            self.drop(file.ino)
        return sum(file.size for file in idle)

    def drop_on_disk(self, *, failed_only: bool) -> None:
        """Ends downloads to the disk. Their readers begin again, in RAM if the disk has failed."""
        for file in list(self._files.values()):
            if file.is_on_disk and (file.disk_error is not None or not failed_only):
                if file.disk_error is not None and self._arena.disk is not None:
                    self._arena.disk.note_error(file.disk_error)
                for scope in file.scopes:
                    scope.cancel()
                self.drop(file.ino)

    def missing_bytes(self) -> int:
        """Returns how much RAM the files that are being read may still take."""
        return sum(
            file.size - min(file.size, file.valid.count(1) * file.block_bytes)
            for file in self._files.values()
            if not (file.is_on_disk or file.ino in self._arena.replicas) and self._is_in_use(file)
        )

    def idle_bytes(self) -> int:
        """Returns the RAM of the partly cached files that nobody reads or downloads."""
        return sum(
            self._arena.allocated_bytes(file.ino)
            for file in self._files.values()
            if not (file.is_on_disk or self._is_in_use(file))
        )

    def _is_in_use(self, file: PartialFile) -> bool:
        return bool(file.downloads or file.full_requests or self._open_files.is_open(file.ino))

    def drop_blocks(self, need_bytes: int, *, opened: bool) -> int:
        """Drops cached blocks of partly cached files, least recently used first. Returns how many bytes that freed.

        *opened*: also drop blocks of files that are open.
        """
        blocks = [
            (file.used_s[block], file.ino, block)
            for file in self._files.values()
            if not (file.full_requests or file.is_on_disk)
            and (opened or not self._open_files.is_open(file.ino))
            for block in range(file.count)
            if file.valid[block] and file.pins[block] <= 0
        ]
        freed_bytes = 0
        for _, ino, block in sorted(blocks):
            if freed_bytes >= need_bytes:
                break
            file = self._files[ino]  # exists as long as it has blocks
            if self._open_files.is_open(ino) and not file.has_spare_blocks:
                file.is_displaced = True
            offset, length = file.extent(block)
            self._arena.direct.take_back(ino)
            self._arena.punch(file.fd, offset, length)
            file.valid[block] = 0
            freed_bytes += length
            if 1 not in file.valid and not self._is_in_use(file):
                self.drop(ino)
        return freed_bytes
