"""The node process: does the work of `ckptfs run` once for all tasks of a node (mount.run.tasks.task).

Invariants:
- It belongs to no task. It has a session of its own, and only the stderr of a task that is still alive: mpirun waits
  until the pipes of an ended task are closed.
- If all tasks are killed, it ends as if it had been killed too. So the next start finds the usual state.
- A task that arrives after the last command has ended gets no answer. It starts the next node process.
"""

import contextlib
import os
import select
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import click

from mount.cli import main
from mount.run.meeting.meeting import GATHER_S
from mount.run.node import opening, processes
from mount.run.node.start_waits import WaitNotice
from mount.run.tasks import task_link
from mount.run.tasks.task_link import Arrived, Bare, Ended, Exit, Message, Signalled, Terminate
from mount.system import forks
from mount.system.exit_status import EXIT_FAILED, EXIT_NOT_DURABLE
from mount.system.kept_code import keep_code

CORES_S = 5.0  # the mount waits this long for the cores of all tasks
ARRIVAL_S = 30.0  # a task that has not come by then may have another directory, or no `ckptfs run`
KILLED = processes.EXIT_SIGNAL + signal.SIGKILL


@dataclass(eq=False)
class NodeTask:
    """*status*: of its command, once that has ended."""

    link: socket.socket
    arrived: Arrived
    stderr_fd: int
    is_started: bool = False
    is_signalled: bool = False
    status: int | None = None


