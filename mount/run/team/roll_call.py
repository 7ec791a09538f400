"""Asks through the store whether silent nodes live, if no failure of the job will show their death.

That holds when the commands of all other nodes have ended. It also holds for an elastic job, which would go on without
them, but may wait in a save. A node behind a broken link still writes notes to the board: alive.SESSION.NODE+N.
"""

import contextlib
import re
from pathlib import Path

from fs.safety_times import ELASTIC_VANISHED_S, ROLL_CALL_GAP_S, ROLL_CALL_S, VANISHED_S
from mount.run.meeting.meeting import Meeting, Stage

ALIVE = "alive"
_NODE_RANGE = re.compile(rb"(?:--nnodes|PET_NNODES)[=\0](\d+):(?!\1\0)\d")


def runs_elastic_launcher(pid: int) -> bool:
    """Returns whether a process, or one that it has started, has torchrun's --nnodes=1:2 or its variable."""
    from fs.fuse.exit_status import read_proc  # slow to import

    words = b""
    with contextlib.suppress(OSError):
        words = b"".join(
            Path(f"/proc/{pid}/{name}").read_bytes() for name in ("cmdline", "environ")
        )
    children = map(int, read_proc(f"{pid}/task/{pid}/children").split())
    return bool(_NODE_RANGE.search(words)) or any(map(runs_elastic_launcher, children))


class BoardRollCall:
    """This node's questions and answers on the board of *meeting*."""

    def __init__(self, meeting: Meeting) -> None:
        self._meeting = meeting
        self._notes: set[str] = set()
        self._looked_s = self._noted_s = self._unanswered_s = 0.0

    def have_vanished(
        self, members: set[str], silent: set[str], now_s: float, *, is_elastic: bool = False
    ) -> bool:
        """Takes the next step. *silent*: the *members* that this node does not hear over the network."""
        meeting, passed_s, self._looked_s = self._meeting, now_s - self._looked_s, now_s
        if silent:
            meeting.refresh()
        ended = meeting.at(Stage.ENDED) | meeting.at(Stage.LEFT)
        if silent and (ended or is_elastic) and now_s - self._noted_s >= ROLL_CALL_S:
            self._noted_s = now_s
            meeting.post(ALIVE, f"{meeting.node}+{now_s:.0f}")
        notes = {note for note in meeting.posted(ALIVE) if note.partition("+")[0] in silent}
        may_go_on = is_elastic or (meeting.node in ended and members - ended <= silent)
        if not (silent and may_go_on) or meeting.outage_s or notes - self._notes:
            self._unanswered_s = 0.0
        else:
            self._unanswered_s += min(passed_s, ROLL_CALL_GAP_S)
        self._notes = notes
        return self._unanswered_s > (ELASTIC_VANISHED_S if is_elastic else VANISHED_S)
