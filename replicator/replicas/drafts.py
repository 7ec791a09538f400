"""A draft: a copy in RAM of a file that is still changing. Copies of logs and snapshots begin as one.

Invariants:
- A draft counts for nothing until its user has checked it and given it a name. Otherwise it ends with its worker.
- Its space is reserved before it is written.
"""

import contextlib
import errno
import itertools
import os
from collections.abc import AsyncIterator
from typing import Protocol

from fs.cache.arena import Arena
from fs.cache.downloads.streamed_range import StreamedRange
from fs.errors import FsError
from fs.storage.base import RangeReader
from fs.threads import run_in_thread

_NO_ROOM = "not enough free memory on this node"
_reservations = itertools.count(
    -(1 << 62)
)  # no node ids: a file's current version may have a reservation too


class Space(Protocol):
    """See replicator.replicas.replica_space.ReplicaSpace."""

    async def reserve(self, ino: int, size: int, *, is_previous: bool = False) -> bool: ...

    def release(self, ino: int) -> None: ...


class Draft:
    """A new file, or the open file *fd*, which it then owns."""

    def __init__(self, arena: Arena, space: Space, fd: int | None = None) -> None:
        self._arena = arena
        self._space = space
        self.fd = arena.new_unnamed() if fd is None else fd
        arena.drafts.add(self.fd)

    @contextlib.asynccontextmanager
    async def growing(self, size_bytes: int, *, is_optional: bool) -> AsyncIterator[None]:
        """Reserves space for further bytes. *is_optional*: they displace no other copy. Raises FsError ENOSPC."""
        if not size_bytes:
            yield
            return
        reservation = next(_reservations)
        if not await self._space.reserve(reservation, size_bytes, is_previous=is_optional):
            raise FsError(errno.ENOSPC, _NO_ROOM)
        try:
            yield
        finally:
            self._space.release(reservation)

    async def copy_from(self, source_fd: int, size_bytes: int) -> None:
        """Copies the start of a local file, or less if that is shorter. Raises OSError."""

        def copy(left_bytes: int) -> None:
            while left_bytes and (count := os.sendfile(self.fd, source_fd, None, left_bytes)):
                left_bytes -= count

        await run_in_thread(copy, size_bytes)

    async def fetch(self, reader: RangeReader, key: str, etag: str | None, offsets: range) -> None:
        """Downloads a range of a replica or an object. Raises StoreError, OSError."""
        if not offsets:
            return
        if os.fstat(self.fd).st_size < offsets.stop:
            os.ftruncate(self.fd, offsets.stop)  # tmpfs uses huge pages only within the size
        stream = StreamedRange(offsets, self._write)
        try:
            await run_in_thread(stream.receive, reader, key, etag, abandon_on_cancel=True)
        finally:
            stream.cut()

    def _write(self, data: memoryview, offset: int) -> None:
        if os.pwrite(self.fd, data, offset) < len(data):
            raise FsError(errno.ENOSPC, _NO_ROOM)

    def close(self) -> None:
        """Frees the memory, unless the file has got a name."""
        self._arena.drafts.remove(self.fd)
        self._arena.reclaimer.close(self.fd)
