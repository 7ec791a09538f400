"""Finds out how the processes end that have opened files for writing.

Invariants:
- A process has died if a signal or a status other than 0 has ended it. An unknown status is no death.
- A process that cannot be watched (another PID namespace, Linux before 5.3, too many writers) is never reported.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import struct
import time
from collections.abc import Callable
from dataclasses import dataclass, field

import trio

from fs.syscalls import pidfd_open

MAX_PROCESSES, MAX_FILES = 256, 1024  # the most recent ones are remembered
_PF_EXITING = 4
_PIDFD_GET_INFO, _PIDFD_INFO_EXIT = 0xC040FF0B, 1 << 3  # Linux 6.15
_PIDFD_INFO = struct.Struct("=Q52xi")  # mask, exit_code


@dataclass
class Writer:
    """A process. *opened_ns*: when it last opened each file (node id). *torn*: the files that its death closed."""

    pidfd: int
    opened_ns: dict[int, int] = field(default_factory=dict)
    torn: set[int] = field(default_factory=set)
    has_died: bool = False


class ExitWatcher:
    """Calls *on_exit* for each writer that has ended. `run` must be running."""

    def __init__(self, on_exit: Callable[[Writer], None]) -> None:
        self._on_exit = on_exit
        self._writers: dict[int, Writer] = {}  # by pid, the least recent first
        self._epoll = select.epoll()

    def note_open(self, thread: int, node: int) -> None:
        """Notes that a thread (0: unknown) has opened a file for writing."""
        pid = self._pid_of(thread)
        if not pid:
            return
        try:
            writer = self._writers.pop(pid, None) or self._watch(pid)
        except OSError:
            return
        self._writers[pid] = writer
        writer.opened_ns.pop(node, None)
        writer.opened_ns[node] = time.time_ns()
        if len(writer.opened_ns) > MAX_FILES:
            del writer.opened_ns[next(iter(writer.opened_ns))]

    def note_flush(self, thread: int, node: int) -> None:
        """Notes that a thread closes a descriptor. A child that has only inherited it does not count."""
        if _exit_status(thread):
            writer = self._writers.get(self._pid_of(thread))
            if writer is not None and node in writer.opened_ns:
                writer.has_died = True
                writer.torn.add(node)

    async def run(self) -> None:
        while True:
            await trio.lowlevel.wait_readable(self._epoll.fileno())
            ended = {pidfd for pidfd, _ in self._epoll.poll(0)}
            for pid in [pid for pid, each in self._writers.items() if each.pidfd in ended]:
                writer = self._writers[pid]
                # /proc has the status until the parent has collected it, and the pidfd from then on
                writer.has_died |= bool(_exit_status(pid) or _collected_status(writer.pidfd))
                self._forget(pid)
                self._on_exit(writer)

    def _pid_of(self, thread: int) -> int:
        return thread if not thread or thread in self._writers else process_of(thread)

    def _watch(self, pid: int) -> Writer:
        if len(self._writers) >= MAX_PROCESSES:
            self._forget(next(iter(self._writers)))
        pidfd = pidfd_open(pid)
        try:
            self._epoll.register(pidfd, select.EPOLLIN)
        except OSError:
            os.close(pidfd)
            raise
        return Writer(pidfd)

    def _forget(self, pid: int) -> None:
        pidfd = self._writers.pop(pid).pidfd
        self._epoll.unregister(pidfd)
        os.close(pidfd)


def process_of(thread: int) -> int:
    """Returns the process that a thread belongs to; 0 if it has ended."""
    _, found, rest = _read(f"/proc/{thread}/status").partition(b"\nTgid:")
    return int(rest.split(None, 1)[0]) if found else 0


def age_s(process: int) -> float:
    """Returns a time for which a process has certainly existed; 0 if it has ended."""
    now_s = time.clock_gettime(time.CLOCK_BOOTTIME)
    fields = _read(f"/proc/{process}/stat").rpartition(b")")[2].split()
    return now_s - (int(fields[19]) + 1) / os.sysconf("SC_CLK_TCK") if len(fields) > 19 else 0.0


def _read(path: str) -> bytes:
    with contextlib.suppress(OSError):
        fd = os.open(path, os.O_RDONLY)
        try:
            return os.read(fd, 4096)
        finally:
            os.close(fd)
    return b""


def _exit_status(thread: int) -> int:
    """Returns the status of a thread that is exiting, as wait(2) would; 0 if it runs, or if that is unknown."""
    fields = _read(f"/proc/{thread}/task/{thread}/stat").rpartition(b")")[2].split()
    is_exiting = len(fields) > 49 and int(fields[6]) & _PF_EXITING
    return int(fields[49]) if is_exiting else 0


def _collected_status(pidfd: int) -> int:
    try:
        answer = fcntl.ioctl(pidfd, _PIDFD_GET_INFO, _PIDFD_INFO.pack(_PIDFD_INFO_EXIT, 0))
    except OSError:
        return 0
    mask, status = _PIDFD_INFO.unpack(answer)
    return int(status) if mask & _PIDFD_INFO_EXIT else 0
