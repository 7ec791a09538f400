"""Lets a node join a job whose commands run: the replacement of a pod, a further node or a further step.

Invariants:
- Only the member with the lowest name reads the board, and only while the job has room for a node.
- A node is admitted under a new name, so no note or lease of its predecessor is taken for its own.
"""

import contextlib
import threading

from fs.errors import CkptfsError
from mount.cli.status import agent_report
from mount.run.meeting.meeting import Meeting, Stage
from mount.run.mounting.job_mount import JobMount
from mount.run.node.start_waits import FIRST_NOTICE_S, RETRY_S, WaitNotice, patiently
from mount.run.team.peers import JobPeers
from mount.system.run_dir import RunDir

POLL_S = 4.0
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
        mount.join_late(meeting.node, invitation, require_job)
        meeting.mark(Stage.MOUNTED)
    if not invitation or meeting.at(Stage.DRAINING) or meeting.at(Stage.UPLOADED):
        raise CkptfsError(ENDED)


class LateAdmission:
    """Admits nodes to the cluster of the mount *run*."""

    def __init__(self, meeting: Meeting, run: RunDir, peers: JobPeers) -> None:
        self._meeting = meeting
        self._run = run
        self._peers = peers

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
            if late and members - meeting.at(Stage.ENDED) and (address := self._voter_address()):
                meeting.invite(address)
                for node in late:
                    meeting.admit(node)

    def _voter_address(self) -> str:
        """Returns the address of a live voter of etcd, if possible this node's. Other nodes cannot admit one."""
        answering = self._peers.members - self._peers.paused
        voters = (agent_report(self._run) or {}).get("members", [])
        addresses = {one["node"]: str(one["address"]) for one in voters if one["node"] in answering}
        return addresses.get(self._meeting.node) or min(addresses.values(), default="")
