"""Lets a node join a job whose commands run: the replacement of a pod, a further node or a further step.

Invariants:
- Only the member with the lowest name reads the board, and only while the job has room for a node.
- A node is admitted under a new name, so no note or lease of its predecessor is taken for its own.
"""

from __future__ import annotations

import contextlib
import threading
import time

from fs.errors import CkptfsError
from mount.run.meeting.meeting import Meeting, Stage
from mount.run.mounting.job_mount import JobMount
from mount.run.node.places import state_directory, token_file
from mount.run.node.start_waits import FIRST_NOTICE_S, RETRY_S, WaitNotice, patiently
from mount.run.team.peers import JobPeers
from mount.system.run_dir import RunDir

POLL_S = 4.0
# It is handed out during the first half of this time, and revoked when the nodes have mounted.
TOKEN_S = 3 * 3600.0
ENDED = "the job has ended while this node was joining it; start it again"


def join_running(meeting: Meeting, mount: JobMount) -> None:
    """Mounts a node that has been admitted. Raises CkptfsError, OSError."""
    meeting.refresh()
    notice = WaitNotice(FIRST_NOTICE_S)
    while meeting.outage_s:
        meeting.pause(notice, "the store", RETRY_S)

    def require_job() -> None:
        meeting.refresh()
        if meeting.at(Stage.UPLOADED):
            raise CkptfsError(ENDED)

    if invitation := patiently(meeting.invitation):
        mount.join_late(meeting.node, *invitation, require_job)
        meeting.mark(Stage.MOUNTED)
    if not invitation or meeting.at(Stage.DRAINING) or meeting.at(Stage.UPLOADED):
        raise CkptfsError(ENDED)


class LateAdmission:
    """Admits nodes to the cluster of the mount *run*."""

    def __init__(self, meeting: Meeting, run: RunDir, peers: JobPeers) -> None:
        self._meeting = meeting
        self._run = run
        self._peers = peers
        self._invited_s: float | None = None

    def watch(self, stop: threading.Event) -> None:
        while not stop.wait(POLL_S):
            with contextlib.suppress(CkptfsError, OSError):  # the node that waits says so
                self._look()

    def _look(self) -> None:
        meeting, members = self._meeting, self._peers.members
        if self._peers.outage_s:
            return  # mount.run.team.quorum may end that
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
