"""Ends the cluster of a job step together.

Invariants:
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
from mount.launcher.job.meeting import NOTICE_S, Meeting, Stage, WaitNotice, listed, pauses
from mount.launcher.job.processes import is_interrupted
from mount.launcher.job.team_start import TeamStart
from mount.protocol.requests import NodesRequest

OUTAGE_LEASES = 6  # without etcd for this long, a node cannot tell whether others are alive
MARGIN_S = 60.0


class Team:
    """This node's part in the cluster of a job step."""

    def __init__(self, meeting: Meeting, mount: JobMount) -> None:
        self._meeting = meeting
        self._mount = mount
        self._missing_since_s: dict[str, float] = {}
        self._gone: set[str] = set()
        self._leaving: set[str] = set()

    def start(self) -> None:
        """Returns when all nodes have mounted. Raises CkptfsError, OSError."""
        TeamStart(self._meeting, self._mount).run()

    def fail(self) -> None:
        """Tells the others that this node could not start, or that its command has failed."""
        self._meeting.mark(Stage.FAILED)

    def failed_nodes(self) -> set[str]:
        self._meeting.refresh()
        return self._meeting.at(Stage.FAILED)

    def note_unwritten(self) -> None:
        """Tells the others that this node's command has written nothing."""
        self._meeting.mark(Stage.UNWRITTEN)

    def is_unwritten(self) -> bool:
        """Returns whether all nodes have said so."""
        return self._meeting.at(Stage.UNWRITTEN) == self._meeting.nodes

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
                self._meeting.refresh()
                if not (behind := self._behind(Stage.LEFT)) or is_interrupted(pause_s):
                    break
                if self._meeting.outage_s:
                    self._note_dead(behind)

    def is_last(self) -> bool:
        """Returns whether all other nodes have said that they have unmounted."""
        return self._meeting.nodes - self._meeting.at(Stage.LEFT) == {self._meeting.node}

    def close(self) -> None:
        self._meeting.close(self._gone)

    def _behind(self, stage: Stage) -> set[str]:
        meeting = self._meeting
        return meeting.nodes - {meeting.node} - self._gone - meeting.at(stage)

    def _await(self, stage: Stage, timeout_s: float) -> None:
        meeting, notice = self._meeting, WaitNotice(NOTICE_S)
        meeting.mark(stage)
        for pause_s in pauses(timeout_s):
            behind = self._behind(stage) - meeting.at(Stage.LEFT)
            if not behind or not self._mount.run.is_live() or is_interrupted(pause_s):
                return
            notice.update(f"{listed('node', sorted(behind))} to finish")
            self._note_dead(behind)
            # Without the store, a node whose command has ended says through etcd that it leaves. Others that wait
            # only for such nodes answer in the same way.
            is_cut_off = meeting.outage_s > self._mount.settings.lease_s
            are_leaving = behind <= self._leaving
            if is_cut_off or (are_leaving and stage is Stage.ENDED):
                drain_once(self._mount.run)
            if is_cut_off and are_leaving:
                return
            meeting.refresh()

    def _note_dead(self, nodes: set[str]) -> None:
        members, limit_s = set[str](), OUTAGE_LEASES * self._mount.settings.lease_s
        with contextlib.suppress(CkptfsError):
            status = ask_worker(self._mount.run, NodesRequest()).status
            if status["etcd"] != "unreachable":
                members, limit_s = set(status["members"]), self._mount.settings.lease_s
                self._leaving = {name for name, node in status["nodes"].items() if node["leaving"]}
        now_s, before = time.monotonic(), self._missing_since_s
        self._missing_since_s = {node: before.get(node, now_s) for node in nodes - members}
        self._gone |= {
            node for node, since_s in self._missing_since_s.items() if now_s - since_s > limit_s
        }
