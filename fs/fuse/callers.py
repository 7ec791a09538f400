"""Reads from /proc whether the thread that sent a request is creating a name or unmounts, and who has started it.

The kernel sends the same LOOKUP for stat(2) and for open(2) with O_CREAT. Only the arguments of the caller's system
call differ. Reading them requires permission to trace the process, which root has. Without it the result is False.
"""

import os
import struct
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

from fs.fuse.exit_status import read_proc
from fs.fuse.exits import process_of
from fs.posix.fences import ProcessId
from fs.posix.holdings import descriptors_of
from fs.types import Op

PATH_BYTES, MAX_LINKS = 4096, 40


class _SystemCall(NamedTuple):
    """Positions of a system call's arguments. *flags*: of open(2). *how*: a struct that begins with such flags."""

    path: int
    flags: int | None = None
    how: int | None = None


_X86_64 = {
    2: _SystemCall(0, flags=1),  # open
    82: _SystemCall(1),  # rename
    83: _SystemCall(0),  # mkdir
    85: _SystemCall(0),  # creat
    86: _SystemCall(1),  # link
    88: _SystemCall(1),  # symlink
    133: _SystemCall(0),  # mknod
    257: _SystemCall(1, flags=2),  # openat
    258: _SystemCall(1),  # mkdirat
    259: _SystemCall(1),  # mknodat
    264: _SystemCall(3),  # renameat
    265: _SystemCall(3),  # linkat
    266: _SystemCall(2),  # symlinkat
    316: _SystemCall(3),  # renameat2
    437: _SystemCall(1, how=2),  # openat2
}
_AARCH64 = {
    33: _SystemCall(1),  # mknodat
    34: _SystemCall(1),  # mkdirat
    36: _SystemCall(2),  # symlinkat
    37: _SystemCall(3),  # linkat
    38: _SystemCall(3),  # renameat
    56: _SystemCall(1, flags=2),  # openat
    276: _SystemCall(3),  # renameat2
    437: _SystemCall(1, how=2),  # openat2
}
_CALLS = {"x86_64": _X86_64, "aarch64": _AARCH64}.get(os.uname().machine, {})


def creates(pid: int, name: bytes) -> bool:
    """Returns whether thread *pid* is in a system call that creates or replaces *name*.

    Such a call makes a directory, link or special file, renames to *name*, or opens it with O_CREAT and O_TRUNC or
    O_EXCL.
    """
    if pid <= 0:
        return False
    try:
        with open(f"/proc/{pid}/syscall", "rb") as file:
            words = file.read().split()
        call = _CALLS.get(int(words[0])) if len(words) > 6 else None
        if call is None:
            return False
        arguments = [int(word, 16) for word in words[1:7]]
        with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
            if not _makes_new(memory.fileno(), call, arguments):
                return False
            path = _read_string(memory.fileno(), arguments[call.path])
    except OSError, ValueError, OverflowError, struct.error:
        return False  # the thread is running, or tracing it is not permitted
    return path.rstrip(b"/").rpartition(b"/")[2] == name


def _makes_new(memory: int, call: _SystemCall, arguments: list[int]) -> bool:
    if call.how is not None:
        flags = struct.unpack("=Q", os.pread(memory, 8, arguments[call.how]))[0]
    elif call.flags is not None:
        flags = arguments[call.flags]
    else:
        return True
    return bool(flags & os.O_CREAT and flags & (os.O_TRUNC | os.O_EXCL))


def _read_string(memory: int, address: int) -> bytes:
    """Reads a string from the process's memory page by page, since the page after its end may not be mapped."""
    text = b""
    while len(text) < PATH_BYTES and b"\0" not in text:
        at = address + len(text)
        text += os.pread(memory, PATH_BYTES - at % PATH_BYTES, at)
    return text.partition(b"\0")[0]


def unmounts(pid: int, mountpoint: Callable[[], str]) -> bool:
    """Returns whether a thread is this user's umount(8) of *mountpoint*, and not of a copy of that mount elsewhere."""
    try:
        with open(f"/proc/{pid}/comm", "rb") as file:
            if file.read() != b"umount\n" or os.fstat(file.fileno()).st_uid != os.getuid():
                return False
        if os.readlink(f"/proc/{pid}/ns/mnt") != os.readlink("/proc/self/ns/mnt"):
            return False
        with open(f"/proc/{pid}/cmdline", "rb") as file:
            paths = [word for word in os.fsdecode(file.read()).split("\0")[1:] if word[:1] == "/"]
    except OSError:
        return False
    return any(_leads_to(path, mountpoint()) for path in paths)


def _leads_to(path: str, mountpoint: str) -> bool:
    """Like a comparison with os.path.realpath, which would wait for the mount, and so for its caller."""
    real, names, links = "/", path.split("/"), 0
    while names and real != mountpoint and links < MAX_LINKS:
        step = os.path.normpath(os.path.join(real, names.pop(0)))
        if step != mountpoint and os.path.islink(step):
            target, links = os.readlink(step), links + 1
            real, names = "/" if target[:1] == "/" else real, target.split("/") + names
        else:
            real = step
    return real == mountpoint and set(names) <= {"", "."}


class ProcessTable:
    """Implements fs.posix.fences.Processes. *threads* returns the thread of each unanswered request, by `op_id`."""

    def __init__(self, threads: Callable[[], Mapping[int, int]]) -> None:
        self._threads = threads

    def now(self) -> int:
        return int(time.clock_gettime(time.CLOCK_BOOTTIME) * os.sysconf("SC_CLK_TCK"))

    def caller(self, op: Op) -> ProcessId | None:
        thread = self._threads().get(op.op_id) if op.op_id else None
        if thread is None:
            return None
        return self.find(process_of(thread)) if thread else ProcessId(0)

    def find(self, pid: int) -> ProcessId | None:
        fields = _stat_of(pid)
        return ProcessId(pid, int(fields[19])) if fields else None

    def parent(self, pid: int) -> int:
        fields = _stat_of(pid)
        return int(fields[1]) if fields else 0

    def running(self) -> list[ProcessId]:
        pids = map(int, filter(str.isdigit, os.listdir("/proc")))
        return list(filter(None, map(self.find, pids)))

    def open_files(self, pid: int, *, only_writable: bool) -> set[int]:
        return descriptors_of(pid, only_writable=only_writable)

    def abandoned(self) -> set[int]:
        threads = self._threads().items()
        return {op_id for op_id, thread in threads if thread and not self.find(process_of(thread))}

    def describe(self, pid: int) -> str:
        name = "".join(filter(str.isprintable, read_proc(f"{pid}/comm").decode(errors="replace")))
        return f"{name} (pid {pid})" if pid else "each process of a user in another PID namespace"


def _stat_of(pid: int) -> list[bytes]:
    """Returns the fields after the name of a process; none if all its threads have ended."""
    fields = read_proc(f"{pid}/stat").rpartition(b")")[2].split()
    return fields if len(fields) > 19 and (fields[0], fields[17]) != (b"Z", b"1") else []
