"""Answers GETLK, SETLK and SETLKW, which the kernel sends for flock(2) and fcntl(2) if INIT has asked for them.

pyfuse3 has no handler for them. The kernel keeps the locks on directories to itself.

Invariants:
- Each request that may wait has its own task, so waiters use none of those that serve other requests.
- The kernel sends no unlock at a close. A FLUSH ends the locks of its process, and a RELEASE those of its open file.
- Executing a request twice has the same result, so a new worker can repeat it.
- EINTR follows a signal. The kernel then runs the handler, and repeats the call if that has SA_RESTART.
- When a lock with newer contents returns, the kernel has no pages of the old ones, and appends at the new end.
"""

import contextlib
import errno
import fcntl
import logging
import os
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from fs.fuse import protocol
from fs.fuse.backing import BackingFiles
from fs.fuse.dirty_pages import has_mapping, write_back
from fs.posix.lock_queue import Claim, Signals
from fs.posix.lock_ranges import LAST_BYTE, Range
from fs.posix.locks import FileLocks, LockCall
from fs.posix.record_locks import RangeCall
from fs.threads import run_in_thread
from fs.types import FH_INO_MASK

log = logging.getLogger("ckptfs.locks")

Execute = Callable[[Signals], Awaitable[bytes | None]]  # returns the body of the reply


def _range_of(lock: protocol.LockRequest) -> Range:
    is_write, node = lock.kind == fcntl.F_WRLCK, lock.fh & FH_INO_MASK
    return Range(
        lock.owner, lock.first, lock.last, is_write, node, lock.opening, lock.pid, lock.uid
    )


