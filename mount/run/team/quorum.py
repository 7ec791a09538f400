"""Lets the last member of a job's etcd go on alone when the others are dead. The store breaks a tie.

After a cut link and failed commands, each side holds the other for dead. So the nodes use a lock on their board:

    bid.SESSION.NODE+N         a node asks for the lock, for the Nth time
    withdrawn.SESSION.NODE+N   that bid has ended
    dropped.SESSION.NODE       the job goes on without this node

Invariants:
- A node bids only if all other voters are proved dead (JobPeers.dead). Silence alone is no proof.
- It writes its bid before it lists the others. So of two bidders, at least one sees the other.
- Nodes that still have a quorum drop a bidder, which gives them time for that.
- A dropped node stops its daemons and its command, and erases nothing.
"""

import contextlib
import os
import signal
import threading
import time
from collections.abc import Collection

import msgspec

from fs.errors import CkptfsError
from fs.storage.base import ObjectMissing, StoreError, StoreRefused
from fs.storage.owner import read_owner
from mount.cli.status import agent_report
from mount.console.output import say_error, say_warnings
from mount.run.meeting.meeting import Meeting, Stage, listed
from mount.run.mounting.job_mount import JobMount
from mount.run.node.kill_daemons import halt
from mount.run.node.places import state_directory
from mount.run.team.peers import POLL_S, JobPeers
from mount.run.team.roll_call import BoardRollCall, runs_elastic_launcher

BID, WITHDRAWN, DROPPED = "bid", "withdrawn", "dropped"


class TieBreak:
    """This node's part in the lock on the board of *meeting*."""

    def __init__(self, meeting: Meeting) -> None:
        self._meeting = meeting
        self._bids = 0
        self._bid = ""

    def bidders(self) -> set[str]:
        """Returns the nodes with an open bid, as of the last look at the board."""
        bids = self._meeting.posted(BID) - self._meeting.posted(WITHDRAWN)
        return {bid.partition("+")[0] for bid in bids}

    def try_lock(self, ended: Collection[str]) -> bool:
        """Takes the next step. Returns whether this node has the lock. The bids of *ended* nodes do not count."""
        meeting = self._meeting
        meeting.refresh()
        if any(node < meeting.node and node not in ended for node in self.bidders()):
            self.withdraw()  # the lower name keeps its bid, and waits for this
            return False
        if not self._bid:
            self._bids += 1
            self._bid = f"{meeting.node}+{self._bids}"
            meeting.post(BID, self._bid)
        if self._bid not in meeting.posted(BID) or self.bidders() - {meeting.node, *ended}:
            return False
        meeting.refresh()  # a listing can show the end of a bid, and miss the note before it
        return not meeting.outage_s and meeting.node not in meeting.posted(DROPPED)

    def withdraw(self) -> None:
        if self._bid:
            self._meeting.post(WITHDRAWN, self._bid)
            self._bid = ""


