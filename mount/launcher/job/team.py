"""Makes the mounts of a job step one cluster, and ends it together.

Invariants:
- No command starts before all nodes have mounted.
- No node leaves while the command of another runs or its files are being uploaded, unless that node is dead.
- The first node leaves last, so that one node releases the object store.
"""

from __future__ import annotations

import contextlib
import math
import time

from fs.errors import CkptfsError
from mount.cli.calls import ask_worker
from mount.launcher.job.ending import EXIT_S, drain_once
from mount.launcher.job.job_mount import JobMount
from mount.launcher.job.meeting import Meeting, Stage, pauses
from mount.launcher.job.processes import is_interrupted, pause_start
from mount.protocol.requests import NodesRequest

START_S = 3600.0  # the first node may have to import a large bucket
OUTAGE_LEASES = 6  # without etcd for this long, a node cannot tell whether others are alive
MARGIN_S = 60.0


class Team:
    """This node's part in the cluster of a job step."""

    def __init__(self, meeting: Meeting, mount: JobMount) -> None:
        self._meeting = meeting
        self._mount = mount
        self._missing_since_s: dict[str, float] = {}
        self._gone: set[str] = set()

    def start(self) -> None:
        """Returns when all nodes have mounted. Raises CkptfsError, OSError."""
        meeting, mount = self._meeting, self._mount
        meeting.gather()
        mount.clear(in_cluster=True)
        options = [
            "--node",
            meeting.node,
            "--token-file",
            str(meeting.token),
            *mount.node_options(),
        ]
        if meeting.is_first:
            meeting.write("address", mount.mount("--new-cluster", *options)["join"])
            meeting.mark(Stage.MOUNTED)
        for pause_s in pauses(START_S):
            if not mount.is_mounted and (address := meeting.read("address")):
                mount.mount("--join", address, *options)
                meeting.mark(Stage.MOUNTED)
            failed = meeting.at(Stage.FAILED)
            if (mounted := meeting.at(Stage.MOUNTED)) == meeting.nodes:
                meeting.token.unlink(missing_ok=True)
                return
            if failed:
                raise CkptfsError(f"node {min(failed)} could not start; see its message")
            pause_start(pause_s)
        late = min(meeting.nodes - mounted)
        raise CkptfsError(f"node {late} has not mounted within {START_S:.0f} s; see its output")

    def fail(self) -> None:
        """Tells the others that this node could not start, or that its command has failed."""
        self._meeting.mark(Stage.FAILED)

    def failed_nodes(self) -> set[str]:
        return self._meeting.at(Stage.FAILED)

    def await_commands(self) -> None:
        """Serves the other nodes until their commands have ended. Then no node stays, and rules delay no upload."""
        self._await(Stage.ENDED, math.inf)
        if self._mount.uploads:
            drain_once(self._mount.run)
            self._await(Stage.DRAINING, MARGIN_S)

    def await_uploads(self) -> None:
        """Returns when this node may unmount."""
        self._await(Stage.UPLOADED, self._mount.settings.umount_drain_s + MARGIN_S)
        if self._meeting.is_first:
            for pause_s in pauses(EXIT_S + MARGIN_S):
                if not self._behind(Stage.LEFT) or is_interrupted(pause_s):
                    break

    def close(self) -> None:
        self._meeting.close(self._gone)

    def _behind(self, stage: Stage) -> set[str]:
        meeting = self._meeting
        return meeting.nodes - {meeting.node} - self._gone - meeting.at(stage)

    def _await(self, stage: Stage, timeout_s: float) -> None:
        is_marked = False
        for pause_s in pauses(timeout_s):
            is_marked = is_marked or self._meeting.mark(stage)
            behind = self._behind(stage) - self._meeting.at(Stage.LEFT)
            if not behind or not self._mount.run.is_live() or is_interrupted(pause_s):
                return
            self._note_dead(behind)

    def _note_dead(self, nodes: set[str]) -> None:
        members, limit_s = set[str](), OUTAGE_LEASES * self._mount.settings.lease_s
        with contextlib.suppress(CkptfsError):
            status = ask_worker(self._mount.run, NodesRequest()).status
            if status["etcd"] != "unreachable":
                members, limit_s = set(status["members"]), self._mount.settings.lease_s
        now_s, before = time.monotonic(), self._missing_since_s
        self._missing_since_s = {node: before.get(node, now_s) for node in nodes - members}
        self._gone |= {
            node for node, since_s in self._missing_since_s.items() if now_s - since_s > limit_s
        }
