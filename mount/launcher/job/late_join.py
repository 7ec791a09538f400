"""Lets a node join a job whose commands run: the replacement of a pod, a further node or a further step.

Invariants:
- Only the member with the lowest name reads the board, and only while the job has room for a node.
- A node is admitted under a new name, so no note or lease of its predecessor is taken for its own.
- Of two members of etcd, one continues alone only if the other answers neither on the network nor on the board.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time

from fs.errors import CkptfsError
from mount.launcher.job.job_mount import JobMount
from mount.launcher.job.meeting import Meeting, Stage
from mount.launcher.job.peers import JobPeers
from mount.launcher.job.places import state_directory, token_file
from mount.launcher.job.start_waits import FIRST_NOTICE_S, RETRY_S, WaitNotice, patiently
from mount.system.run_dir import RunDir

POLL_S = 4.0
# It is handed out during the first half of this time, and revoked when the nodes have mounted.
TOKEN_S = 3 * 3600.0
STRANDED_S = 15.0  # by then, a node that is only cut off has said so on the board


def join_running(meeting: Meeting, mount: JobMount) -> None:
    """Mounts a node that has been admitted. Raises CkptfsError, OSError."""
    meeting.refresh()
    notice = WaitNotice(FIRST_NOTICE_S)
    while meeting.outage_s:
        meeting.pause(notice, "the store", RETRY_S)
    if invitation := patiently(meeting.invitation):
        mount.join_late(meeting.node, *invitation)
        meeting.mark(Stage.MOUNTED)
    if not invitation or meeting.at(Stage.DRAINING) or meeting.at(Stage.UPLOADED):
        raise CkptfsError("the job has ended while this node was joining it; start it again")


class LateAdmission:
    """Admits nodes to the cluster of the mount *run*."""

    def __init__(self, meeting: Meeting, run: RunDir, peers: JobPeers) -> None:
        self._meeting = meeting
        self._run = run
        self._peers = peers
        self._invited_s: float | None = None
        self._stranded_s = math.inf

    def watch(self, stop: threading.Event) -> None:
        while not stop.wait(POLL_S):
            with contextlib.suppress(CkptfsError, OSError):  # the node that waits says so
                self._look()

    def _look(self) -> None:
        meeting, members = self._meeting, self._peers.members
        if self._peers.outage_s:
            if len(members) == 1:  # a node may have joined and died between two looks
                admitted = meeting.of_other_steps - meeting.at(Stage.LEFT)
                members = members | {
                    one for one in admitted if math.isinf(self._peers.unseen_s(one))
                }
            if len(members) == 2:
                self._continue_alone(min(members - {meeting.node}))
            return
        if self._stranded_s < math.inf:
            meeting.end_stranded()
            self._stranded_s = math.inf
        staying = members - self._peers.leaving if meeting.step.job_nodes else members
        if min(staying, default="") == meeting.node and len(members) < meeting.step.most_nodes:
            late = meeting.latecomers()
            if late and members - meeting.at(Stage.ENDED):
                self._invite()
                for node in late:
                    meeting.admit(node)
        if self._invited_s is not None:
            meeting.refresh()
            joining = meeting.nodes - meeting.at(Stage.MOUNTED) - meeting.at(Stage.LEFT)
            if not joining or time.monotonic() - self._invited_s > TOKEN_S:
                self._revoke()

    def _invite(self) -> None:
        from mount.daemon.bootstrap import administration, state_dir  # slow to import

        if self._invited_s is None or time.monotonic() - self._invited_s > TOKEN_S / 2:
            state = state_dir.StateDir(state_directory(self._run))
            with token_file(self._run) as path:
                administration.replace_token(state, path, TOKEN_S)
                self._meeting.invite(str(state.config().address), path.read_text())
            self._invited_s = time.monotonic()

    def _revoke(self) -> None:
        from mount.daemon.bootstrap import administration, state_dir  # slow to import

        administration.replace_token(state_dir.StateDir(state_directory(self._run)), None, 0)
        self._meeting.end_invitation()
        self._invited_s = None

    def _continue_alone(self, other: str) -> None:
        """Two nodes lose their quorum with either one, and then could admit no replacement."""
        from mount.daemon.bootstrap import administration, state_dir  # slow to import

        if self._stranded_s == math.inf:
            self._meeting.note_stranded(other)
            self._stranded_s = time.monotonic()
        if time.monotonic() - self._stranded_s < STRANDED_S:
            return
        # a killed evaluation must not stop the step that trains
        if not (self._meeting.latecomers() or other in self._meeting.of_other_steps):
            return
        state = state_dir.StateDir(state_directory(self._run))
        if not self._meeting.is_stranded(other) and self._peers.silent([other]):
            administration.recover_quorum(state)
