"""Answers SETLK and SETLKW, which the kernel sends for flock(2) on regular files if INIT has asked for them.

pyfuse3 has no handler for them. The kernel keeps the locks of fcntl(2), and those on directories, to itself.

Invariants:
- Each request has its own task, so waiters use none of those that serve other requests.
- Executing a request twice has the same result, so a new worker can repeat it.
- EINTR follows a signal. The kernel then runs the handler, and repeats the call if that has SA_RESTART.
- When a lock with newer contents returns, the kernel has no pages of the old ones, and appends at the new end.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import logging
import os
from collections.abc import Callable

import trio

from fs.fuse import protocol
from fs.fuse.backing import BackingFiles
from fs.fuse.callers import is_dying
from fs.posix.locks import Claim, FileLocks, LockCall, Signals
from fs.threads import run_in_thread
from fs.types import FH_INO_MASK

log = logging.getLogger("ckptfs.locks")


class LockRequests:
    """Executes requests on *locks*. *on_answered*: called with the number of a request after its reply is sent."""

    def __init__(
        self, locks: FileLocks, backings: BackingFiles, on_answered: Callable[[int], None]
    ) -> None:
        self.starting = 0  # tasks that have not had a turn yet
        self._running: dict[int, Signals] = {}
        self.replaced: set[int] = set()  # open files whose size the kernel may not know
        self._locks = locks
        self._backings = backings
        self._on_answered = on_answered
        self._replayed_pids: dict[int, int] = {}
        self._closing: dict[int, Claim] = {}  # by the number of the RELEASE
        self._nursery: trio.Nursery

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs the tasks of requests until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await self._locks.run()

    def serve(self, unique: int, request: memoryview, *, is_replayed: bool, is_busy: bool) -> None:
        """Starts a request. *is_replayed*: a dead worker has read it, and maybe its INTERRUPT too.

        *is_busy*: other requests are unanswered.
        """
        self._running[unique] = Signals()
        self.starting += 1
        if is_replayed:
            self._replayed_pids[unique] = protocol.pid_of(request)
        is_repeated = is_replayed or bool(unique & protocol.RESENT_UNIQUE)
        self._nursery.start_soon(
            self._answer, unique, protocol.parse_lock(request), is_repeated, is_busy
        )

    async def _answer(
        self, unique: int, request: protocol.LockRequest, is_repeated: bool, is_busy: bool
    ) -> None:
        self.starting -= 1
        code = 0
        try:
            if request.kind == fcntl.F_UNLCK:
                await self._locks.unlock(request.owner)
            else:
                call = LockCall(
                    request.owner, request.fh, request.uid, unique & ~protocol.RESENT_UNIQUE,
                    request.kind == fcntl.F_WRLCK, request.may_wait, is_busy,
                )  # fmt: skip
                if await self._locks.lock(call, self._running[unique]) or is_repeated:
                    await self._tell_kernel(request.fh & FH_INO_MASK)
        except OSError as error:
            code = errno.EIO if error.errno in (None, errno.ENOENT) else error.errno
        except Exception:
            log.exception("flock failed; the application gets EIO")
            code = errno.EIO
        if code != errno.EAGAIN:  # a lock that is taken is no failure
            self._backings.stats.failed(code)
        self._backings.send(protocol.error_reply(unique, code))
        self._on_answered(unique)
        del self._running[unique]
        self._replayed_pids.pop(unique, None)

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

    def correct_append(self, request: memoryview) -> None:
        """Moves an appending WRITE to the end of a file that has become shorter. No message tells the kernel that."""
        node = protocol.fh_of(request) & FH_INO_MASK
        if node in self.replaced:
            with contextlib.suppress(FileNotFoundError):
                protocol.limit_append(request, self._backings.arena.stat(node).st_size)

    # signals

    def interrupt(self, unique: int) -> None:
        if unique in self._running:
            self._running[unique].deliver()

    def interrupt_dying(self) -> None:
        """Ends the replayed requests of processes that have received SIGKILL."""
        for unique, pid in self._replayed_pids.items():
            if is_dying(pid):
                self.interrupt(unique)

    # the last close of an open file

    def begin_release(self, unique: int, request: memoryview) -> None:
        owner = protocol.lock_owner_of_release(request)
        if owner is not None:
            claim = self._locks.begin_close(owner, unique & ~protocol.RESENT_UNIQUE)
            if claim is not None:
                self._closing[unique] = claim

    def end_release(self, unique: int) -> None:
        """Ends the lock of a file whose release has published it."""
        if unique in self._closing:
            self._nursery.start_soon(self._locks.end_close, self._closing.pop(unique))
