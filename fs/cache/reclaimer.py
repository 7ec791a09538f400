"""Frees the memory of large files in a thread.

tmpfs frees a deleted file in the call that closes its last descriptor. Without huge pages, that takes up to half a
second for each GiB.

Invariants:
- Every descriptor that may be the last one of a deleted file is closed with `Reclaimer.close`.
- The memory counts as used until it is free. A caller that needs it, or has promised it, calls `wait`.
- The kernel does not wait for the last release of a deleted file, so a program takes its memory for free too early.
  Such memory is *owed* to the next writer.
- Nothing outlives the worker: the kernel closes the descriptors of a killed process.
- Without a running task or a thread, the caller frees the memory itself.
"""

import contextlib
import os
import threading
from collections.abc import Callable
from functools import partial

import trio

from fs.syscalls import close_outside_loop
from fs.threads import run_in_thread
from fs.types import BLOCK_BYTES

LARGE_BYTES = 2 << 20  # a smaller file is freed within a millisecond
MAX_QUEUED = 1024  # descriptors
THREAD_WAIT_S = 1.0  # if the process limit allows no thread


class Reclaimer:
    """Closes and truncates large files outside the event loop. *queued* counts the files given to the thread."""

    def __init__(self, is_in_store: Callable[[int], bool] = lambda fd: False) -> None:
        self._is_in_store = is_in_store
        self.queued = 0
        self._fds: list[int] = []
        self._loop_thread: int | None = None
        self._has_work = trio.Event()
        self._next_batch = trio.Event()  # set when the files in `_fds` are closed
        self._last_batch: trio.Event | None = None  # the same for the file that was queued last
        self._owed_batch: trio.Event | None = None  # and for the last one that is owed

    async def run(self) -> None:
        """Closes the queued descriptors until cancelled."""
        self._loop_thread = threading.get_ident()
        try:
            while True:
                await self._has_work.wait()
                fds, batch = self._fds, self._next_batch
                self._fds, self._next_batch, self._has_work = [], trio.Event(), trio.Event()
                try:
                    await _try_in_thread(partial(_close_all, fds))
                finally:
                    _close_all(fds)
                    batch.set()
        finally:
            self._loop_thread = None
            _close_all(self._fds)
            self._next_batch.set()

    def close(self, fd: int, *, is_owed: bool = False) -> None:
        """Closes a descriptor of a backing file; later, if the file is large and deleted, or in the overflow."""
        if self._is_in_store(fd):
            close_outside_loop(fd)
            return
        if threading.get_ident() == self._loop_thread and len(self._fds) < MAX_QUEUED:
            status = os.fstat(fd)
            if not status.st_nlink and status.st_blocks * BLOCK_BYTES >= LARGE_BYTES:
                self.queued += 1
                self._fds.append(fd)
                self._last_batch = self._next_batch
                if is_owed:
                    self._owed_batch = self._next_batch
                self._has_work.set()
                return
        os.close(fd)

    def replace(self, fd: int, model_fd: int) -> None:
        """Makes *fd* a descriptor of the file of *model_fd*, also for threads that use it. Cannot fail."""
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):  # no descriptor is left
                stack.callback(self.close, os.dup(fd))
            os.dup2(model_fd, fd, inheritable=False)

    def unlink(self, path: str, dir_fd: int | None = None) -> None:
        """Removes a name of a backing file. Raises OSError."""
        self.drop_name(lambda: os.unlink(path, dir_fd=dir_fd), path, dir_fd)

    def drop_name(self, change: Callable[[], None], path: str, dir_fd: int | None) -> None:
        """Calls *change*, which removes or replaces the name *path*. Raises OSError."""
        try:
            fd = os.open(path, os.O_PATH | os.O_CLOEXEC, dir_fd=dir_fd)
        except OSError:  # no such file, or no descriptor is left
            change()
            return
        try:
            change()
        finally:
            self.close(fd)

    @property
    def is_busy(self) -> bool:
        return self._last_batch is not None and not self._last_batch.is_set()

    async def wait(self) -> None:
        """Returns when the files that are queued now are closed. Does not suspend if there are none."""
        if self._last_batch is not None and self.is_busy:
            await self._last_batch.wait()

    async def wait_owed(self) -> None:
        """Like `wait`, for owed memory only."""
        if self._owed_batch is not None and not self._owed_batch.is_set():
            await self._owed_batch.wait()

    def is_slow_to_truncate(self, status: os.stat_result, size_bytes: int) -> bool:
        """Returns whether `shrink` should precede the truncation of a file."""
        used_bytes = status.st_blocks * BLOCK_BYTES
        lost_bytes = min(used_bytes, max(used_bytes, status.st_size) - size_bytes)
        return self._loop_thread is not None and lost_bytes >= LARGE_BYTES

    async def shrink(self, fd: int, size_bytes: int) -> None:
        """Truncates a file in a thread, if one can start. The caller then truncates it again, which is fast."""
        await _try_in_thread(partial(os.ftruncate, fd, size_bytes))


async def _try_in_thread(call: Callable[[], None]) -> None:
    # The deadline ends only the wait for a thread. With a limiter of its own, the call waits for no transfer.
    with trio.move_on_after(THREAD_WAIT_S):
        await run_in_thread(call, limiter=trio.CapacityLimiter(1))


def _close_all(fds: list[int]) -> None:
    while fds:
        os.close(fds.pop())
