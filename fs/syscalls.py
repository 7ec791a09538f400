"""libc, leases, and socket pairs that preserve message boundaries. Standard library only.

A Python that was built for an old libc, as conda's are, has neither os.memfd_create nor os.copy_file_range. The
functions here call the libc of the machine, on every Python.
"""

import _thread
import contextlib
import ctypes
import errno
import fcntl
import os
import signal
import socket
import struct
import threading

SOCKET_BUFFER_BYTES = 4 << 20
PR_SET_PDEATHSIG = 1  # of prctl(2)
_SO_SNDBUFFORCE, _SO_RCVBUFFORCE = 32, 33
_MFD_CLOEXEC = 1
_SYS_PIDFD_OPEN, _SYS_OPENAT2 = 434, 437  # on all architectures
# glibc has functions for these from 2.28 on
_SYSCALL_NUMBERS = {
    "x86_64": {"memfd_create": 319, "copy_file_range": 326, "statx": 332, "renameat2": 316},
    "aarch64": {"memfd_create": 279, "copy_file_range": 285, "statx": 291, "renameat2": 276},
}.get(os.uname().machine, {})
_RESOLVE_CACHED = 0x20
_AT_FDCWD, _RENAME_EXCHANGE = -100, 2
_COPY_BYTES = 8 << 20
_AT_EMPTY_PATH, _AT_STATX_DONT_SYNC, _STATX_BASIC_STATS = 0x1000, 0x4000, 0x7FF
_STATX = struct.Struct("=16x3IH2x3Q8xqI20xqI4xqI12x2I112x")


def exit_with_parent(parent_pid: int) -> None:
    """Lets the kernel kill this process when its parent exits."""
    libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent_pid:
        raise SystemExit("the supervisor exited before this process started")


def seqpacket_pair() -> tuple[socket.socket, socket.socket]:
    """Returns a socket pair that keeps messages whole; the first end does not block."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    for end in (ours, theirs):
        for forced, usual in (
            (_SO_SNDBUFFORCE, socket.SO_SNDBUF),
            (_SO_RCVBUFFORCE, socket.SO_RCVBUF),
        ):
            try:
                end.setsockopt(socket.SOL_SOCKET, forced, SOCKET_BUFFER_BYTES)
            except PermissionError:
                end.setsockopt(socket.SOL_SOCKET, usual, SOCKET_BUFFER_BYTES)
    ours.setblocking(False)
    return ours, theirs


libc = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """Creates a file in memory and returns its descriptor, which is closed on exec. Raises OSError."""
    return _call("memfd_create", ctypes.c_int, os.fsencode(name), _MFD_CLOEXEC)


def pidfd_open(pid: int, flags: int = 0) -> int:
    """Returns a descriptor that is readable once a process has ended, and closed on exec. Raises OSError."""
    return _call("syscall", ctypes.c_long, *map(ctypes.c_long, (_SYS_PIDFD_OPEN, pid, flags)))


def has_pidfd_open() -> bool:
    try:
        os.close(pidfd_open(os.getpid()))
    except OSError:
        return False
    return True


def open_if_cached(name: str, dir_fd: int) -> int | None:
    """Opens a name with O_PATH if the kernel finds it without reading the disk (Linux 5.12). Else returns None."""
    how = (ctypes.c_uint64 * 3)(os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, 0, _RESOLVE_CACHED)
    number, size = ctypes.c_long(_SYS_OPENAT2), ctypes.c_size_t(ctypes.sizeof(how))
    try:
        return _call("syscall", ctypes.c_long, number, dir_fd, os.fsencode(name), how, size)
    except OSError:
        return None


def exchange_names(one: bytes, other: bytes) -> None:
    """Exchanges two paths in one step. Raises OSError; EINVAL if the filesystem cannot do that."""
    _call("renameat2", ctypes.c_int, _AT_FDCWD, one, _AT_FDCWD, other, _RENAME_EXCHANGE)


def cached_fstat(fd: int) -> os.stat_result:
    """Like os.fstat, but a network filesystem does not ask its server. The size includes this node's writes."""
    buffer, flags = ctypes.create_string_buffer(_STATX.size), _AT_EMPTY_PATH | _AT_STATX_DONT_SYNC
    try:
        _call("statx", ctypes.c_int, fd, b"", flags, _STATX_BASIC_STATS, buffer)
    except OSError:
        return os.fstat(fd)
    nlink, uid, gid, mode, ino, size, blocks, *times, major, minor = _STATX.unpack(buffer.raw)
    fields = {"st_blocks": blocks}
    for kind, seconds, rest_ns in zip("acm", times[::2], times[1::2], strict=True):
        fields[f"st_{kind}time_ns"] = seconds * 10**9 + rest_ns
    basic = mode, ino, os.makedev(major, minor), nlink, uid, gid, size, times[0], times[4], times[2]
    return os.stat_result(basic, fields)


def close_outside_loop(fd: int) -> None:
    """Closes a file of a network filesystem, which may wait for its server. Finalizers may call it."""

    def close() -> None:
        with contextlib.suppress(OSError):  # only a sync reports failed writes
            os.close(fd)

    if threading.get_ident() == threading.main_thread().ident:
        with contextlib.suppress(RuntimeError):  # the process limit allows no thread
            _thread.start_new_thread(close, ())
            return
    close()


def copy_file_range(
    source: int,
    target: int,
    count: int,
    source_offset: int | None = None,
    target_offset: int | None = None,
) -> int:
    """Copies up to *count* bytes and returns their number. Offset None: the descriptor's position. Raises OSError."""
    source_at, target_at = (
        None if offset is None else ctypes.byref(ctypes.c_int64(offset))
        for offset in (source_offset, target_offset)
    )
    arguments = source, source_at, target, target_at, ctypes.c_size_t(count), 0
    try:
        return _call("copy_file_range", ctypes.c_ssize_t, *arguments)
    except OSError as error:
        if error.errno != errno.EXDEV or source_offset is None:
            raise
    data = os.pread(source, min(count, _COPY_BYTES), source_offset)  # between RAM and the disk
    return (
        os.write(target, data) if target_offset is None else os.pwrite(target, data, target_offset)
    )


def is_open_for_writing(fd: int) -> bool:
    """Returns whether any process has the file of *fd* (opened read-only) open or mapped for writing.

    The kernel grants a read lease only if no process has. If leases are not supported, this returns False.
    """
    try:
        # An open during the lease sends this signal to our process, which ignores it by default.
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except BlockingIOError:
        return True
    except OSError:
        return False
    fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return False


def is_only_open(fd: int) -> bool:
    """Returns whether a write lease proves that nobody else has the file of *fd* open or mapped."""
    try:
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except OSError:
        return False
    fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return True


def _call(name: str, result_type: type, *arguments: object) -> int:
    function = getattr(libc, name, None)
    if function is None and name in _SYSCALL_NUMBERS:
        return _call("syscall", ctypes.c_long, ctypes.c_long(_SYSCALL_NUMBERS[name]), *arguments)
    if function is None:
        raise OSError(errno.ENOSYS, f"libc has no {name}; ckptfs needs glibc 2.27 or later")
    function.restype = result_type
    while (result := function(*arguments)) < 0:
        if (code := ctypes.get_errno()) != errno.EINTR:
            raise OSError(code, os.strerror(code))
    return int(result)