class TaskGroup:
    """The *count* tasks that connect to *listener*. `status`: of the first command that has failed, or 0."""

    def __init__(self, listener: socket.socket, count: int) -> None:
        self._listener = listener
        self._count = count
        self._began_s = time.monotonic()
        self._lock = threading.RLock()
        self._news = threading.Event()
        self._links: dict[socket.socket, NodeTask | None] = {}
        self._tasks: list[NodeTask] = []
        self._ranks: set[int] = set()
        self._thread = threading.Thread(target=self._listen, name="tasks", daemon=True)
        self._is_open = self._needs_tasks = True
        self._notice = WaitNotice(CORES_S)
        self.status = 0

    def take_cores(self) -> None:
        """Lets this process and the daemons use the cores of all tasks."""
        while self.awaits_tasks(CORES_S):
            self._receive(processes.POLL_S)
        cores = {core for task in self._tasks for core in task.arrived.cores}
        if len(self._ranks) < self._count:
            cores.update(range(os.sysconf("SC_NPROCESSORS_CONF")))  # a cpuset still limits them
        with contextlib.suppress(OSError):
            os.sched_setaffinity(0, cores)

    def listen(self) -> None:
        """Follows the tasks in a thread. Call it after this process has entered its namespaces."""
        if self._thread.ident is None:
            self._thread.start()

    def _listen(self) -> None:
        while True:
            self._receive(None)

    def _receive(self, timeout_s: float | None) -> None:
        links, poll = {link.fileno(): link for link in self._links}, select.poll()
        for fd in (self._listener.fileno(), *links):
            poll.register(fd, select.POLLIN)
        for fd, _ in poll.poll(timeout_s and timeout_s * 1000):
            with self._lock:
                if fd in links:
                    self._handle(links[fd], *task_link.receive(links[fd]))
                else:
                    self._links[self._listener.accept()[0]] = None
            self._news.set()

    def _handle(self, link: socket.socket, message: Message | None, fds: list[int]) -> None:
        task = self._links[link]
        if isinstance(message, Arrived) and self._is_open:
            self._links[link] = task = NodeTask(link, message, fds[0])
            self._tasks.append(task)
            self._ranks.add(message.rank)
            self._choose_stderr()
        elif isinstance(message, Signalled) and task:
            task.is_signalled = True
            # the start and the end of a job look for it
            os.kill(os.getpid(), signal.SIGTERM if message.is_stopping else signal.SIGUSR1)
        elif isinstance(message, Ended) and task:
            task.status = message.status
            # status 6 of the node process must only mean that the upload has failed
            is_ambiguous = message.status == EXIT_NOT_DURABLE
            self.status = self.status or (EXIT_FAILED if is_ambiguous else message.status)
        elif isinstance(message, Ended):  # a signal has ended its wait for the next node process
            task_link.send(link, Exit(message.status))
        elif message is None:
            if task and task in self._tasks:
                self.status = self.status or KILLED * (task.status is None and self._is_open)
                self._remove(task)
            del self._links[link]
            link.close()
            if task and self._needs_tasks and not self._tasks:
                os._exit(KILLED)

    def _remove(self, task: NodeTask) -> None:
        self._tasks.remove(task)
        self._choose_stderr()
        os.close(task.stderr_fd)

    def _choose_stderr(self) -> None:
        first = min(self._tasks, key=lambda task: task.arrived.rank, default=None)
        os.dup2(first.stderr_fd if first else 1, 2)

    @property
    def tasks(self) -> list[NodeTask]:
        """The tasks that have arrived, and have not exited."""
        with self._lock:
            return list(self._tasks)

    def awaits_tasks(self, limit_s: float) -> bool:
        """Returns whether a task is missing, at most *limit_s* after the first."""
        if any(task.is_signalled and task.status is not None for task in self.tasks):
            return False
        return len(self._ranks) < self._count and time.monotonic() - self._began_s < limit_s

    def await_news(self, timeout_s: float) -> None:
        self._news.wait(timeout_s)
        self._news.clear()

    def start(self, task: NodeTask, order: Message, fds: Iterable[int]) -> None:
        with self._lock:
            task.is_started = True
            if task in self._tasks:
                task_link.send(task.link, order, list(fds))

    def terminate(self) -> None:
        """Lets each task send SIGTERM to its command, unless that has got one."""
        with self._lock:
            for task in self._tasks:
                if task.is_started and task.status is None:
                    task_link.send(task.link, Terminate())

    def close_if_ended(self, arrival_s: float) -> bool:
        """Returns whether all commands have ended. No further one starts then."""
        with self._lock:
            is_running = any(task.status is None for task in self._tasks)
            self._is_open = is_running or self.awaits_tasks(arrival_s)
            if self._is_open and not is_running:
                self._notice.update(
                    f"{self._count - len(self._ranks)} of this node's {self._count} tasks to start"
                )
            return not self._is_open

    def dismiss(self, task: NodeTask, order: Message) -> None:
        """Gives a task its last order."""
        with self._lock:
            if task in self._tasks:
                self._remove(task)
                task_link.send(task.link, order)

    def run_bare(self, order: Bare) -> int:
        """Lets all tasks run their commands without a mount, also those that come late. Returns 0 at their end."""
        self._needs_tasks = False
        self.listen()
        while self._is_open or any(list(self._links.values())):
            self.await_news(CORES_S)
            with self._lock:
                for task in sorted(self.tasks, key=lambda task: task.arrived.rank):
                    self.dismiss(task, order)
                    order = Bare(order.directory, session=order.session, has_turn=order.has_turn)
                self._is_open = self._is_open and self.awaits_tasks(GATHER_S)
            keep_code()
        return 0

    def finish(self, status: int, path: Path) -> None:
        """Lets all tasks exit. *status*: of the node process. It replaces theirs if ckptfs has failed."""
        self.listen()
        while self._is_open and self.awaits_tasks(ARRIVAL_S):  # or each would try the start again
            self.await_news(processes.POLL_S)
        path.unlink(missing_ok=True)
        with self._lock:
            is_own = status == self.status and not self._is_open
            self._is_open = self._needs_tasks = False
            for task in self.tasks:
                self.dismiss(task, Exit((task.status or 0) if is_own else status))


def fork_node_process(
    listener: socket.socket,
    own_link: socket.socket,
    path: Path,
    count: int,
    serve: Callable[[TaskGroup], int],
) -> None:
    """Calls *serve* in a process that is no descendant of this one. It takes *listener*. Raises OSError."""
    if child := os.fork():
        listener.close()
        os.waitpid(child, 0)
        return
    try:
        os.setsid()
        if os.fork() == 0:
            own_link.close()
            _close_launcher_fds()
            forks.set_command_line(["ckptfs-node", str(path)])
            group = TaskGroup(listener, count)
            group.take_cores()
            status = main.run(click.Command("run", callback=partial(serve, group)), [])
            opening.release()
            processes.stop_fork_server()
            group.finish(status, path)
    finally:
        os._exit(0)


def _close_launcher_fds() -> None:
    """A launcher sees the end of a task by its descriptors, such as that of PMI."""
    with open(os.devnull, "r+b", 0) as null:
        for fd in map(int, os.listdir("/proc/self/fd")):
            with contextlib.suppress(OSError):  # the one that listed the directory
                if fd != 2 and os.get_inheritable(fd):
                    os.dup2(null.fileno(), fd, inheritable=fd < 2)
