"""Fences the processes whose work another node has taken over while this node counted as dead.

Each change by a fenced process fails with EIO, and the files that it has open for writing publish nothing any more
(fs.posix.locked_files). Its reads go on. There are three causes:

    cause                                         the fence ends
    its lock is lost (fs.posix.locks)             when it releases that lock
    its job has a successor (fs.writers.rivals)   with the process
    its cluster is gone (fs.fuse.kernel_state)    with the process

Invariants:
- A fence includes the children that its processes have started since, such as the command of `flock FILE COMMAND`.
- After the end of a lease, etcd accepts no change before the fences stand
  (replicator.cluster.names.requests.transactions).
- Fences are in the database, so a new worker has them too.
"""

import contextlib
import errno
import logging
import operator
import sqlite3
from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import NamedTuple, Protocol

import msgspec

from fs.cache.open_files import OpenFiles
from fs.errors import FsError
from fs.metadata.database import Index
from fs.posix.lock_ranges import Range
from fs.types import InodeNumber, Op

log = logging.getLogger("ckptfs.locks")

NOTE = "fences"
MAX_OPENERS = 256  # of one file


class ProcessId(NamedTuple):
    """A process, and its start in clock ticks. Those in other PID namespaces have pid 0, and count as one."""

    pid: int
    born: int = 0


class Processes(Protocol):
    """The processes of this machine."""

    def now(self) -> int:
        """Returns the time by the clock of `ProcessId.born`."""

    def caller(self, op: Op) -> ProcessId | None:
        """Returns the process behind a request; None if it has ended, or the worker itself has made the request."""

    def find(self, pid: int) -> ProcessId | None:
        """Returns a running process."""

    def parent(self, pid: int) -> int:
        """Returns the pid of the parent; 0 if there is none."""

    def running(self) -> list[ProcessId]: ...

    def open_files(self, pid: int, *, only_writable: bool) -> Collection[int]:
        """Returns the inode numbers of a process's descriptors."""

    def abandoned(self) -> set[int]:
        """Returns the `op_id` of each unanswered request whose process has ended."""

    def describe(self, pid: int) -> str: ...


class Fence(msgspec.Struct, eq=False):
    """Stops the *processes* of a user, and the children that they have started *since*.

    *lock*: the lost one. *names*: the fence applies only once a process writes one of these (`note_weights`).
    """

    processes: set[ProcessId]
    uid: int
    reason: str
    since: int = 0
    lock: Range | None = None
    names: frozenset[str] = frozenset()
    seen_ns: int = 0  # only a later version of one of the names is the successor's


def holders_of(
    processes: Processes, pid: int, parent: int, number: InodeNumber, since: int
) -> set[ProcessId]:
    """Returns the processes that hold the lock of a file, which *pid*, a child of *parent*, has taken."""
    locker = processes.find(pid) if pid else ProcessId(0)
    if locker is not None and not (parent and locker.born > since):  # else the pid is used again
        return {locker}
    # A lock belongs to its open file. After `exec 9>FILE; flock 9`, the shell has it.
    holders = {
        process
        for process in processes.running()
        if int(number) in processes.open_files(process.pid, only_writable=False)
    }
    return {process for process in holders if process.pid == parent} or holders


class FileFences(Protocol):
    def stop_writers(self, number: InodeNumber) -> None:
        """Lets the open descriptors of a file publish nothing any more. Raises FsError."""


