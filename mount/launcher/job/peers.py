"""Follows which nodes of a job are alive.

Invariant: it asks the worker in a thread, so a silent worker or etcd delays neither signals nor the end of the job.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor

from fs.errors import CkptfsError
from mount.cli.calls import ask_worker
from mount.protocol.requests import NodesRequest
from mount.system.run_dir import RunDir

POLL_S = 1.0
LOOKS_PER_S = 20  # of all nodes together: each look reads from etcd


class JobPeers:
    """The members of the cluster of *run*, as of the last look at which etcd has answered."""

    def __init__(self, run: RunDir) -> None:
        self._run = run
        self.members: set[str] = set()
        self.leaving: set[str] = set()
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

    def _look(self) -> None:
        status = ask_worker(self._run, NodesRequest()).status
        nodes = status["nodes"]
        self._addresses |= {name: node["address"] for name, node in nodes.items()}
        if status["dead"] is not None:  # etcd has answered
            self.members = set(nodes)
            self.leaving = {name for name, node in nodes.items() if node["leaving"]}
            self._answered_s = time.monotonic()
            self.note_seen(nodes)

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

    def silent(self, nodes: Collection[str]) -> set[str]:
        """Returns the nodes whose port takes no connection. A hanging command or a busy worker does not cause that."""
        from replicator.probes import AT_ONCE, Knock, knock  # slow to import

        known = [node for node in nodes if node in self._addresses][:AT_ONCE]
        with ThreadPoolExecutor(AT_ONCE) as pool:
            knocks = zip(
                known, pool.map(knock, map(self._addresses.__getitem__, known)), strict=True
            )
            return {node for node, result in knocks if result in (Knock.SILENT, Knock.REFUSED)}