class LockRequests:
    """Executes requests on *locks*.

    *on_answered* gets the number of a request after its reply is sent, and *on_eintr* before that of EINTR is.
    """

    def __init__(
        self,
        device_fd: int,
        locks: FileLocks,
        backings: BackingFiles,
        on_answered: Callable[[int], None],
        on_eintr: Callable[[int], None],
    ) -> None:
        self.starting = 0  # tasks that have not had a turn yet
        self._running: dict[int, Signals] = {}
        self.replaced: set[int] = set()  # open files whose size the kernel may not know
        self._device_fd = device_fd
        self._locks = locks
        self._backings = backings
        self._on_answered, self._on_eintr = on_answered, on_eintr
        self._closing: dict[int, Claim] = {}  # by the number of the RELEASE
        self._releasing: dict[int, tuple[int, int]] = {}  # the same for fcntl: node id and opening
        self._records = locks.records
        self._nursery: trio.Nursery

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs the tasks of requests until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await self._locks.run()

    def serve(self, unique: int, request: memoryview, *, is_replayed: bool, is_busy: bool) -> bool:
        """Answers a request, or starts its task and returns False.

        *is_replayed*: a dead worker has read it. *is_busy*: other requests are unanswered.
        """
        lock = protocol.parse_lock(request)
        is_repeated = is_replayed or bool(unique & protocol.RESENT_UNIQUE)
        execute: Execute
        if lock.is_flock:
            execute = partial(self._flock, unique, lock, is_repeated, is_busy)
        elif is_repeated or not self._try_at_once(lock):
            execute = partial(self._fcntl, lock, is_repeated)
        else:
            self._backings.send(protocol.reply(unique))
            self._on_answered(unique)
            return True
        self._start(unique, partial(self._after_stores, lock, protocol.pid_of(request), execute))
        return False

    def _try_at_once(self, lock: protocol.LockRequest) -> bool:
        if lock.opcode == protocol.GETLK or self._dirty_nodes(lock):
            return False
        try_call = (
            self._records.try_unlock if lock.kind == fcntl.F_UNLCK else self._records.try_lock
        )
        try:
            return try_call(_range_of(lock))
        except OSError:
            return False  # its task reports the error

    def _dirty_nodes(self, lock: protocol.LockRequest) -> set[int]:
        """Returns the node ids with stores that an unlock must publish, or that would undo a lock's newer bytes."""
        if lock.is_flock:
            return set(filter(self._locks.contents.may_have_dirty_pages, [lock.fh & FH_INO_MASK]))
        return self._records.may_have_stores(_range_of(lock))

    async def _after_stores(
        self, lock: protocol.LockRequest, pid: int, execute: Execute, signals: Signals
    ) -> bytes | None:
        """Executes a request when the stores of its caller are in the backing files."""
        contents = self._locks.contents
        for node in () if lock.opcode == protocol.GETLK else self._dirty_nodes(lock):
            is_mapped = await run_in_thread(has_mapping, pid, contents.number_of(node))
            ends_writing = lock.kind != fcntl.F_WRLCK and contents.is_locked_by_writer(node)
            if is_mapped or (is_mapped is None and ends_writing):
                try:
                    await write_back(self._device_fd, node)
                except OSError:
                    if lock.kind == fcntl.F_UNLCK:  # the lock ends nevertheless
                        await execute(signals)
                    raise
        return await execute(signals)

    def serve_flush(self, unique: int, request: memoryview) -> bool:
        """Starts a task for a FLUSH if its process has locks on the file. Returns whether it did."""
        fh, owner = protocol.fh_of(request), protocol.lock_owner_of_flush(request)
        if not self._records.note_close(fh & FH_INO_MASK, protocol.opening_of(request), owner):
            return False
        whole = Range(owner, 0, LAST_BYTE, False, fh & FH_INO_MASK)
        self._start(
            unique,
            lambda signals: self._records.close(
                fh, RangeCall(whole, False, signals, self._tell_kernel)
            ),
        )
        return True

    def _start(self, unique: int, execute: Execute) -> None:
        self._running[unique] = Signals()
        self.starting += 1
        self._nursery.start_soon(self._answer, unique, execute)

    async def _answer(self, unique: int, execute: Execute) -> None:
        self.starting -= 1
        code, body = 0, None
        try:
            body = await execute(self._running[unique])
        except OSError as error:
            code = errno.EIO if error.errno in (None, errno.ENOENT) else error.errno
        except Exception:
            log.exception("a lock failed; the application gets EIO")
            code = errno.EIO
        if code == errno.EINTR:
            self._on_eintr(unique)
        if code != errno.EAGAIN:  # a lock that is taken is no failure
            self._backings.stats.failed(code)
        self._backings.send(
            protocol.reply(unique, body) if body else protocol.error_reply(unique, code)
        )
        self._on_answered(unique)
        del self._running[unique]

    async def _flock(
        self,
        unique: int,
        lock: protocol.LockRequest,
        is_repeated: bool,
        is_busy: bool,
        signals: Signals,
    ) -> None:
        if lock.kind == fcntl.F_UNLCK:
            await self._locks.unlock(lock.owner)
            return
        call = LockCall(
            lock.owner, lock.fh, lock.uid, unique & ~protocol.RESENT_UNIQUE,
            lock.kind == fcntl.F_WRLCK, lock.opcode == protocol.SETLKW, is_busy, lock.pid,
        )  # fmt: skip
        if await self._locks.lock(call, signals) or is_repeated:
            await self._tell_kernel(lock.fh & FH_INO_MASK)
        await self._locks.end_if_refused(call, signals)

    async def _fcntl(
        self, lock: protocol.LockRequest, is_repeated: bool, signals: Signals
    ) -> bytes | None:
        call = RangeCall(
            _range_of(lock), lock.opcode == protocol.SETLKW, signals, self._tell_kernel
        )
        if lock.opcode == protocol.GETLK:
            held = await self._records.test(call)
            if held is None:
                return protocol.pack_lock(0, 0, fcntl.F_UNLCK, 0)
            kind = fcntl.F_WRLCK if held.is_write else fcntl.F_RDLCK
            return protocol.pack_lock(held.first, held.last, kind, held.pid)
        await (self._records.unlock if lock.kind == fcntl.F_UNLCK else self._records.lock)(call)
        if is_repeated:
            for node in self._records.open_nodes(call.range.node):
                await self._tell_kernel(node)
        return None

    async def _tell_kernel(self, node: int) -> None:
        """Drops the pages of a file whose contents were replaced, and raises its size in the kernel."""
        self.replaced = {ino for ino in self.replaced if self._is_open(ino)} | {node}
        messages = [protocol.drop_pages_notification(node)]
        if self._backings.uses_passthrough(node) is False and self._locks.contents.is_cached(node):
            fd = self._backings.fd(node)
            if (last := os.fstat(fd).st_size - 1) >= 0:
                messages.insert(0, protocol.store_notification(node, last, os.pread(fd, 1, last)))
        for message in messages:  # each waits for running reads of the file
            await run_in_thread(self._backings.send, message)

    def _is_open(self, node: int) -> bool:
        return self._backings.uses_passthrough(node) is not None

    def correct_append(self, request: memoryview, *, is_repeated: bool) -> None:
        """Moves an appending WRITE to the end of its file. The kernel may have the size of another version."""
        node = protocol.fh_of(request) & FH_INO_MASK
        with contextlib.suppress(OSError):
            size, offset = (
                self._backings.arena.stat(node).st_size,
                protocol.TRANSFER.unpack_from(request)[3],
            )
            # Another node has appended between the lookup and the open. Or a lock has made the file shorter.
            if (offset < size and not is_repeated) or (offset > size and node in self.replaced):
                protocol.move_write(request, size)

    # signals

    def interrupt(self, unique: int) -> None:
        if unique in self._running:
            self._running[unique].deliver()

    def note_refusal(self, unique: int) -> None:
        """Notes that a request has been answered with EINTR, while its task goes on."""
        if unique in self._running:
            self._running[unique].is_refused = True

    # the last close of an open file

    def begin_release(self, unique: int, request: memoryview) -> None:
        opened = protocol.fh_of(request) & FH_INO_MASK, protocol.opening_of(request)
        if self._records.begin_release(*opened):
            self._releasing[unique] = opened
        owner = protocol.lock_owner_of_release(request)
        if owner is not None:
            claim = self._locks.begin_close(owner, unique & ~protocol.RESENT_UNIQUE)
            if claim is not None:
                self._closing[unique] = claim

    def end_release(self, unique: int) -> None:
        """Ends the locks of a file whose release has published it."""
        if unique in self._releasing and (
            right := self._records.end_release(*self._releasing.pop(unique))
        ):
            self._nursery.start_soon(right.give_up)
        if unique in self._closing:
            self._nursery.start_soon(self._locks.end_close, self._closing.pop(unique))
