"""Ends a node's part in a job after its command.

Invariants:
- A node whose command has succeeded serves the others of its step until their commands have ended, and waits for the
  upload.
- The upload is left to the next start only if all remaining commands have failed, and no signal from outside came
  first. After a preemption, the next start may get other nodes.
- The last node whose daemons end releases the store, unless the upload has failed.
"""

from __future__ import annotations

import contextlib
import math
import time
from pathlib import Path
from typing import NamedTuple

from fs.errors import CkptfsError
from fs.storage.base import ObjectStore
from mount.cli.report.last_line import last_line
from mount.cli.unsaved import unsaved_line
from mount.console.output import count_text, say_error, say_some, say_warnings
from mount.protocol.answers import UnsavedReport
from mount.protocol.calls import ask_within
from mount.protocol.client import CLIENT_S
from mount.protocol.requests import JobEndRequest
from mount.run.claiming.presence import StartPresence
from mount.run.claiming.turns import Phase
from mount.run.leaving.early_exit import EarlyExit
from mount.run.meeting.meeting import Stage
from mount.run.mounting.job_mount import JobMount
from mount.run.node import processes
from mount.run.node.job_mark import own_node
from mount.run.node.kill_daemons import halt
from mount.run.output import summary
from mount.run.output.relay import Relay
from mount.run.team.team import MARGIN_S, Team
from mount.run.uploading import drain, stray_writers
from mount.run.uploading.upload_wait import UploadWait
from mount.system.exit_status import EXIT_NOT_DURABLE

NOTICE_S = 1800.0  # an older signal, such as "save now", has not ended the command
LAUNCHER_S = 60.0  # a signal this soon after the exit of a failed node is the launcher's answer
TASK_LEFT = "task-left"  # the topic of notes with the time at which a failed task has exited


class CommandEnd(NamedTuple):
    """How a command has ended. *signalled_s*: when the last signal was passed on to it.

    *left_s*: when one of several tasks has exited for a restart.
    """

    status: int
    began_ns: int
    signalled_s: float = -math.inf
    left_s: float = -math.inf


class EndOptions(NamedTuple):
    """*directory*: where the command sees the mount."""

    directory: Path
    restart_follows: bool
    kill_on_bad_exit: bool


def upload_command(mount: JobMount, team: Team | None) -> str:
    """Returns the command that uploads the files which the job leaves in RAM."""
    return mount.mark.upload_command(team.meeting.nodes - team.gone if team else [own_node()])


