"""Follows which nodes of a job are alive.

Invariant: it asks the worker in a thread, so a silent worker or etcd delays neither signals nor the end of the job.
"""

import contextlib
import math
import threading
import time
from collections.abc import Collection

from fs.errors import CkptfsError
from fs.safety_times import DEAD_AFTER_S
from mount.protocol.calls import ask_within
from mount.protocol.client import CLIENT_S
from mount.protocol.requests import JobEndRequest, NodesRequest
from mount.run.node.processes import is_terminated
from mount.system.run_dir import RunDir

POLL_S = 1.0
LOOKS_PER_S = 20  # of all nodes together: each look reads from etcd


class JobPeers:
    """The members of the cluster of *run*, as of the last look at which etcd has answered.

    `paused`: members without a heartbeat. `lost`: nodes that the worker has proved dead, also without etcd.
    `refusing`: nodes whose port has refused the last connection. `has_moved_on`: the job continues or ends without the
    nodes that are silent now.
    """

    def __init__(self, run: RunDir) -> None:
        self._run = run
        self.members: set[str] = set()
        self.leaving: set[str] = set()
        self.paused: set[str] = set()
        self.lost: set[str] = set()
        self.refusing: set[str] = set()
        self._gives_up = self.has_moved_on = False
        self._addresses: dict[str, str] = {}
        self._seen_s: dict[str, float] = {}
        self._answered_s = self._looked_s = time.monotonic()

    def watch(self, stop: threading.Event) -> None:
        self._answered_s = self._looked_s = time.monotonic()
        while not stop.is_set():
            with contextlib.suppress(CkptfsError, OSError):
                self._look()
            self._looked_s = time.monotonic()
            stop.wait(max(POLL_S, len(self.members) / LOOKS_PER_S))

    def give_up_silent(self) -> None:
        """Notes that the job has failed here. From now on, a node whose kernel does not answer is dead."""
        self._gives_up = True

    def _look(self) -> None:
        status = ask_within(self._run, NodesRequest(), CLIENT_S).status
        self.lost = set(status["lost_nodes"])
        self.paused = set(status["silent_nodes"]) - self.lost
        nodes = status["nodes"]
        self._addresses |= {name: node["address"] for name, node in nodes.items()}
        if status["dead"] is not None:  # etcd has answered
            self.members = set(nodes)
            self.leaving = {name for name, node in nodes.items() if node["leaving"]}
            self._answered_s = time.monotonic()
            self.note_seen(nodes)
        # each time, as the worker may be a new one
        if self._gives_up or self.has_moved_on or is_terminated():
            ask_within(self._run, JobEndRequest("give_up_silent"), CLIENT_S)

    def note_seen(self, nodes: Collection[str]) -> None:
        self._seen_s |= dict.fromkeys(nodes, time.monotonic())

    @property
    def outage_s(self) -> float:
        """For how long etcd has not answered; 0 if it does."""
        outage_s = self._looked_s - self._answered_s
        return outage_s if outage_s >= POLL_S else 0.0

    def unseen_s(self, node: str) -> float:
        """Returns the time since a node was last seen as a member."""
        return time.monotonic() - self._seen_s.get(node, -math.inf)

    def dead(self, nodes: set[str], lease_s: float) -> set[str]:
        """Returns the nodes that are proved dead. Call it while etcd is silent. *lease_s*: may be infinite."""
        if self.outage_s > lease_s:
            return self.silent(nodes)
        # This is sooner than the worker. But the knocks of a long pause would fill the backlog of a port.
        is_new = self.outage_s < DEAD_AFTER_S
        self.silent(nodes if is_new else nodes - (self.members - self.lost), POLL_S / 4)
        return nodes & (self.lost | self.refusing)

    def ended(self, nodes: set[str]) -> set[str]:
        """Returns the nodes that have left the cluster or were lost, and whose port refuses connections."""
        if absent := nodes - (self.members - self.lost):
            self.silent(absent, POLL_S / 4)
        return absent & self.refusing

    def silent(self, nodes: Collection[str], timeout_s: float = 2 * POLL_S) -> set[str]:
        """Returns the nodes whose port takes no connection. A hanging command or a busy worker does not cause that."""
        from replicator.cluster.probes import AT_ONCE, Knock, knock_all  # slow to import

        known = [node for node in nodes if node in self._addresses][:AT_ONCE]
        knocks = knock_all({node: self._addresses[node] for node in known}, timeout_s)
        refusing = {node for node in known if knocks[node] is Knock.REFUSED}
        self.refusing = self.refusing.difference(known) | refusing
        return refusing | {node for node in known if knocks[node] is Knock.SILENT}
