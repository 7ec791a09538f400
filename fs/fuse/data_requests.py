"""Answers READ, WRITE, LSEEK, FALLOCATE and COPY_FILE_RANGE.

libfuse has no handlers for the last three. They act on the backing file like the system calls.

Invariants:
- A request that has to wait, for a download or for free space, has its own task and does not delay others. Blocked
  requests can complete in any order: the kernel sends dependent requests (the next write through the same descriptor, a
  flush, a truncation) only after the reply.
- A write that does not fit waits for eviction (fs.cache.space.admission). It fails with ENOSPC when that wait ends, or
  at once if the file would become larger than the arena.
- Overwriting allocated memory needs no free space.
- The space for a range that threads may write is reserved, so they take none from other writers.
- Requests for a file on the local disk have a task and a thread of their own: the disk may not answer.
"""

import contextlib
import errno
import logging
import os
import struct
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

import trio

from fs.cache.arena import FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, data_name, fallocate
from fs.cache.manager import CacheManager
from fs.fuse import protocol
from fs.fuse.backing import BackingFiles
from fs.fuse.permits import Permit, Permits, write_part
from fs.posix.changes import Changes
from fs.posix.slices import Step, StepKind
from fs.syscalls import copy_file_range
from fs.threads import run_in_thread
from fs.types import BLOCK_BYTES, FH_CACHED, FH_INO_MASK, FH_WRITABLE

log = logging.getLogger("ckptfs.waiting")

COPY_PIECE_BYTES = 64 << 20  # the kernel asks for the rest
MAX_BLOCKED_BYTES = 256 << 20  # blocked writes are kept in memory
PERMIT_BYTES = 32 << 20  # the most that threads write to a file before they ask again
RETRY_S = 0.05  # the arena was full although there should have been space
_FROM_PAGE_CACHE = 1  # flag of a WRITE request
_NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
_BODY = protocol.REQUEST_HEADER_BYTES


class BlockedRequest(NamedTuple):
    """A request that waits in its own task."""

    opcode: int
    scope: trio.CancelScope


