"""Gets the exit status of processes that are not children of this one.

/proc has a status only until the parent collects it, and a shell or srun does that at once. Since Linux 6.15 a pidfd
keeps it. Earlier kernels report it through the process connector, but only in the namespaces of the host. Without
both, fs.fuse.exits reads /proc while the process exits.

Invariant: a status is that of wait(2), or None if it is unknown. It is never guessed.
"""

import contextlib
import ctypes
import errno
import fcntl
import logging
import os
import secrets
import select
import socket
import struct
import threading
from collections.abc import Iterator, Sequence

import trio

from fs.syscalls import SOCKET_BUFFER_BYTES, pidfd_open

log = logging.getLogger("ckptfs.fuse")

EVENT_WAIT_S = 1.0  # the connector reports an exit a moment after the pidfd does
UNSEEN = "a job that crashes inside a save may not resume"
RUN_REMEDY = "start the job with `ckptfs run`"
OUTSIDE_REMEDY = "give ckptfs the PID namespace of the host (docker run --pid=host, or hostPID)"

_PF_EXITING, _PIDFD_THREAD = 4, os.O_EXCL
_PIDFD_GET_INFO, _PIDFD_INFO_EXIT = 0xC040FF0B, 1 << 3
_PIDFD_INFO = struct.Struct("=Q52xi")  # mask, exit_code

_NETLINK_CONNECTOR, _NLMSG_DONE, _CN_PROC, _LISTEN = 11, 3, 1, 1
_SO_ATTACH_FILTER, _SO_RCVBUFFORCE = 26, 33
_ACK, _EXIT = 0, 0x80000000  # kinds of events
_REQUEST = struct.Struct("=IH10xII4xIH2xI")  # size, type, index, value, ack, size of data, data
_EVENT = struct.Struct("=28xI4xI12xIII")  # ack, kind, thread (of _ACK: errno), process, status
_KIND_OFFSET, _THREAD_OFFSET, _PROCESS_OFFSET, _STATUS_OFFSET = 36, 52, 56, 60
_LOAD, _JUMP, _JUMP_IF_EQUAL, _KEEP_BYTES = 0x20, 0x05, 0x15, 0x06  # of classic BPF
_MAX_JUMP = 255
_Step = tuple[int, int, int, int]  # the instruction, its jumps if true and if false, its operand


class ExitStatuses:
    """The statuses of watched processes. `run` must be running.

    *obstacle*: why the kernel reports no statuses, and the remedy; None if it does.
    """

    def __init__(self) -> None:
        self.obstacle: tuple[str, str] | None = None
        self._connector: socket.socket | None = None
        self._reported: dict[int, int | None] = {}  # by watched process
        if not _pidfd_keeps_status():
            try:
                self._connector = _open_connector()
            except OSError as error:
                self.obstacle = _explain(error)

    def watch(self, pid: int) -> None:
        """Begins to watch a process that still runs."""
        self._read_events()  # they may be about an earlier process with this number
        self._reported[pid] = None
        self._choose_events()

    def forget(self, pid: int) -> None:
        self._reported.pop(pid, None)

    async def collect(self, pid: int, pidfd: int) -> int | None:
        """Returns the status of a watched process that has ended. Uses *pidfd*, if it is one, only before it waits."""
        status = status_while_exiting(pid)
        if self._connector is None:
            return _status_from_pidfd(pidfd) if status is None else status
        self._read_events()
        with trio.move_on_after(EVENT_WAIT_S):
            while status is None and self._reported.get(pid) is None:
                await trio.sleep(0.001)
                self._read_events()
        reported = self._reported.get(pid)
        return status if reported is None else reported

    async def run(self) -> None:
        """Empties the connector's queue."""
        while self._connector is not None:
            await trio.lowlevel.wait_readable(self._connector)
            self._read_events()

    def close(self) -> None:
        if self._connector is not None:
            self._connector.close()

    def _choose_events(self) -> None:
        """Asks for one event for each process. Without root, the queue holds about 500, and each thread sends one."""
        if self._connector is None:
            return
        # a process can outlive its main thread, and then die with another one, whose status is not 0
        headless = [pid for pid, status in self._reported.items() if status == 0]
        steps = _keep_any(_THREAD_OFFSET, list(self._reported))
        steps += [(_LOAD, 0, 0, _STATUS_OFFSET), (_JUMP_IF_EQUAL, 0, 1, 0), (_KEEP_BYTES, 0, 0, 0)]
        try:
            _filter_exits(self._connector, steps + _keep_any(_PROCESS_OFFSET, headless))
        except OSError as error:
            log.warning("cannot filter process events: %s; raise net.core.optmem_max", error)
            with contextlib.suppress(OSError):
                _filter_exits(self._connector, [(_KEEP_BYTES, 0, 0, _EVENT.size)])

    def _read_events(self) -> None:
        if self._connector is None:
            return
        for _, kind, thread, pid, status in _queued_events(self._connector):
            # A thread that ends alone has status 0. Those that end with their process have its status.
            if kind == _EXIT and pid in self._reported and (thread == pid or status):
                self._reported[pid] = status
                if not status:
                    self._choose_events()


def status_while_exiting(thread: int) -> int | None:
    """Returns the status of a thread that is exiting, or is a zombie; None before and after that."""
    fields = read_proc(f"{thread}/task/{thread}/stat").rpartition(b")")[2].split()
    is_exiting = len(fields) > 49 and int(fields[6]) & _PF_EXITING
    return int(fields[49]) if is_exiting else None


