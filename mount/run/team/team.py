"""Follows the other nodes of a job step, and waits for them at its end.

Invariants:
- No wait is for a node that has left or is dead.
- A pause makes no node count as dead, unless the user has set `lease_s`.
"""

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator

from fs.errors import CkptfsError
from mount.console.output import count_text, say_warnings
from mount.protocol.calls import ask_within
from mount.protocol.client import CLIENT_S
from mount.protocol.requests import JobEndRequest
from mount.run.meeting.meeting import GATHER_S, Meeting, Stage, listed, pauses
from mount.run.mounting.job_mount import JobMount
from mount.run.mounting.team_start import TeamStart
from mount.run.node.processes import is_interrupted
from mount.run.node.start_waits import NOTICE_S, WaitNotice
from mount.run.team.late_join import LateAdmission, join_running
from mount.run.team.peers import JobPeers
from mount.run.team.quorum import DROPPED, QuorumWatch
from mount.run.uploading.drain import await_replicas, drain_once
from mount.run.uploading.upload_wait import UploadWait

OUTAGE_LEASES = 6  # without etcd for this long, a node cannot tell whether others are alive
MARGIN_S = 60.0
FIRST_KNOCK_S, KNOCK_S = 0.5, 5.0
FEW_NODES = 4


class Team:
    """This node's part in the cluster of a job step. `gone`: the nodes that it has found dead.

    `is_interrupted`: Ctrl-C has ended a wait, so this node waits for no other any more.
    """

    may_outlive_command = True  # other nodes may go on, or join, after this node's command
    late_task_s = GATHER_S  # the wait for a late task, which could not form the cluster again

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

    def start(self, greet: Callable[[], None]) -> None:
        """Returns when all nodes have mounted, and one has called *greet*. Raises CkptfsError, OSError."""
        meeting, mount = self.meeting, self._mount
        mount.use_board(meeting.session, meeting.place)
        try:
            if meeting.is_late:
                join_running(meeting, mount)
                self._failed_before = meeting.at(Stage.FAILED)
            else:
                TeamStart(meeting, mount).run(greet)
        except CkptfsError, OSError:
            self.fail()
            with contextlib.suppress(CkptfsError, OSError):
                # after a cold start, a cluster has no files
                mount.close(erase=mount.is_mounted and not mount.is_warm)
            raise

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

    def unreachable(self, nodes: set[str], timeout_s: float) -> set[str]:
        """Returns those of some nodes whose port takes no connection."""
        return self._peers.silent(nodes, timeout_s)

    def note_signal(self) -> None:
        """Tells the others that this node's command may be making its last save. Does not wait for the store."""
        if not self._is_signalled:
            self._is_signalled = True
            threading.Thread(target=self.meeting.mark, args=[Stage.SIGNALLED], daemon=True).start()

    def failed_nodes(self) -> set[str]:
        """Returns the nodes whose commands have failed since this one has joined, or have died with ckptfs."""
        meeting = self.meeting
        killed = self._peers.ended(self.behind(Stage.ENDED) & meeting.at(Stage.MOUNTED))
        meeting.refresh()  # afterwards: a node marks its last stage, and then stops
        failed = meeting.at(Stage.FAILED) | (killed & self.behind(Stage.ENDED))
        failed = (failed & meeting.at(Stage.MOUNTED)) - self._failed_before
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

    @property
    def is_unwritten(self) -> bool:
        """Whether all commands have ended without writing to the mount."""
        return self.meeting.at(Stage.UNWRITTEN) == self.meeting.nodes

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

    def _reach(self, stage: Stage, timeout_s: float) -> bool:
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
            has_mount = self._mount.run.is_live() and not self._mount.run.successor()
            if not (self.behind(stage) and has_mount) or self.is_interrupted:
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

    def is_intact(self, *, is_signalled: bool) -> bool:
        """Returns whether the mount still takes new work without a delay."""
        # New copies would wait for the lease of a dead node. And no node takes any after the launcher's signal.
        return not (self.gone or is_signalled)

    def await_replicas(self, is_wanted: Callable[[], bool]) -> bool:
        """Waits until other nodes have this one's closed files. Returns whether that is still wanted."""
        wait = UploadWait(self._mount.run, self._mount.patience.umount_drain_s, self)
        left = await_replicas(wait, lambda: is_wanted() and not self.has_losses)
        if not is_wanted():
            return False
        if left:
            say_warnings([f"{count_text(left, 'file', 'is')} on too few nodes"])
        return True

    def begin_upload(self) -> None:
        """Waits until all nodes drain. Then no node stays, and the last save is finished."""
        run, timeout_s = self._mount.run, self._mount.patience.umount_drain_s
        with contextlib.suppress(CkptfsError):
            ask_within(run, JobEndRequest("hurry"), CLIENT_S)
        drain_once(run)
        self._reach(Stage.DRAINING, timeout_s if math.isinf(timeout_s) else MARGIN_S)

    def upload_command(self) -> str:
        """Returns the command that uploads the files which the job leaves in RAM."""
        return self._mount.mark.upload_command(self.meeting.nodes - self.gone)

    def fate_of_files(self) -> str:
        """Says what becomes of the files after a failed upload."""
        remedy = f"; to upload them: {self.upload_command()}" if self._mount.uploads else ""
        return f"the files stay in RAM{remedy}"

    def end_together(self, *, keeps: bool) -> bool:
        """Waits until no node needs this one. Returns whether to kill its daemons. *keeps*: a restart gets the RAM."""
        return self._reach(Stage.UPLOADED, self._mount.patience.umount_drain_s + MARGIN_S)

    def leave(self, *, is_killed: bool) -> bool:
        """Tells the others if this node's daemons were killed. Returns whether it must release the store."""
        if not is_killed:
            return False  # after an orderly unmount, the last worker of a cluster does that
        self._stop.set()
        self.meeting.mark(Stage.LEFT)
        return not self.present

    def needs_exit_note(self, *, is_released: bool) -> bool:
        """Returns whether the store needs a note on the cluster's end. A released claim names no lost node."""
        return bool(self.gone) or not is_released

    def close(self) -> None:
        self._stop.set()
        self.meeting.close(self.gone)
