"""Runs the commands of a node's tasks, as seen from its node process.

Invariants:
- The mount serves until the last command has ended.
- A task whose command has failed exits while others run, under the conditions of mount.run.leaving.early_exit.
"""

import contextlib
import math
import os
import time

from fs.fuse import tether
from mount.cli.unsaved import unsaved_line
from mount.console.output import say_error, say_some, say_warnings
from mount.run.leaving.departure import EndOptions
from mount.run.leaving.early_exit import LOOK_S, EarlyExit
from mount.run.leaving.restart_follows import NOTICE_S, TASK_LEFT
from mount.run.meeting.meeting import Stage
from mount.run.mounting.job_mount import JobMount
from mount.run.node import processes
from mount.run.node.namespace_view import JobView
from mount.run.output import summary
from mount.run.tasks.node_process import ARRIVAL_S, NodeTask, TaskGroup
from mount.run.tasks.task_link import Exit, Start
from mount.run.team.team import Team
from mount.system.exit_status import EXIT_NOT_DURABLE
from mount.system.kept_code import keep_code

OWN_CONTAINERS = (
    "each task has a container of its own, so a task that crashes inside a save may go unnoticed, and its job may not "
    "resume; put `ckptfs run` before the command that starts the container"
)
END_TOGETHER = (
    "waiting for the other tasks on this node, because all end `ckptfs run` together; if they need a later command of "
    "a task that has ended, put both commands into one `ckptfs run`"
)


class TaskCommands:
    """Has the methods of processes.UserCommand, for all commands together. Raises CkptfsError, OSError."""

    def __init__(
        self,
        group: TaskGroup,
        mount: JobMount,
        view: JobView,
        team: Team,
        options: EndOptions,
    ) -> None:
        processes.stop_fork_server()
        self._group = group
        self._mount = mount
        self._view = view
        self._team = team
        self._options = options
        self._open = contextlib.ExitStack()
        self._fds = {"user": view.open_user_namespace()}
        self._open.callback(os.close, self._fds["user"])
        # one for all: the worker takes its release for the end of the job
        if (tether_fd := self._open.enter_context(tether.opened(mount.path))) is not None:
            self._fds["tether"] = tether_fd
        self._may_warn = mount.uploads and team.meeting.is_first
        self._is_stopping = False
        self._tell_at_s: float | None = None
        self._early: EarlyExit | None = None
        self._failed: list[NodeTask] = []
        self.signalled_s = -math.inf

    def wait(self, timeout_s: float) -> int | None:
        """Returns the status of the first failure, or 0, once all commands have ended. None: one still runs."""
        group, team = self._group, self._team
        self._start_new()
        if group.status:
            team.give_up_silent()
        if group.status and self._options.kill_on_bad_exit and not self._is_stopping:
            if self._running() and math.isinf(self.signalled_s):
                say_error("the command of a task has failed; stopping the others")
            self.terminate()
            team.fail()
        elif team.is_dropped:
            self.terminate()
        elif self._is_stopping:
            group.terminate()  # a task may have come late
        has_ended = group.close_if_ended(max(ARRIVAL_S, 0 if group.status else team.late_task_s))
        if processes.take_signal():
            self.signalled_s = time.monotonic()
        if has_ended:
            self._open.close()
            return group.status
        self._release_failed()
        self._tell_of_waiting_tasks()
        group.await_news(min(timeout_s, LOOK_S))
        return None

    def terminate(self) -> bool:
        """Sends SIGTERM to the commands. Returns False if they were stopping already."""
        was_stopping, self._is_stopping = self._is_stopping, True
        self._group.terminate()
        return not was_stopping

    def _start_new(self) -> None:
        path, tasks = self._mount.path, self._group.tasks
        if self._may_warn and len({task.arrived.user_namespace for task in tasks}) > 1:
            self._may_warn = False
            say_warnings([OWN_CONTAINERS])
        for task in tasks:
            if not task.is_started and task.status is None:
                with self._view.copied_mount(path) as copy:
                    fds, directory = self._fds | copy, bytes(self._options.directory)
                    arena = bytes(self._mount.run.arena)
                    order = Start(bytes(path), directory, path.stat().st_dev, list(fds), arena)
                    self._group.start(task, order, fds.values())
        keep_code()

    def _tell_of_waiting_tasks(self) -> None:
        """A script hangs if the running commands wait for the next command of such a task."""
        if not (self._running() and any(task.status == 0 for task in self._group.tasks)):
            return
        if self._tell_at_s is None:
            self._tell_at_s = time.monotonic() + ARRIVAL_S
        elif time.monotonic() > self._tell_at_s:
            self._tell_at_s = math.inf
            say_error(END_TOGETHER)

    def _release_failed(self) -> None:
        """Takes the next step towards the exit of the tasks whose commands have failed."""
        mount, team, options = self._mount, self._team, self._options
        failed = [task for task in self._group.tasks if task.status]
        if not (failed and self._running()):
            return
        if self._early is None or failed != self._failed:  # the last to fail may have saved again
            self._early, self._failed = EarlyExit(mount, team, stays=True), failed
        team.meeting.refresh()
        early, has_signal = self._early, time.monotonic() - self.signalled_s < NOTICE_S
        is_restarting = options.restart_follows and mount.uploads and not has_signal
        is_due = early.is_due(
            team.behind(Stage.ENDED),
            is_restarting=is_restarting,
            is_signalled=has_signal or self._is_stopping,
            may_save_here=self._is_stopping or any(task.is_signalled for task in self._running()),
        )
        if not is_due:
            return
        if early.problem:
            fate = f"the files stay in RAM; if the job ends now, run: {team.upload_command()}"
            say_error(f"{mount.settings.durable or mount.path}: {early.problem}; {fate}")
            say_some([unsaved_line(report) for report in early.left])
        elif is_restarting:
            say_error(summary.restart_line(mount.run, team.upload_command()))
        if not self._running():
            return  # all end together after all
        if is_restarting:
            team.meeting.post(TASK_LEFT, str(int(time.time())))
        is_safe = is_restarting or not early.problem
        for task in failed:
            self._group.dismiss(task, Exit((task.status or 0) if is_safe else EXIT_NOT_DURABLE))

    def _running(self) -> list[NodeTask]:
        return [task for task in self._group.tasks if task.status is None]