class Fences:
    """The fences of this node."""

    def __init__(
        self,
        index: Index,
        open_files: OpenFiles,
        processes: Processes,
        files: FileFences,
    ) -> None:
        self.processes = processes
        self._index = index
        self._open_files = open_files
        self._files = files
        self._fences = msgspec.json.decode(index.note(NOTE) or b"[]", type=list[Fence])
        self._openers: dict[int, set[int]] = {}  # the pids that write to each node id
        self._abandoned: set[int] = set()

    def __bool__(self) -> bool:
        return bool(self._fences)

    # changes

    def require_unfenced(self, op: Op) -> None:
        """Raises FsError EIO if a request must change nothing."""
        if op.op_id in self._abandoned:
            raise FsError(errno.EIO, "the process has ended while this node counted as dead")
        if self._fences and (caller := self.processes.caller(op)):
            for fence in self._fences:
                is_other_user = not caller.pid and op.uid != fence.uid
                if not (fence.names or is_other_user) and self._includes(fence, caller):
                    raise FsError(errno.EIO, fence.reason)

    def note_writer(self, node: int, op: Op) -> None:
        """Precedes an open for writing, or a truncation. Raises FsError EIO."""
        self.require_unfenced(op)
        openers = self._openers.setdefault(node, set())
        if len(openers) < MAX_OPENERS and (caller := self.processes.caller(op)):
            openers.add(caller.pid)

    def forget_writers(self, node: int) -> None:
        self._openers.pop(node, None)

    def note_weights(
        self, op: Op, names: Collection[str], *, is_written: bool, mtime_ns: int = 0
    ) -> None:
        """Decides the fences that depend on one of a file's *names*. A process that loads it has seen the new saves."""
        caller = self.processes.caller(op)
        for fence in [one for one in self._fences if not one.names.isdisjoint(names)]:
            if caller in fence.processes and (is_written or mtime_ns > fence.seen_ns):
                self._keep(partial(operator.is_not, fence))
                if is_written:
                    self.add(Fence(fence.processes, fence.uid, fence.reason))

    def _includes(self, fence: Fence, process: ProcessId) -> bool:
        if process in fence.processes:
            return True
        while parent := self.processes.find(self.processes.parent(process.pid)):
            if parent in fence.processes:
                return process.born >= fence.since
            process = parent
        return False

    # beginning and end

    def add(self, fence: Fence) -> None:
        """Raises FsError."""
        if not fence.names:  # a child stays fenced after the end of its parent
            running = self.processes.running()
            fence.processes |= {one for one in running if self._includes(fence, one)}
        self._fences.append(fence)
        if not fence.names:
            for line in self._describe(fence):
                log.warning("%s", line)
            for node in self._written_by({process.pid for process in fence.processes}):
                self._files.stop_writers(self._index.node_ids.ino(node))
        self._keep(lambda one: one.lock is not None or any(map(self._is_running, one.processes)))

    def _written_by(self, pids: set[int]) -> Iterator[int]:
        """Yields the node ids that some processes have open for writing."""
        # these may be inherited, or from the time of an earlier worker
        held = {ino for pid in pids for ino in self.processes.open_files(pid, only_writable=True)}
        for node in list(self._open_files.writing_inodes()):
            openers = self._openers.get(node, set())
            if node in self._open_files.logs and openers - pids:
                continue  # the lines of other processes must go on
            if openers & pids or int(self._index.node_ids.ino(node)) in held:
                yield node

    def add_lost_lock(self, lock: Range, parent: int, since: int, name: str) -> None:
        """Fences the holders of a lock that was taken at *since* by a child of *parent*. Raises FsError."""
        number = self._index.node_ids.ino(lock.node)
        holders = holders_of(self.processes, lock.pid, parent, number, since)
        reason = f"the lock on {name} is lost, and another node may have had it; end the process"
        self.add(Fence(holders, lock.uid, reason, since, lock))

    def release(self, is_released: Callable[[Range], bool]) -> None:
        """Ends the fences of the lost locks that their holders give up."""
        if any(fence.lock and is_released(fence.lock) for fence in self._fences):
            self._keep(lambda fence: not (fence.lock and is_released(fence.lock)))

    def refuse_abandoned(self) -> None:
        """Fails the waiting calls of killed processes. Their locks have ended with them, so no loss of one shows."""
        self._abandoned = self.processes.abandoned()

    def _keep(self, is_kept: Callable[[Fence], bool]) -> None:
        self._fences = list(filter(is_kept, self._fences))
        with contextlib.suppress(sqlite3.OperationalError):  # the index is full
            self._index.set_note(NOTE, msgspec.json.encode(self._fences))

    # reports

    def _is_running(self, process: ProcessId) -> bool:
        return not process.pid or self.processes.find(process.pid) == process

    def has(self, process: ProcessId) -> bool:
        """Returns whether a process is fenced until its end."""
        return any(process in one.processes for one in self._fences if not (one.lock or one.names))

    def warnings(self, uid: int | None) -> list[str]:
        """Names the fenced processes of a user, or of all."""
        fences = (one for one in self._fences if not one.names and uid in (None, one.uid))
        return [line for fence in fences for line in self._describe(fence)]

    def _describe(self, fence: Fence) -> list[str]:
        return [
            f"{self.processes.describe(process.pid)} is fenced, so its changes fail with EIO: "
            f"this node counted as dead, and {fence.reason}"
            for process in sorted(filter(self._is_running, fence.processes))
        ]