def read_proc(name: str) -> bytes:
    """Returns the start of a file below /proc; b"" if its process has ended."""
    with contextlib.suppress(OSError):
        fd = os.open(f"/proc/{name}", os.O_RDONLY)
        try:
            return os.read(fd, 4096)
        finally:
            os.close(fd)
    return b""


def _pidfd_keeps_status() -> bool:
    """Tries it with a thread. Linux 6.13 has the ioctl, but no status."""
    pidfds = []

    def open_own() -> None:
        with contextlib.suppress(OSError):
            pidfds.append(pidfd_open(threading.get_native_id(), _PIDFD_THREAD))

    with contextlib.suppress(RuntimeError):  # the process limit allows no thread
        (thread := threading.Thread(target=open_own)).start()
        thread.join()
    if not pidfds:
        return False
    with open(pidfds[0], "rb", 0) as pidfd:
        poll = select.poll()
        poll.register(
            pidfd, select.POLLHUP
        )  # the kernel ends the thread a moment after Python does
        poll.poll(EVENT_WAIT_S * 1000)
        return _status_from_pidfd(pidfd.fileno()) is not None


def _status_from_pidfd(pidfd: int) -> int | None:
    try:
        answer = fcntl.ioctl(pidfd, _PIDFD_GET_INFO, _PIDFD_INFO.pack(_PIDFD_INFO_EXIT, 0))
    except OSError:
        return None
    mask, status = _PIDFD_INFO.unpack(answer)
    return int(status) if mask & _PIDFD_INFO_EXIT else None


def _open_connector() -> socket.socket:
    """Returns a socket for the exits that `_filter_exits` chooses. Raises OSError."""
    connector = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_CONNECTOR)
    try:
        connector.setblocking(False)
        for option in (socket.SO_RCVBUF, _SO_RCVBUFFORCE):
            with contextlib.suppress(PermissionError):
                connector.setsockopt(socket.SOL_SOCKET, option, SOCKET_BUFFER_BYTES)
        _filter_exits(connector, [])
        connector.bind((0, _CN_PROC))
        _subscribe(connector)
    except OSError:
        connector.close()
        raise
    return connector


def _keep_any(offset: int, pids: Sequence[int]) -> list[_Step]:
    """Returns the steps that keep an event if its field at *offset* is one of *pids*."""
    steps = [(_LOAD, 0, 0, offset)]
    for start in range(0, len(pids), _MAX_JUMP):
        part = pids[start : start + _MAX_JUMP]
        for position, pid in enumerate(part):
            steps.append((_JUMP_IF_EQUAL, len(part) - position, 0, socket.htonl(pid)))
        steps += [(_JUMP, 0, 0, 1), (_KEEP_BYTES, 0, 0, _EVENT.size)]
    return steps


def _filter_exits(connector: socket.socket, keeping: list[_Step]) -> None:
    """Lets the kernel drop all events but confirmations, and the exits that some steps keep. Raises OSError."""
    steps = [
        *_keep_any(_KIND_OFFSET, [_ACK]),
        (_JUMP_IF_EQUAL, 1, 0, socket.htonl(_EXIT)),
        (_KEEP_BYTES, 0, 0, 0),
        *keeping,
        (_KEEP_BYTES, 0, 0, 0),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program = struct.pack("HP", len(steps), ctypes.addressof(code))
    connector.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, program)


def _subscribe(connector: socket.socket) -> None:
    """Asks for events. The kernel confirms within send(2), but ignores a process in a PID or user namespace."""
    number, code = secrets.randbits(31), errno.ECONNREFUSED
    connector.send(
        _REQUEST.pack(_REQUEST.size, _NLMSG_DONE, _CN_PROC, _CN_PROC, number, 4, _LISTEN)
    )
    for ack, kind, error_code, _, _ in _queued_events(connector):
        if (kind, ack) == (_ACK, number + 1):
            code = error_code
    if code:
        raise OSError(code, os.strerror(code))


def _queued_events(connector: socket.socket) -> Iterator[tuple[int, ...]]:
    while True:
        try:
            event, (sender, _) = connector.recvfrom(_EVENT.size)
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
            log.warning(
                "the kernel has dropped process events, so %s: raise net.core.rmem_max", UNSEEN
            )
            continue
        if sender == 0 and len(event) == _EVENT.size:  # 0 is the kernel
            yield _EVENT.unpack(event)


def _explain(error: OSError) -> tuple[str, str]:
    """Returns cause and remedy for an error of `_open_connector`."""
    if error.errno == errno.EPERM:
        return (
            "this kernel reports exit statuses only to root",
            f"{RUN_REMEDY}, mount as root with CAP_NET_ADMIN, or use Linux 6.15 or later",
        )
    if error.errno == errno.ECONNREFUSED:
        return (
            "this kernel reports no exit statuses into a container",
            (
                f"{RUN_REMEDY}, give ckptfs the namespaces of the host (docker run --pid=host --network host, "
                "or hostPID and hostNetwork), or use Linux 6.15 or later"
            ),
        )
    return (
        f"this kernel reports no exit statuses (process connector: {error.strerror})",
        f"{RUN_REMEDY}, use a kernel with CONFIG_PROC_EVENTS and allow netlink sockets, or use Linux 6.15 or later",
    )
