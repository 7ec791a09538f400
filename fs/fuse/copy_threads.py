"""Threads that take over /dev/fuse during a series of large reads and writes, and copy the bytes in parallel.

The kernel copies the data of a write inside read(2) of the device. So a thread must read the request itself, before
anybody knows what kind it is. It executes only what a permit allows (fs.fuse.permits). Any other request, and any that
fails, pauses the threads and goes to the event loop.

Invariants:
- Either the threads read the device, or the event loop does. The loop gets requests in the kernel's order: before it
  takes one from a thread or the device, all reads of the device have ended. So no request overtakes a RELEASE.
- The kernel orders the rest. It sends a request that depends on a write (the next one, a flush, a truncation) only
  after the reply, and a release only after all replies of its open.
- Each thread reads into shared memory, where the next worker finds the request (fs.fuse.takeover.ThreadSlot).
- Without a thread, or without memory for it, the event loop serves all requests.
"""

import os
import select
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import trio

from fs.fuse import protocol
from fs.fuse.backing import BackingFiles
from fs.fuse.permits import Permit, Permits
from fs.fuse.read_pipe import RangeSender
from fs.fuse.takeover import ThreadSlot

MAX_THREADS = 32  # with more, they only wait for the GIL
FEW_THREADS, CORES_PER_THREAD = 8, 4  # each copies about 1 GB/s without huge pages
LARGE_BYTES = 128 << 10  # for smaller requests Python takes more time than the copy
IDLE_S = 0.1  # then unused permits end; with the last one, the threads pause
RETRY_S = 5.0  # after a thread could not start
_EPOLLEXCLUSIVE = 1 << 28  # conda-forge's Python lacks select.EPOLLEXCLUSIVE


def is_large(request: memoryview) -> bool:
    """Returns whether a request is worth a thread. A resent one is not: the event loop counts the deaths it causes."""
    opcode, unique, _, _, size = protocol.TRANSFER.unpack_from(request)
    return size >= LARGE_BYTES and _may_execute(opcode, unique, request)


def _may_execute(opcode: int, unique: int, request: memoryview) -> bool:
    if unique & protocol.RESENT_UNIQUE:
        return False
    # a lock can move the end of a file (fs.fuse.lock_requests)
    return opcode == protocol.READ or (opcode == protocol.WRITE and not protocol.appends(request))


@dataclass(slots=True, eq=False)
class _Copier:
    """What one thread works with. *permit*: taken for the request in the slot."""

    slot: ThreadSlot
    poll: select.epoll
    sender: RangeSender
    permit: Permit | None = None
    is_running: bool = False


