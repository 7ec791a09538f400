"""One of several tasks that a launcher has started on a node. They share the mount of a node process.

The first task forks that process (mount.run.tasks.node_process), and is then a task like the others.

Invariants:
- Each command is the child of its task, so it has that task's descriptors, variables, limits, cores and signals.
- A task exits when the node process lets it: the launcher may then kill all processes of the job.
"""

import contextlib
import hashlib
import math
import os
import select
import signal
import socket
import struct
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from fs.errors import CkptfsError
from fs.fuse import tether
from mount.console.output import say_error
from mount.run.node import opening, places, processes
from mount.run.node.namespace_view import JobView
from mount.run.scheduler.step import NodeTasks
from mount.run.tasks import task_link
from mount.run.tasks.bare_command import run_bare
from mount.run.tasks.node_process import TaskGroup, fork_node_process
from mount.run.tasks.task_link import (
    Arrived,
    Bare,
    Ended,
    Exit,
    Message,
    Signalled,
    Start,
    Terminate,
)
from mount.system import namespaces, preload

POLL_S = 0.2
LOST = "the process that has this node's mount was killed; start the job again"


def run_task(
    tasks: NodeTasks,
    mount_key: object,
    command: Sequence[str],
    serve: Callable[[TaskGroup], int],
    *,
    preloads: bool,
) -> int:
    """Returns the exit status. Tasks with equal *mount_key* share a process that calls *serve*. Raises CkptfsError."""
    processes.block_signals()
    processes.ignore_output_errors()
    key = hashlib.sha256(ascii((tasks.launch, _pmi_server(), mount_key)).encode()).hexdigest()
    path = _meeting_place() / f"{key[:16]}{task_link.SUFFIX}"
    arrived = Arrived(tasks.rank, sorted(os.sched_getaffinity(0)), namespaces.user_namespace())
    while True:
        link, listener = task_link.connect(path)
        with link:
            if listener is not None:
                fork_node_process(listener, link, path, tasks.size, serve)
            task_link.send(link, arrived, [2])
            try:
                while not _is_readable(link, POLL_S):
                    processes.pause_start(0)
            except processes.JobError as error:
                task_link.send(link, Signalled(processes.was_told_to_stop()))
                return _await_exit(link, error.exit_status)
            order, fds = task_link.receive(link)
            opening.release()
            if isinstance(order, Start):
                named = dict(zip(order.fds, fds, strict=True))
                status = _run_command(link, command, order, named, preloads=preloads)
                return _await_exit(link, status)
            if isinstance(order, Bare):
                return run_bare(command, order)
            if isinstance(order, Exit):
                return order.status
            if listener is not None:
                raise _lost()
            # that process was ending, after the previous `ckptfs run` of these tasks


def _meeting_place() -> Path:
    """Tasks without a usable runtime directory still meet, and may then run without a mount."""
    try:
        return places.tasks_directory()
    except CkptfsError, OSError:
        return places.default_mountpoint("")


def _pmi_server() -> int:
    """Returns the process that has started the tasks, or 0. MPICH has no variable that tells two jobs apart."""
    with (
        contextlib.suppress(KeyError, ValueError, OverflowError, OSError),
        socket.fromfd(int(os.environ["PMI_FD"]), socket.AF_UNIX, socket.SOCK_STREAM) as pmi,
    ):
        return int(
            struct.unpack("3i", pmi.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]
        )
    return 0


def _run_command(
    link: socket.socket,
    arguments: Sequence[str],
    start: Start,
    fds: dict[str, int],
    *,
    preloads: bool,
) -> int:
    """Returns the exit status of the command. Raises JobError if the node process ends first."""
    mountpoint, directory, arena = (
        Path(os.fsdecode(path)) for path in (start.mountpoint, start.directory, start.arena)
    )
    lane = preload.lane_variables(arena, start.device) if preloads else {}
    with contextlib.closing(JobView(None if directory == mountpoint else directory)) as view:
        try:
            with tether.passed_on(fds.get("tether")):
                command = processes.UserCommand(
                    arguments,
                    {processes.VARIABLE: str(directory), **lane},
                    partial(view.prepare_task, mountpoint, start.device, fds),
                )
        except processes.JobError as error:
            say_error(str(error))
            if error.exit_status > processes.EXIT_SIGNAL:
                task_link.send(link, Signalled(processes.was_told_to_stop()))
            return error.exit_status
        finally:
            for fd in fds.values():
                with contextlib.suppress(OSError):  # the mount has ended
                    os.close(fd)
        status, told_s = None, -math.inf
        while status is None:
            status = command.wait(POLL_S)
            if command.signalled_s > told_s:
                told_s = command.signalled_s
                task_link.send(link, Signalled(processes.is_terminated()))
            if isinstance(order := _next_order(link, 0), Terminate):
                command.terminate()
            elif isinstance(order, Exit):  # the kernel kills the command with this process
                raise processes.JobError("the mount has ended before the command", order.status)
        return status


def _await_exit(link: socket.socket, status: int) -> int:
    task_link.send(link, Ended(status))
    while not isinstance(order := _next_order(link, POLL_S), Exit | Bare):
        if processes.take_signal():
            task_link.send(link, Signalled(processes.was_told_to_stop()))
    return order.status if isinstance(order, Exit) else status


def _next_order(link: socket.socket, timeout_s: float) -> Message | None:
    """Returns None after the timeout. Raises JobError if the node process has ended."""
    if not _is_readable(link, timeout_s):
        return None
    order, fds = task_link.receive(link)
    for fd in fds:
        os.close(fd)
    if order is None:
        raise _lost()
    return order


def _lost() -> processes.JobError:
    return processes.JobError(LOST, processes.EXIT_SIGNAL + signal.SIGKILL)


def _is_readable(link: socket.socket, timeout_s: float) -> bool:
    poll = select.poll()
    poll.register(link, select.POLLIN)
    return bool(poll.poll(timeout_s * 1000))
