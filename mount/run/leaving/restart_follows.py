"""Decides whether a failed job leaves its upload and its RAM to the next start (`--restart-follows`).

Invariant: the upload is left only if all remaining commands have failed, and no signal from outside came first. After a
preemption, the next start may get other nodes.
"""

import time

from mount.run.meeting.meeting import Stage
from mount.run.mounting.job_mount import JobMount
from mount.run.node import processes
from mount.run.running import CommandEnd
from mount.run.team.team import Team

NOTICE_S = 1800.0  # an older signal, such as "save now", has not ended the command
LAUNCHER_S = 60.0  # a signal this soon after the exit of a failed node is the launcher's answer
TASK_LEFT = "task-left"  # the topic of notes with the time at which a failed task has exited


class RestartRule:
    """Also takes the signals that come after the end of the command. *is_wanted*: the user has passed the flag."""

    def __init__(self, mount: JobMount, team: Team, ended: CommandEnd, *, is_wanted: bool) -> None:
        self._team = team
        self._may_restart = is_wanted and mount.uploads
        self._has_failed = bool(ended.status)
        self._signalled_s = time.monotonic() if processes.take_signal() else ended.signalled_s

    def applies_here(self) -> bool:
        """Returns whether this node may leave the upload to the next start."""
        if not (self._may_restart and self._has_failed):
            return False
        if (age_s := self.signal_age_s()) > NOTICE_S:
            return True
        team, within_s = self._team, age_s + LAUNCHER_S
        times = map(int, filter(str.isdecimal, team.meeting.posted(TASK_LEFT)))
        return team.left_for_restart(within_s) or time.time() - max(times, default=0) < within_s

    def is_agreed(self) -> bool:
        """Returns whether all remaining nodes leave the upload."""
        return self.applies_here() and self._team.present <= self._team.meeting.at(Stage.RESTARTING)

    def keeps_ram(self) -> bool:
        """Returns whether the files stay in RAM for the next start, although they are uploaded."""
        team = self._team
        has_failed = self._has_failed or bool(team.present & team.meeting.at(Stage.FAILED))
        # Slurm also signals after the death of a node. Without one, the job is cancelled, or gives way to another.
        is_dismissed = self.is_signalled() and not team.gone
        return self._may_restart and has_failed and not is_dismissed

    def is_signalled(self) -> bool:
        """Returns whether a signal has announced the end of the job."""
        return self.signal_age_s() < NOTICE_S

    def signal_age_s(self) -> float:
        """Returns the time since the last signal; infinite without one."""
        if processes.take_signal():
            self._signalled_s = time.monotonic()
        return time.monotonic() - self._signalled_s
