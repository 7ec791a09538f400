"""All that differs for a job on a single node.

Invariant: it starts no etcd, unless its settings ask for a cluster or its RAM is that of one.
"""

import contextlib
from collections.abc import Callable

from fs.errors import CkptfsError
from mount.run.meeting.meeting import Meeting
from mount.run.mounting.job_mount import JobMount
from mount.run.mounting.team_start import start_alone
from mount.run.team.team import Team


def form_team(meeting: Meeting, mount: JobMount) -> Team:
    """Returns the team of the nodes that have met. A node that others may join later forms a cluster."""
    return Team(meeting, mount) if meeting.step.most_nodes > 1 else TeamOfOne(meeting, mount)


class TeamOfOne(Team):
    """A node that no other can join. It reaches each stage at once."""

    may_outlive_command = False
    late_task_s = 0.0

    def start(self, greet: Callable[[], None]) -> None:
        try:
            start_alone(self._mount)
        except CkptfsError, OSError:
            with contextlib.suppress(CkptfsError, OSError):
                self._mount.close(erase=False)
            raise
        greet()

    def watch(self) -> None:
        """It has no peer, quorum or latecomer."""

    def note_signal(self) -> None:
        """No other node waits for its last save."""

    def is_intact(self, *, is_signalled: bool) -> bool:
        return True

    def await_replicas(self, is_wanted: Callable[[], bool]) -> bool:
        return True

    def begin_upload(self) -> None:
        """No other node writes a part of the last save."""

    def fate_of_files(self) -> str:
        return "the files stay in RAM, and the next `ckptfs run` on this node continues the upload"

    def end_together(self, *, keeps: bool) -> bool:
        return keeps  # it has nothing to hand over, so only a restart gains time from a kill

    def leave(self, *, is_killed: bool) -> bool:
        return True

    def needs_exit_note(self, *, is_released: bool) -> bool:
        return False
