"""Makes the mounts of a job step one cluster.

Invariant: no command starts before all nodes have mounted.
"""

from __future__ import annotations

from pathlib import Path

from fs.errors import CkptfsError
from mount.launcher.job.job_mount import JobMount
from mount.launcher.job.meeting import Meeting, Stage, WaitNotice, listed, pauses
from mount.launcher.job.places import token_file
from mount.launcher.job.processes import pause_start

START_S = 3600.0  # the first node may have to import a large bucket
SLOW_MOUNT_S = 30.0


class TeamStart:
    """This node's part in the start of a job step."""

    def __init__(self, meeting: Meeting, mount: JobMount) -> None:
        self._meeting = meeting
        self._mount = mount

    def run(self) -> None:
        """Returns when all nodes have mounted. Raises CkptfsError, OSError."""
        meeting, mount = self._meeting, self._mount
        mount.clear(in_cluster=True)
        if meeting.is_first:
            with token_file(mount.run) as path:
                meeting.invite(self._mount_node(path, "--new-cluster"), path.read_text())
        notice, late = WaitNotice(SLOW_MOUNT_S), ""
        for pause_s in pauses(START_S):
            meeting.refresh()
            if not mount.is_mounted and (invitation := meeting.invitation()):
                address, token = invitation
                with token_file(mount.run) as path:
                    path.write_text(token)
                    self._mount_node(path, "--join", address)
            if not (missing := meeting.nodes - meeting.at(Stage.MOUNTED)):
                if meeting.is_first:
                    meeting.tidy()
                    if not meeting.is_private:
                        mount.revoke_token()  # a versioned bucket keeps deleted objects
                return
            if failed := meeting.at(Stage.FAILED) & missing or meeting.at(Stage.LEFT):
                raise CkptfsError(f"node {min(failed)} could not start; see its message")
            late = listed("node", [meeting.first] if meeting.first in missing else sorted(missing))
            notice.update(f"{late} to mount")
            pause_start(pause_s)
        raise CkptfsError(f"waited {START_S:.0f} s for {late} to mount; see the output there")

    def _mount_node(self, token: Path, *how: str) -> str:
        """Returns the address at which other nodes can join."""
        options = ["--node", self._meeting.node, "--token-file", str(token)]
        result = self._mount.mount(*how, *options, *self._mount.node_options())
        self._meeting.mark(Stage.MOUNTED)
        return str(result["join"])