class CopyThreads:
    """Up to one thread for each core. Their slots are in *directory*.

    *grant*: adds a permit for a large request to *permits*, if it can. It runs in the event loop.
    """

    def __init__(
        self,
        device_fd: int,
        directory: Path,
        backings: BackingFiles,
        permits: Permits,
        grant: Callable[[memoryview], bool],
    ) -> None:
        self._device_fd = device_fd
        self._directory = directory
        self._backings = backings
        self._permits = permits
        self._grant = grant
        cores = len(os.sched_getaffinity(0))
        self._count = max(2, min(cores, FEW_THREADS), min(cores // CORES_PER_THREAD, MAX_THREADS))
        self._limiter = trio.CapacityLimiter(self._count)
        self._copiers: list[_Copier] = []
        self._lock = threading.Lock()  # for the next three
        self._is_active = False
        self._reading = 0  # threads inside read(2) of the device
        self._stuck: list[_Copier] = []  # their requests are for the event loop
        self._retry_s = float("-inf")
        self._started = trio.Event()
        self._waiting = trio.CancelScope()
        self._nursery: trio.Nursery
        self._token: trio.lowlevel.TrioToken

    # in the event loop

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs the threads, and ends unused permits, until cancelled."""
        self._token = trio.lowlevel.current_trio_token()
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            try:
                while True:
                    await self._started.wait()
                    while self._permits:
                        await trio.sleep(IDLE_S)
                        self._permits.end_unused()
                    self._started = trio.Event()
                    self._pause()
            finally:
                self._pause()

    @property
    def have_device(self) -> bool:
        """Whether the event loop must not read the device."""
        with self._lock:
            return bool(self._is_active or self._reading or self._stuck)

    def start(self, request: memoryview) -> bool:
        """Gives the device to the threads, if a large request that the event loop has served gets a permit."""
        if trio.current_time() < self._retry_s or not self._add_copiers():
            return False
        if not self._permits.has(request) and not self._grant(request):
            return False
        self._started.set()
        with self._lock:
            self._is_active = not self._stuck
        for copier in self._copiers:
            if not copier.is_running:
                copier.is_running = True
                self._nursery.start_soon(self._run_copier, copier)
        return True

    def _add_copiers(self) -> bool:
        try:
            while len(self._copiers) < self._count:
                slot, poll = ThreadSlot.create(self._directory, len(self._copiers)), select.epoll()
                # a request wakes only the first idle thread
                poll.register(self._device_fd, select.EPOLLIN | _EPOLLEXCLUSIVE)
                self._copiers.append(_Copier(slot, poll, self._backings.new_sender()))
        except OSError:
            self._retry_s = trio.current_time() + RETRY_S
        return bool(self._copiers)

    def _pause(self) -> None:
        with self._lock:
            self._is_active = False
        self._wake_loop()

    def _wake_loop(self) -> None:
        self._waiting.cancel()

    async def wait_for_request(self) -> None:
        """Waits until the event loop may find a request, in the device or with `take_request`."""
        if not any(copier.is_running for copier in self._copiers):
            await trio.lowlevel.wait_readable(self._device_fd)
            return
        with trio.CancelScope() as self._waiting:
            if self.have_device:
                await trio.sleep_forever()
            await trio.lowlevel.wait_readable(self._device_fd)

    def take_request(self, keep: Callable[[memoryview], None]) -> int:
        """Passes the first request that threads have left to *keep*, which copies it. Returns its size; 0: none now."""
        with self._lock:
            if self._is_active or self._reading or not self._stuck:
                return 0
            copier = min(self._stuck, key=lambda copier: copier.slot.unique)
            self._stuck.remove(copier)
        size: int = protocol.REQUEST_HEADER.unpack_from(copier.slot.request)[0]
        keep(copier.slot.request[:size])
        copier.slot.mark_answered()
        return size

    async def _run_copier(self, copier: _Copier) -> None:
        try:
            while self._is_active and (copier not in self._stuck or self._resume(copier)):
                await trio.to_thread.run_sync(  # noqa: TID251
                    self._serve, copier, abandon_on_cancel=True, limiter=self._limiter
                )
                self._permits.release_ended()
        except RuntimeError as error:
            if "start new thread" not in str(error):
                raise
            self._retry_s = trio.current_time() + RETRY_S
            if copier.permit is not None:
                self._permits.give_back(copier.permit)
                self._leave_to_loop(copier)
        copier.is_running = False
        if copier in self._stuck or not any(other.is_running for other in self._copiers):
            self._pause()

    def _resume(self, copier: _Copier) -> bool:
        """Gets a permit for the request of a stuck thread. Returns False if the event loop has to execute it."""
        request = copier.slot.request
        opcode, _, fh, offset, size = protocol.TRANSFER.unpack_from(request)
        if not is_large(request):
            return False
        permit = self._permits.take(opcode, fh, offset, size)
        if permit is None and self._grant(request):
            permit = self._permits.take(opcode, fh, offset, size)
        if permit is not None:
            copier.permit = permit
            with self._lock:
                self._stuck.remove(copier)
            if not self._is_active:
                self._wake_loop()
        return permit is not None

    # in a thread

    def _serve(self, copier: _Copier) -> None:
        """Executes requests until one needs the event loop, or the threads pause."""
        while copier.permit is not None or self._read_request(copier):
            if (permit := copier.permit) is not None:
                try:
                    self._execute(copier, permit)
                except OSError:
                    self._leave_to_loop(copier)  # it waits for space, or reports the error
                    return
                finally:
                    copier.permit = None
                    self._permits.give_back(permit)

    def _leave_to_loop(self, copier: _Copier) -> None:
        copier.permit = None
        with self._lock:
            self._is_active = False
            self._stuck.append(copier)

    def _read_request(self, copier: _Copier) -> bool:
        """Waits for a request and takes its permit. Returns False if the thread has to end."""
        if not self._is_active or not copier.poll.poll(IDLE_S, 1):
            return self._is_active
        with self._lock:
            if not self._is_active:
                return False
            self._reading += 1
        request, is_stuck, must_pause = copier.slot.request, False, False
        try:
            os.readv(self._device_fd, [request])
        except BlockingIOError:
            pass
        except OSError:
            must_pause = True  # the event loop gets the same error
        else:
            if protocol.REQUEST_HEADER.unpack_from(request)[1] in protocol.LOCAL:
                protocol.restore_handles(request)
            opcode, unique, fh, offset, size = protocol.TRANSFER.unpack_from(request)
            if _may_execute(opcode, unique, request) and not self._backings.stats.listeners:
                copier.permit = self._permits.take(opcode, fh, offset, size)
            is_stuck = copier.permit is None
            must_pause = is_stuck and (
                not is_large(request) or bool(self._backings.stats.listeners)
            )
        with self._lock:
            self._reading -= 1
            self._is_active &= not must_pause
            if is_stuck:
                self._stuck.append(copier)
            is_awaited = not self._is_active and not self._reading
        if is_awaited and not is_stuck:
            self._token.run_sync_soon(self._wake_loop)
        return not is_stuck

    def _execute(self, copier: _Copier, permit: Permit) -> None:
        """Executes and answers the request in a thread's slot. Raises OSError before it answers."""
        slot = copier.slot
        opcode, unique, _, offset, size = protocol.TRANSFER.unpack_from(slot.request)
        if opcode == protocol.READ:
            permit.reads.append((offset, size))
            copier.sender.send(unique, permit.fd, offset, size)
        else:
            done = 0
            while done < size:
                done += permit.write(slot.request, done, permit.fd)
            slot.mark_written()
            self._backings.send(protocol.write_reply(unique, size))
        slot.mark_answered()