class JobEnd:
    """Uploads and unmounts. *team*: None for a job on one node."""

    def __init__(
        self,
        mount: JobMount,
        team: Team | None,
        store: ObjectStore | None,
        relay: Relay,
        command: CommandEnd,
        options: EndOptions,
    ) -> None:
        self._mount = mount
        self._team = team
        self._store = store
        self._relay = relay
        self._command = command
        self._options = options
        self._may_restart = options.restart_follows and mount.uploads
        self._signalled_s = command.signalled_s
        self._has_conflicts = False

    def run(self, presence: StartPresence) -> int:
        """Returns the exit status of `ckptfs run`."""
        with drain.exit_at_unheard_ctrl_c():
            status = self._end(presence)
        return status or (EXIT_NOT_DURABLE if self._has_conflicts else 0)

    def _end(self, presence: StartPresence) -> int:
        mount, team, status = self._mount, self._team, self._command.status
        if status or team is None:
            presence.note_signal(time.monotonic())  # the job is likely to end
        if status and team is not None:
            team.fail()
        time.sleep(drain.POLL_S)  # the worker learns how the last writers have ended
        self._relay.note_ending()
        is_restarting = self._is_restarting()
        is_unwritten = not (mount.settings.read_only or is_restarting)
        is_unwritten = is_unwritten and summary.is_unwritten(mount.run)
        has_failed = bool(status)
        if team is not None:
            meeting = team.meeting
            if is_restarting or is_unwritten:
                meeting.mark(Stage.RESTARTING if is_restarting else Stage.UNWRITTEN)
            if (early_status := self._await_others(team)) is not None:
                return early_status
            is_unwritten = meeting.at(Stage.UNWRITTEN) == meeting.nodes
            is_restarting = self._is_restarting() and team.present <= meeting.at(Stage.RESTARTING)
            has_failed |= bool(team.present & meeting.at(Stage.FAILED))
        if team is not None and team.is_dropped:
            return self._exit_dropped()
        presence.enter(Phase.UPLOADING)
        if mount.is_deleted():
            say_error(mount.run.deleted_text())
            try:
                mount.close_deleted()
            except (CkptfsError, OSError) as error:
                say_warnings([f"cannot clean up {mount.path}: {error}"])
            return EXIT_NOT_DURABLE
        if is_restarting and self._has_left_upload():
            return status
        # Slurm also signals after the death of a node. Without one, the job is cancelled, or gives way to another.
        is_dismissed = self._signal_age_s() < NOTICE_S and not (team and team.gone)
        return self._upload(
            keeps=self._may_restart and has_failed and not is_dismissed, is_unwritten=is_unwritten
        )

    def _await_others(self, team: Team) -> int | None:
        """Waits for the commands of the other nodes. Returns the exit status if this node has left before."""
        mount, status = self._mount, self._command.status
        early = EarlyExit(mount, team) if status else None
        with contextlib.ExitStack() as stack:
            for running in team.waiting(Stage.ENDED):
                is_signalled = self._options.kill_on_bad_exit or self._signal_age_s() < NOTICE_S
                is_restarting = self._is_restarting()
                if not (status or team.has_outlived_step()):
                    continue
                if early is None:  # its time limits begin at the end of the step
                    early = EarlyExit(mount, team, writers_s=drain.WRITERS_S + drain.MONITORS_S)
                    stack.enter_context(stray_writers.ended_after(mount.run, drain.WRITERS_S))
                if early.is_due(running, is_restarting=is_restarting, is_signalled=is_signalled):
                    if team.is_dropped:
                        break
                    team.meeting.refresh()
                    if team.behind(Stage.ENDED) and (status or team.has_outlived_step()):
                        return self._exit_early(early, is_restarting=is_restarting)
        return None

    def _exit_dropped(self) -> int:
        self._relay.finish(has_failed=False, is_hurried=True)
        say_error(f"{self._mount.path}: files that no other node has stay in this node's RAM")
        self._close(erase=False, releases=False, halts=True)
        return EXIT_NOT_DURABLE

    def _upload_command(self) -> str:
        return upload_command(self._mount, self._team)

    def _signal_age_s(self) -> float:
        if processes.take_signal():
            self._signalled_s = time.monotonic()
        return time.monotonic() - self._signalled_s

    def _is_restarting(self) -> bool:
        """Returns whether this node may leave the upload to the next start."""
        if not (self._may_restart and self._command.status):
            return False
        if (age_s := self._signal_age_s()) > NOTICE_S:
            return True
        team, within_s = self._team, age_s + LAUNCHER_S
        if team is None:
            return time.monotonic() - self._command.left_s < within_s
        times = map(int, filter(str.isdecimal, team.meeting.posted(TASK_LEFT)))
        return team.left_for_restart(within_s) or time.time() - max(times, default=0) < within_s

    def _exit_early(self, early: EarlyExit, *, is_restarting: bool) -> int:
        """Leaves a cluster that goes on. This node speaks for it, as the others may be killed next."""
        mount = self._mount
        is_safe = is_restarting or not early.problem
        self._relay.finish(has_failed=not is_safe, is_hurried=is_restarting)
        if early.problem:
            self._say_problem(early.problem, early.left)
        elif is_restarting:
            say_error(summary.restart_line(mount.run, self._upload_command()))
        elif mount.uploads:
            began_ns = self._command.began_ns
            say_error(summary.stored_line(mount.run, mount.settings, began_ns, is_uploaded=False))
        self._say_conflicts()
        self._close(erase=not (early.problem or self._may_restart), releases=False, halts=False)
        return self._command.status if is_safe else EXIT_NOT_DURABLE

    def _has_left_upload(self) -> bool:
        """Ends without the upload. Returns False if a signal has come during the wait for replicas."""
        mount, team = self._mount, self._team
        # New copies would wait for the lease of a dead node. And no node takes any after the launcher's signal.
        is_intact = team is None or not (team.gone or self._signal_age_s() < NOTICE_S)
        if team is not None and is_intact:
            wait = UploadWait(mount.run, mount.patience.umount_drain_s, team)
            left = drain.await_replicas(wait, lambda: self._is_restarting() and not team.has_losses)
            if not self._is_restarting():
                return False
            if left:
                say_warnings([f"{count_text(left, 'file', 'is')} on too few nodes"])
        self._relay.finish(has_failed=False, is_hurried=True)
        if team is None or team.speaks:
            if is_intact:
                last_line(mount.run, mount.settings, self._command.began_ns)  # stores the history
            say_error(summary.restart_line(mount.run, self._upload_command()))
        self._end_together(erase=False, releases=True, halts_alone=True)
        return True

    def _upload(self, *, keeps: bool, is_unwritten: bool) -> int:
        """*keeps*: the files stay in RAM for the next start."""
        mount, team, began_ns = self._mount, self._team, self._command.began_ns
        problem, left = "", []
        try:
            if mount.uploads and (left := self._upload_rest()):
                problem = f"{count_text(len(left), 'change', 'is')} not uploaded"
        except CkptfsError as error:
            problem = f"cannot upload the remaining files: {error}"
        if team is not None and team.is_dropped:
            return self._exit_dropped()
        self._relay.finish(has_failed=bool(problem), is_uploaded=not problem)
        if problem:
            self._say_problem(problem, left)
        else:
            self._say_conflicts()
        speaks = team is None or team.speaks
        costs = last_line(mount.run, mount.settings, began_ns) if speaks and not problem else ""
        if speaks and is_unwritten and not problem:
            say_error(summary.unwritten_line(mount.run, self._options.directory))
        if speaks and mount.uploads:
            say_error(
                summary.stored_line(mount.run, mount.settings, began_ns, is_uploaded=not problem)
            )
        if speaks and keeps and not problem:
            say_error(summary.restart_line(mount.run, self._upload_command()))
        is_only_open = bool(left) and all(report.state == "writing" for report in left)
        releases = not problem or is_only_open
        if mount.claim is not None:
            mount.claim.is_unwritten = is_unwritten
        self._end_together(erase=not (problem or keeps), releases=releases, halts_alone=keeps)
        if costs:
            say_error(costs)
        return EXIT_NOT_DURABLE if problem else self._command.status

    def _upload_rest(self) -> list[UnsavedReport]:
        run, timeout_s = self._mount.run, self._mount.patience.umount_drain_s
        if (team := self._team) is None:
            return drain.upload_rest(run, timeout_s)
        with contextlib.suppress(CkptfsError):
            ask_within(run, JobEndRequest("hurry"), CLIENT_S)
        drain.drain_once(run)
        # then no node stays, and the last save is finished
        team.reach(Stage.DRAINING, timeout_s if math.isinf(timeout_s) else MARGIN_S)
        return drain.upload_rest(run, timeout_s, team)

    def _say_problem(self, problem: str, left: list[UnsavedReport]) -> None:
        mount, fate = self._mount, "the files stay in RAM"
        if self._team is None:
            fate += ", and the next `ckptfs run` on this node continues the upload"
        elif mount.uploads:
            fate += f"; to upload them: {self._upload_command()}"
        say_error(f"{mount.settings.durable or mount.path}: {problem}; {fate}")
        say_some([unsaved_line(report) for report in left])

    def _end_together(self, *, erase: bool, releases: bool, halts_alone: bool) -> None:
        """Waits until no node needs this one, and unmounts."""
        mount, team, halts = self._mount, self._team, halts_alone
        if team is not None:
            halts = team.reach(Stage.UPLOADED, mount.patience.umount_drain_s + MARGIN_S)
        self._close(erase=erase, releases=releases, halts=halts)
        # A released claim shows the end of a job, but names no lost node.
        if team is not None and halts and (team.gone or not releases):
            self._relay.note_exit(team.gone)

    def _say_conflicts(self) -> None:
        """Reports the databases that lack commits of this start, or that may have failed its command."""
        with contextlib.suppress(CkptfsError):
            answer = ask_within(self._mount.run, JobEndRequest("list_conflicts"), CLIENT_S)
            news = [one for one in answer.unsaved if one.since_ns > self._command.began_ns]
            conflicts = [one for one in news if one.state == "conflict"]
            self._has_conflicts = bool(conflicts)
            for report in conflicts or (news if self._command.status else ()):
                say_error(report.reason)

    def _close(self, *, erase: bool, releases: bool, halts: bool) -> None:
        mount, team = self._mount, self._team
        try:
            if halts:
                halt(mount.run)
            # after an orderly unmount, the last worker of a cluster releases the store
            is_last = team is None or (halts and team.leave())
            mount.close(erase=erase, owned=self._store if releases and is_last else None)
        except (CkptfsError, OSError) as error:
            say_warnings([f"cannot clean up {mount.path}: {error}"])
