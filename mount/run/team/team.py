"""Follows the other nodes of a job step, and waits for them at its end.

Invariants:
- No wait is for a node that has left or is dead.
- A pause makes no node count as dead, unless the user has set `lease_s`.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator

from mount.run.meeting.meeting import Meeting, Stage, listed, pauses
from mount.run.mounting.job_mount import JobMount
from mount.run.mounting.team_start import TeamStart
from mount.run.node.processes import is_interrupted
from mount.run.node.start_waits import NOTICE_S, WaitNotice
from mount.run.team.late_join import LateAdmission, join_running
from mount.run.team.peers import JobPeers
from mount.run.team.quorum import DROPPED, QuorumWatch
from mount.run.uploading.drain import drain_once

OUTAGE_LEASES = 6  # without etcd for this long, a node cannot tell whether others are alive
MARGIN_S = 60.0
FIRST_KNOCK_S, KNOCK_S = 0.5, 5.0
FEW_NODES = 4


class Team:
    """This node's part in the cluster of a job step. `gone`: the nodes that it has found dead.

    `is_interrupted`: Ctrl-C has ended a wait, so this node waits for no other any more.
    """

    def __init__(self, meeting: Meeting, mount: JobMount) -> None:
        self.meeting = meeting
        self.gone: set[str] = set()
        self._mount = mount
        self._peers = JobPeers(mount.run)
        self._quorum = QuorumWatch(meeting, mount, self._peers)
        self.is_interrupted = False
        self._stop = threading.Event()
        self._missing_since_s: dict[str, float] = {}
        self._is_signalled = False
        self._failed_before: set[str] = set()

    def start(self) -> None:
        """Returns when all nodes have mounted. Raises CkptfsError, OSError."""
        if self.meeting.is_late:
            join_running(self.meeting, self._mount)
            self._failed_before = self.meeting.at(Stage.FAILED)
        else:
            TeamStart(self.meeting, self._mount).run()

    def watch(self) -> None:
        """Call it after the start of the command: a process with threads must not fork."""
        self._peers.note_seen(self.meeting.at(Stage.MOUNTED))
        threading.Thread(target=self._peers.watch, args=[self._stop], daemon=True).start()
        threading.Thread(target=self._quorum.watch, args=[self._stop], daemon=True).start()
        if self.meeting.step.takes_latecomers or self.meeting.step.job_nodes:
            admission = LateAdmission(self.meeting, self._mount.run, self._peers)
            threading.Thread(target=admission.watch, args=[self._stop], daemon=True).start()

    def fail(self) -> None:
        """Tells the others that this node could not start, or that its command has failed."""
        self.give_up_silent()
        self.meeting.mark(Stage.FAILED)

    def give_up_silent(self) -> None:
        """Notes that a command has failed here. A silent node is its likely cause."""
        self._peers.give_up_silent()

    def note_signal(self) -> None:
        """Tells the others that this node's command may be making its last save. Does not wait for the store."""
        if not self._is_signalled:
            self._is_signalled = True
            threading.Thread(target=self.meeting.mark, args=[Stage.SIGNALLED], daemon=True).start()

    def failed_nodes(self) -> set[str]:
        """Returns the nodes whose commands have failed since this one has joined."""
        meeting = self.meeting
        meeting.refresh()
        failed = (meeting.at(Stage.FAILED) & meeting.at(Stage.MOUNTED)) - self._failed_before
        return failed - meeting.of_other_steps

    @property
    def present(self) -> set[str]:
        """The nodes that have neither left nor died."""
        return self.meeting.nodes - self.gone - self.meeting.at(Stage.LEFT)

    @property
    def speaks(self) -> bool:
        """Whether this node sums the job up."""
        meeting = self.meeting
        return meeting.node == min(self.present, key=lambda node: (node != meeting.first, node))

    def behind(self, stage: Stage) -> set[str]:
        """Returns the other nodes that have yet to reach a stage."""
        meeting = self.meeting
        return self.present - {meeting.node} - meeting.at(stage) - meeting.at(Stage.UPLOADED)

    def has_outlived_step(self) -> bool:
        """Returns whether only the commands of other steps still run, on nodes that have mounted."""
        meeting = self.meeting
        return self.behind(Stage.ENDED) <= meeting.of_other_steps & meeting.at(Stage.MOUNTED)

    def left_for_restart(self, within_s: float) -> bool:
        """Returns whether a node has lately exited, so that the launcher ends the step and starts another."""
        nodes = self.meeting.at(Stage.RESTARTING) & self.meeting.at(Stage.LEFT)
        return any(self._peers.unseen_s(node) < within_s for node in nodes)

    @property
    def paused(self) -> set[str]:
        """The nodes that are silent, but not known to be dead."""
        return self._peers.paused

    @property
    def has_losses(self) -> bool:
        return bool(self.gone or self._peers.lost)

    @property
    def is_dropped(self) -> bool:
        """Whether the job goes on without this node (mount.run.team.quorum)."""
        return self._quorum.is_dropped

    @property
    def has_lost_etcd(self) -> bool:
        """Whether etcd will not answer again. No file is uploaded without it."""
        limit_s = OUTAGE_LEASES * self._mount.patience.lease_s
        return self._quorum.is_lost or self._peers.outage_s > limit_s

    def reach(self, stage: Stage, timeout_s: float) -> bool:
        """Marks a stage, and waits for the others. Returns whether they have all marked it."""
        for _ in self.waiting(stage, timeout_s):
            pass
        return not self.behind(stage)

    def waiting(self, stage: Stage, timeout_s: float = math.inf) -> Iterator[set[str]]:
        """Marks a stage. Yields the nodes that are behind, again and again, for as long as a wait can help."""
        meeting, notice = self.meeting, WaitNotice(NOTICE_S)
        meeting.mark(stage)
        knock_s = time.monotonic() + FIRST_KNOCK_S
        for pause_s in pauses(timeout_s):
            if not self.behind(stage) or not self._mount.run.is_live() or self.is_interrupted:
                return
            self.is_interrupted = is_interrupted(pause_s)
            lost = self._peers.lost  # first: a node marks its last stage, and then stops
            meeting.refresh()
            self.gone |= self.behind(stage) & (lost | meeting.posted(DROPPED))
            self._note_missing(self.behind(stage))
            if time.monotonic() > knock_s:
                self._note_silent(self.behind(stage))
                knock_s = time.monotonic() + KNOCK_S
                meeting.refresh()
            if not (behind := self.behind(stage)):
                return
            notice.update(f"{listed('node', sorted(behind))} to finish")
            # Without the store, a node whose command has ended says through etcd that it leaves. Others that wait
            # only for such nodes answer in the same way. After a signal, nodes say so while they still save.
            is_cut_off = meeting.outage_s > self._mount.settings.lease_s
            are_leaving = behind <= self._peers.leaving
            is_asked = are_leaving and stage is Stage.ENDED and not meeting.at(Stage.SIGNALLED)
            if is_cut_off or is_asked:
                drain_once(self._mount.run)
            if is_cut_off and are_leaving:
                return
            yield behind

    def _note_missing(self, nodes: set[str]) -> None:
        members, limit_s = self._peers.members, self._mount.settings.lease_s
        if self._peers.outage_s or not members:
            members, limit_s = set(), OUTAGE_LEASES * self._mount.patience.lease_s
        if math.isinf(limit_s):  # without etcd, only nodes that were missing before can be gone
            nodes = nodes - self._peers.members if self.has_lost_etcd else set()
            limit_s = 0.0
        now_s, before = time.monotonic(), self._missing_since_s
        self._missing_since_s = {
            node: before.get(node, now_s - self._absence_s(node)) for node in nodes - members
        }
        mounted = self.meeting.at(Stage.MOUNTED)
        self.gone |= {
            node
            for node, since_s in self._missing_since_s.items()
            if now_s - since_s > limit_s + MARGIN_S * (node not in mounted)
        }

    def _absence_s(self, node: str) -> float:
        unseen_s = self._peers.unseen_s(node)
        return unseen_s if math.isfinite(unseen_s) else 0.0

    def _note_silent(self, nodes: set[str]) -> None:
        """A healthy job may outlast a partition. After a failure, a silent node is its likely cause."""
        meeting = self.meeting
        if meeting.node not in meeting.at(Stage.FAILED):
            return
        # Before a restart nothing is erased, so no lease needs to end first.
        if meeting.node not in meeting.at(Stage.RESTARTING) or len(nodes) > FEW_NODES:
            nodes = nodes & self._missing_since_s.keys()
        if nodes:
            self.gone |= self._peers.silent(nodes)

    def leave(self) -> bool:
        """Tells the others that this node's daemons have ended. Returns whether it is the last node."""
        self._stop.set()
        self.meeting.mark(Stage.LEFT)
        return not self.present

    def close(self) -> None:
        self._stop.set()
        self.meeting.close(self.gone)