class DataRequests:
    """Executes requests with an opcode in protocol.LOCAL.

    *cache*: downloads contents and distributes the space; None if all files are only here. *on_answered*: called with
    the number of a blocked request after its reply is sent. *changes*: records the writes in a cluster.
    """

    def __init__(
        self,
        backings: BackingFiles,
        cache: CacheManager | None,
        on_answered: Callable[[int], None],
        changes: Changes | None = None,
    ) -> None:
        self._changes = changes
        self.blocked: dict[int, BlockedRequest] = {}
        self.permits = Permits()
        self._backings = backings
        self._arena = backings.arena
        self._cache = cache
        self._admission = None if cache is None else cache.admission
        self._on_answered = on_answered
        self._send_bytes = backings.sender.send
        self._limiter, self._disk_limiter = trio.CapacityLimiter(4), trio.CapacityLimiter(4)
        self._blocked_bytes = 0
        self._nursery: trio.Nursery

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs the tasks of blocked requests until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def serve(self, opcode: int, unique: int, request: memoryview) -> bool:
        """Executes and answers a request. Returns False if it is blocked and will be answered later."""
        try:
            if not protocol.fh_of(request) & FH_CACHED:
                return self._serve_remote(opcode, unique, request)
            if opcode == protocol.WRITE:
                return self._write(unique, request)
            self._note_reader(opcode, protocol.fh_of(request))
            if opcode in (protocol.READ, protocol.LSEEK) and self._is_on_disk(request):
                self.block(self._read_disk, unique, request, opcode)
                return False
            if opcode == protocol.READ:
                self._read(unique, request)
            elif opcode == protocol.LSEEK:
                with self._arena.opened(protocol.fh_of(request) & FH_INO_MASK, os.O_RDONLY) as fd:
                    self._reply(unique, _seek(request, fd))
            else:
                is_copy = opcode == protocol.COPY_FILE_RANGE
                self.block(self._copy if is_copy else self._fallocate, unique, request)
                return False
        except OSError as error:
            self._fail(unique, error)
        return True

    def _note_reader(self, opcode: int, fh: int) -> None:
        if opcode == protocol.READ and fh & FH_WRITABLE and self._changes is not None:
            self._changes.note_read(fh & FH_INO_MASK)

    def _serve_remote(self, opcode: int, unique: int, request: memoryview) -> bool:
        """Serves a handle that was opened for reading while the contents were not in the arena."""
        if self._cache is None:
            raise OSError(errno.EIO, "no store or other node to read from")
        fetcher = self._cache.fetcher
        fh, offset, size = struct.unpack_from("<QQI", request, _BODY)
        attr = fetcher.attr(fh & FH_INO_MASK)
        self._note_reads(fh)
        if opcode == protocol.LSEEK:
            whence = size  # SEEK_DATA or SEEK_HOLE: answer as if the file had no holes
            if offset >= attr.size:
                raise OSError(errno.ENXIO, f"offset {offset} is beyond the end of the file")
            self._reply(unique, struct.pack("<Q", offset if whence == os.SEEK_DATA else attr.size))
        elif opcode != protocol.READ:
            # COPY_FILE_RANGE: the kernel then copies by reading and writing
            raise OSError(errno.EOPNOTSUPP, "copy_file_range needs the contents in the cache")
        elif attr.cached and self._is_on_disk(request):
            self.block(self._read_disk, unique, request, opcode)
            return False
        elif attr.cached:
            self._read(unique, request)
        elif (
            not self._arena.is_in_overflow(attr.ino)
            and (found := fetcher.cached_range(attr.ino, offset, size)) is not None
        ):
            self._send_bytes(unique, found.fd, offset, found.length)
        else:
            self.block(self._fetch, unique, request)
            return False
        return True

    # permits for threads

    def grant(self, request: memoryview) -> bool:
        """Adds a permit for a READ or WRITE and those that follow it. Returns False if they need the event loop."""
        opcode, _, fh, offset, size = protocol.TRANSFER.unpack_from(request)
        ino = fh & FH_INO_MASK
        self._note_reader(opcode, fh)
        try:
            if opcode == protocol.WRITE:
                self.permits.end_writes(fh)
                permit = self._permit_writes(ino, offset, size)
            elif fh & FH_CACHED or self._cache is None or self._cache.fetcher.attr(ino).cached:
                permit = None if self._is_on_disk(request) else Permit(self._backings.fd(ino))
            else:
                self._note_reads(fh)
                permit = self._permit_blocks(ino, offset, size)
        except OSError:
            return False
        if permit is not None:
            self._arena.direct.end_writes(ino)  # it would not see the requests of threads
            self.permits.add(opcode, fh, permit)
        return permit is not None

    def _permit_writes(self, ino: int, offset: int, size: int) -> Permit | None:
        if self._arena.has_size_limit:
            return None  # each write has to be counted
        if self._arena.is_on_disk(ino):
            return None  # threads that hang there could not give the device back
        permit = Permit(self._backings.fd(ino), write=self._write_part)
        if self._admission is not None:
            length = size + min(offset, PERMIT_BYTES)
            if not self._admission.try_reserve(ino, length, is_ahead=True):
                return None
            permit.offsets = range(offset, offset + length)
            self._reserve(length)
            permit.held.callback(self._reserve, -length)
            permit.held.enter_context(self._arena.changing(ino))
        return permit

    def _reserve(self, size_bytes: int) -> None:
        self._arena.reserved_bytes += size_bytes

    def _permit_blocks(self, ino: int, offset: int, size: int) -> Permit | None:
        assert self._cache is not None
        if self._arena.is_in_overflow(ino):
            return None
        held = contextlib.ExitStack()
        lent = self._cache.fetcher.lend_blocks(ino, offset, size, held)
        return None if lent is None else Permit(lent.fd, lent.offsets, lent.is_current, held)

    def _note_reads(self, fh: int) -> None:
        """Lets the readahead of a partly cached file follow the reads that threads have answered."""
        assert self._cache is not None
        for offset, size in self.permits.pop_reads(fh):
            self._cache.fetcher.cached_range(fh & FH_INO_MASK, offset, size)

    # READ

    def _read(self, unique: int, request: memoryview | bytes) -> None:
        fh, offset, size = struct.unpack_from("<QQI", request, _BODY)
        self._send_bytes(unique, self._backings.fd(fh & FH_INO_MASK), offset, size)

    async def _fetch(self, unique: int, request: bytes) -> None:
        assert self._cache is not None
        fh, offset, size = struct.unpack_from("<QQI", request, _BODY)
        found = await self._cache.fetcher.fetch_range(fh & FH_INO_MASK, offset, size)
        if found is None and self._is_on_disk(request):
            await self._read_disk(unique, request, protocol.READ)
        elif found is None:
            self._read(unique, request)
        elif (
            self._arena.overflow and self._is_on_disk(request) and self._arena.is_in_store(found.fd)
        ):
            data = await self._arena.overflow.run_with_file(
                found.fd, lambda fd: os.pread(fd, found.length, offset)
            )
            self._reply(unique, data)
        else:
            self._send_bytes(unique, found.fd, offset, found.length)

    # the local disk

    def _is_on_disk(self, request: memoryview | bytes) -> bool:
        return self._arena.is_on_disk(protocol.fh_of(request) & FH_INO_MASK)

    async def _on_disk[T](self, request: bytes, call: Callable[[int], T]) -> T:
        """Calls a function in a thread, with a descriptor of the request's file. Raises OSError."""
        assert self._arena.disk is not None
        self._arena.places.require_written(data_name(protocol.fh_of(request) & FH_INO_MASK))
        fd = self._backings.fd(protocol.fh_of(request) & FH_INO_MASK)
        return await self._arena.disk.run_with_file(fd, call)

    async def _read_disk(self, unique: int, request: bytes, opcode: int) -> None:
        _, offset, size = struct.unpack_from("<QQI", request, _BODY)
        if opcode == protocol.LSEEK:
            self._reply(unique, await self._on_disk(request, partial(_seek, request)))
        else:
            self._reply(unique, await self._on_disk(request, lambda fd: os.pread(fd, size, offset)))

    async def _write_anywhere(self, request: bytes, done: int) -> int:
        """Like `_write_data`, also for a file on the disk."""
        if not self._is_on_disk(request):
            return self._write_data(request, done)
        with self._arena.changing(protocol.fh_of(request) & FH_INO_MASK):
            done = await self._on_disk(request, partial(self._write_rest, request, done))
        if done < len(protocol.data_of(request)):
            self._note_no_space(protocol.fh_of(request) & FH_INO_MASK)
        return done

    def _note_no_space(self, ino: int) -> None:
        if self._arena.disk is not None and self._arena.is_on_disk(ino):
            self._arena.disk.note_refusal()

    # WRITE

    def _write(self, unique: int, request: memoryview) -> bool:
        fh, offset, size = struct.unpack_from("<QQI", request, _BODY)
        ino, admission = fh & FH_INO_MASK, self._admission
        done = 0
        if not self._is_on_disk(request) and (
            admission is None
            or admission.try_reserve(ino, size)
            or _is_allocated(self._backings.fd(ino), offset, size)
        ):
            done = self._write_data(request)
        if done < size and admission is not None:
            may_wait = self._is_on_disk(request) or not admission.exceeds_arena(ino, size - done)
            if may_wait and self._blocked_bytes + len(request) <= MAX_BLOCKED_BYTES:
                self._blocked_bytes += len(request)
                self.block(self._write_later, unique, request, done)
                return False
            admission.log_refusal(ino, size)
        self._reply_written(unique, request, done)
        return True

    def _write_data(self, request: memoryview | bytes, done: int = 0) -> int:
        """Writes the data of a request after its first *done* bytes; returns how many bytes are written in total.

        If these are fewer than requested, the arena is full. Raises OSError.
        """
        fh, offset, size = struct.unpack_from("<QQI", request, _BODY)
        fd = self._backings.fd(fh & FH_INO_MASK)
        left = size - done
        if not self._arena.admit(left) and not _is_allocated(fd, offset + done, left):
            return done
        self._arena.note_change(fh & FH_INO_MASK)
        return self._write_rest(request, done, fd)

    def _write_rest(self, request: memoryview | bytes, done: int, fd: int) -> int:
        """Writes the data of a request after its first *done* bytes, until there is no space. Returns the total."""
        size = len(protocol.data_of(request))
        try:
            while done < size:
                done += self._write_part(request, done, fd)
        except OSError as error:
            if error.errno not in _NO_SPACE:
                raise
        return done

    def _write_part(self, request: memoryview | bytes, done: int, fd: int) -> int:
        if self._changes is None:
            return write_part(request, done, fd)
        fh, offset, _, flags = struct.unpack_from("<QQII", request, _BODY)
        data, is_mapped = protocol.data_of(request)[done:], bool(flags & _FROM_PAGE_CACHE)
        return self._changes.pwrite(fh & FH_INO_MASK, fd, data, offset + done, is_mapped=is_mapped)

    def _note_step(self, ino: int, kind: StepKind, start: int, stop: int) -> None:
        if self._changes is not None and start < stop:
            self._changes.add(ino, Step(kind, start, stop))

    async def _write_later(self, unique: int, request: bytes, done: int) -> None:
        """Writes the rest of a request when there is space for it, and answers."""
        assert self._admission is not None
        try:
            fh, offset, size = struct.unpack_from("<QQI", request, _BODY)
            ino = fh & FH_INO_MASK
            if self._is_on_disk(request) and (
                self._admission.try_reserve(ino, size)
                or await self._on_disk(request, lambda fd: _is_allocated(fd, offset, size))
            ):
                done = await self._write_anywhere(request, done)
            deadline_s = trio.current_time() + self._admission.full_wait_s
            while done < size and await self._admission.wait_for_space(
                ino, size - done, deadline_s
            ):
                done = await self._write_anywhere(request, done)
                if done < size:
                    await trio.sleep(RETRY_S)
            if done < size and not self._is_on_disk(request):
                # deadline reached: take any free space, even if it is reserved for other writers
                done = self._write_data(request, done)
            if done < size:
                self._admission.log_refusal(ino, size - done)
            self._reply_written(unique, request, done)
        finally:
            self._blocked_bytes -= len(request)

    def _reply_written(self, unique: int, request: memoryview | bytes, done: int) -> None:
        """Answers a WRITE request of which *done* bytes were written.

        Raises OSError ENOSPC if no byte was written, or if the rest would be lost: for data written through a mapping,
        the kernel ignores the number of written bytes.
        """
        size, flags = struct.unpack_from("<II", request, _BODY + 16)
        if done < size and (done == 0 or flags & _FROM_PAGE_CACHE):
            raise OSError(errno.ENOSPC, "the cache is full")
        self._backings.send(protocol.write_reply(unique, done))

    # FALLOCATE, COPY_FILE_RANGE

    async def _fallocate(self, unique: int, request: bytes) -> None:
        fh, offset, length, mode = struct.unpack_from("<QqqI", request, _BODY)
        ino = fh & FH_INO_MASK
        if mode & ~(FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE):
            raise OSError(errno.EOPNOTSUPP, "tmpfs has no such mode, even if the local disk has")

        def allocate() -> bytes:
            with self._arena.opened(ino) as fd:
                size = os.fstat(fd).st_size
                fallocate(fd, mode, offset, length)
            if mode & FALLOC_FL_PUNCH_HOLE:
                self._note_step(ino, StepKind.WRITE, offset, min(size, offset + length))
            elif not mode:
                self._note_step(ino, StepKind.EXTEND, size, offset + length)
            return b""

        needed = 0 if mode & FALLOC_FL_PUNCH_HOLE else length
        await self._run_with_space(unique, ino, offset, needed, allocate)

    async def _copy(self, unique: int, request: bytes) -> None:
        from_fh, from_offset, _, to_fh, offset, length = struct.unpack_from(
            "<QqQQqQ", request, _BODY
        )
        from_ino, ino = from_fh & FH_INO_MASK, to_fh & FH_INO_MASK
        length = min(length, COPY_PIECE_BYTES)

        def copy() -> bytes:
            with self._arena.opened(from_ino, os.O_RDONLY) as source, self._arena.opened(ino) as fd:
                done = copy_file_range(source, fd, length, from_offset, offset)
            self._note_step(ino, StepKind.WRITE, offset, offset + done)
            return struct.pack("<II", done, 0)

        needed = min(length, max(0, self._arena.stat(from_ino).st_size - from_offset))
        await self._run_with_space(unique, ino, offset, needed, copy)

    async def _run_with_space(
        self, unique: int, ino: int, offset: int, length: int, call: Callable[[], bytes]
    ) -> None:
        """Answers with the result of *call*, which runs in a thread when there is space for the range it writes."""
        with self._arena.opened(ino, os.O_RDONLY) as fd:
            may_check = length and not self._arena.is_in_store(fd)
            size = 0 if may_check and _is_allocated(fd, offset, length) else length
        admission = self._admission
        deadline_s = trio.current_time() + (0.0 if admission is None else admission.full_wait_s)
        may_wait = admission is not None and not admission.exceeds_arena(ino, size)
        while True:
            if size and may_wait and admission is not None:
                may_wait = await admission.wait_for_space(ino, size, deadline_s)
            try:
                if not self._arena.is_on_disk(ino) and not self._arena.admit(size):
                    raise OSError(errno.ENOSPC, "the cache is full")
                limiter = self._disk_limiter if self._arena.is_on_disk(ino) else self._limiter
                with self._arena.changing(ino):
                    self._reply(unique, await run_in_thread(call, limiter=limiter))
                return
            except OSError as error:
                if error.errno not in _NO_SPACE:
                    raise
                self._note_no_space(ino)
                if not may_wait:
                    if admission is not None:
                        admission.log_refusal(ino, size)
                    raise
            size = size or length
            await trio.sleep(RETRY_S)

    # tasks and replies

    def block(
        self,
        action: Callable[..., Awaitable[None]],
        unique: int,
        request: memoryview,
        *arguments: Any,
    ) -> None:
        """Runs *action*, which answers a request, in its own task. An exception from it is answered as an error."""
        opcode = protocol.REQUEST_HEADER.unpack_from(request)[1]
        self.blocked[unique] = BlockedRequest(opcode, trio.CancelScope())
        self._nursery.start_soon(self._run_blocked, action, unique, bytes(request), *arguments)

    async def _run_blocked(
        self, action: Callable[..., Awaitable[None]], unique: int, *arguments: Any
    ) -> None:
        with self.blocked[unique].scope as scope:
            try:
                await action(unique, *arguments)
            except OSError as error:
                self._fail(unique, error)
            except Exception:
                log.exception("request %d failed; the application gets EIO", unique)
                self._backings.send_error(unique, errno.EIO)
        if scope.cancelled_caught:
            self._backings.send_error(unique, errno.EINTR)
        self._on_answered(unique)
        del self.blocked[unique]

    def _reply(self, unique: int, body: bytes) -> None:
        self._backings.send(protocol.reply(unique, body))

    def _fail(self, unique: int, error: OSError) -> None:
        # ENOENT: the backing file is missing, so the contents are lost
        code = errno.EIO if error.errno in (None, errno.ENOENT) else error.errno
        self._backings.send_error(unique, code)


def _seek(request: memoryview | bytes, fd: int) -> bytes:
    _, offset, whence = struct.unpack_from("<QqI", request, _BODY)
    return struct.pack("<Q", os.lseek(fd, offset, whence))


def _is_allocated(fd: int, offset: int, length: int) -> bool:
    """Returns whether a range is fully allocated, so that writing to it needs no more memory."""
    status = os.fstat(fd)
    allocated, end = status.st_blocks * BLOCK_BYTES, offset + length
    if allocated >= status.st_size and end <= allocated:
        return True
    return end <= status.st_size and os.lseek(fd, offset, os.SEEK_HOLE) >= end