class QuorumWatch:
    """Watches the etcd of a job. `is_lost`: no node can recover it. `is_dropped`: this node has lost the tie."""

    def __init__(self, meeting: Meeting, mount: JobMount, peers: JobPeers) -> None:
        self._meeting = meeting
        self._mount = mount
        self._peers = peers
        self._tie = TieBreak(meeting)
        self._roll = BoardRollCall(meeting)
        self._voters: set[str] = set()
        self._locked_looks = 0
        self.is_lost = self.is_dropped = False

    def watch(self, stop: threading.Event) -> None:
        while not (self.is_dropped or stop.wait(POLL_S)):
            with contextlib.suppress(CkptfsError, OSError):  # the next look tries again
                self._look()

    def _look(self) -> None:
        meeting, peers = self._meeting, self._peers
        # an agent that has restarted without a quorum knows no members
        if members := (agent_report(self._mount.run) or {}).get("members"):
            self._voters = {member["node"] for member in members}
        absent = self._others() - (peers.members - peers.paused)
        # a healthy job costs the store nothing
        if peers.outage_s or (peers.members and absent and meeting.node in self._voters):
            meeting.refresh()
        if not self._mount.run.is_live() or self._is_finished():
            return
        peers.has_moved_on = self._has_gone_on_without_silent()
        if meeting.node in meeting.posted(DROPPED):
            self._stand_down()
        elif peers.outage_s:
            self._look_without_etcd()
        else:
            self.is_lost = False
            self._withdraw()
            if (bidders := self._tie.bidders() & absent) and self._has_quorum():
                self._drop(bidders)

    def _others(self) -> set[str]:
        meeting = self._meeting
        return meeting.nodes - {meeting.node} - meeting.at(Stage.LEFT) - meeting.posted(DROPPED)

    def _has_gone_on_without_silent(self) -> bool:
        """Returns whether a node that is only silent was dropped or replaced, or has vanished."""
        meeting, peers, silent = self._meeting, self._peers, self._peers.paused
        if peers.outage_s > self._mount.settings.lease_s:
            silent = peers.members - peers.lost - {meeting.node}
        is_full = meeting.step.takes_latecomers and len(peers.members) >= meeting.step.most_nodes
        is_replaced = silent and is_full and meeting.posted("late") - meeting.nodes
        is_elastic = bool(silent) and runs_elastic_launcher(os.getpid())
        have_vanished = self._roll.have_vanished(
            peers.members, silent, time.monotonic(), is_elastic=is_elastic
        )
        return bool(have_vanished or is_replaced or peers.paused & meeting.posted(DROPPED))

    def _are_dead(self, nodes: set[str]) -> bool:
        return bool(nodes) and self._peers.dead(nodes, self._mount.patience.lease_s) == nodes

    def _is_finished(self) -> bool:
        """Returns whether no node needs etcd any more. Then all stop their daemons."""
        needing = {self._meeting.node, *self._others()} - self._meeting.at(Stage.UPLOADED)
        return needing <= self._peers.refusing

    def _look_without_etcd(self) -> None:
        meeting, peers = self._meeting, self._peers
        # a node may have joined and died between two rounds of the agent
        rivals = self._voters - {meeting.node} or self._others()
        if not self._are_dead(rivals) or self._has_quorum():
            self._withdraw()
        elif meeting.node not in self._voters:
            self.is_lost = True
        elif self._has_lost_store():
            self._stand_down()
        elif not self._tie.try_lock(peers.refusing):
            # the store has just answered, so it refuses the notes
            self.is_lost = meeting.outage_s > self._mount.settings.lease_s
        elif self._had_time_to_object() and not self.is_lost:
            self._recover(rivals)

    def _has_lost_store(self) -> bool:
        """Returns whether the other side has ended the job, and removed its notes. Raises StoreError for a pause."""
        if (claim := self._mount.claim) is None:
            return False
        try:
            owner = read_owner(claim.store)
        except StoreRefused, ObjectMissing, msgspec.DecodeError:
            return False
        except StoreError:
            self._locked_looks = 0  # the other nodes cannot read the board either
            raise
        return owner.released or owner.id.partition("-")[0] != self._meeting.session

    def _had_time_to_object(self) -> bool:
        """Returns whether nodes with a quorum would have dropped this one. They look once its heartbeat has stopped."""
        others = self._others()
        if len(self._meeting.nodes) <= 2 or others <= self._peers.refusing:
            return True
        self._locked_looks += 1  # not the time, which also passes while the store hangs
        # with its request to etcd, a look takes more than two polls
        return self._locked_looks * 2 * POLL_S > self._mount.settings.lease_s

    def _has_quorum(self) -> bool:
        from mount.forming import administration  # slow to import
        from mount.forming.state import state_dir  # slow to import

        return administration.has_quorum(state_dir.StateDir(state_directory(self._mount.run)))

    def _drop(self, nodes: set[str]) -> bool:
        """Returns whether the board has the notes."""
        for node in nodes - self._meeting.posted(DROPPED):
            self._meeting.post(DROPPED, node)
        return nodes <= self._meeting.posted(DROPPED)

    def _withdraw(self) -> None:
        self._locked_looks = 0
        self._tie.withdraw()

    def _recover(self, rivals: set[str]) -> None:
        from mount.forming import administration  # slow to import
        from mount.forming.state import state_dir  # slow to import

        # the other side may have returned while a call to the store was hanging
        if not self._are_dead(rivals) or not self._drop(rivals):
            return
        lost = listed("node", sorted(rivals))
        say_warnings(
            [f"the job has lost {lost}; node {self._meeting.node} goes on with its copies"]
        )
        try:
            administration.ask_agent(state_dir.StateDir(state_directory(self._mount.run)))
        except CkptfsError as error:
            say_warnings([str(error)])
            self.is_lost = True
        self._withdraw()

    def _stand_down(self) -> None:
        self.is_dropped = self.is_lost = True
        say_error(
            f"node {self._meeting.node} was cut off, and the store now belongs to other nodes; stopping here"
        )
        os.kill(os.getpid(), signal.SIGTERM)  # it is passed on to the command
        halt(self._mount.run)
        self._withdraw()
