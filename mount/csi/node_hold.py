"""Keeps autoscalers from removing a node while the store may lack its files. The chart runs it beside the daemon.

    hold NODE ACCOUNT NAME LIMIT_S     annotates the node for the mount NAME, until SIGTERM
    zone NODE ACCOUNT                  prints the node's zone

Invariants:
- A save on this node begins a hold. A replica, or being the elected node, does so only while uploads are late. So the
  logs of other nodes' jobs do not keep an idle one.
- A hold ends when the cluster has nothing left to upload, or after the limit. An unknown state does not end it.
- No hold outlives this process if it is stopped in order: nobody else would release the node.
"""

import logging
import signal
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fs.errors import CkptfsError
from mount.csi.kube_node import KubeNode
from mount.protocol.client import ask
from mount.protocol.requests import TopRequest
from mount.system.run_dir import RunDir

log = logging.getLogger("ckptfs.hold")

POLL_S = 5.0  # Karpenter checks a node again 15 s after it has chosen it
LATE_S = 60.0  # a log that is uploaded in time has younger changes


class NodeHold:
    """Decides whether the node must stay: for at most *limit_s* after it has last received a file."""

    def __init__(self, limit_s: float, now_s: float) -> None:
        self._limit_s = limit_s
        self._saved_bytes: int | None = None
        self._copied_files = 0
        self._was_late = False
        # The RAM may have files of an earlier daemon.
        self._until_s: float | None = now_s + limit_s

    def is_needed(self, status: Mapping[str, Any] | None, now_s: float) -> bool:
        """*status*: that of `ckptfs top`, or None if the daemon does not answer."""
        if status is not None:
            saved_bytes, cluster, durable = (
                status["activity"]["saved_bytes"],
                status["cluster"],
                status["durable"],
            )
            is_late = (durable["oldest_age_s"] or 0) >= LATE_S and durable["pending_objects"] > 0
            is_stored = durable["is_known"] and not durable["pending_objects"]
            # The job's last act may be a rename, which no node counts as a save.
            is_uploader = cluster["is_publishing_node"] and not self._was_late
            has_copied = cluster["copied_files"] != self._copied_files
            if saved_bytes != self._saved_bytes or (is_late and (is_uploader or has_copied)):
                # The elected node may not know of this file yet, so only the next status counts.
                self._until_s = now_s + self._limit_s
            elif is_stored:
                self._until_s = None
            if is_late or is_stored:
                self._copied_files = cluster["copied_files"]
            self._saved_bytes, self._was_late = (
                saved_bytes,
                is_late and cluster["is_publishing_node"],
            )
        if self._until_s is not None and now_s >= self._until_s:
            log.warning(
                "uploads have not ended within %.0f s, and an autoscaler may now remove this node; "
                "run `ckptfs unsaved` to see the files",
                self._limit_s,
            )
            self._until_s = None
        return self._until_s is not None


def keep_node(node: KubeNode, run: RunDir, limit_s: float) -> None:
    """Holds and releases the node until SIGTERM or SIGINT."""
    stop_signals = {signal.SIGTERM, signal.SIGINT}
    signal.pthread_sigmask(signal.SIG_BLOCK, stop_signals)
    hold = NodeHold(limit_s, time.monotonic())
    is_held: bool | None = None
    while True:
        try:
            status = ask(run.control, TopRequest(), 2 * POLL_S).status
        except CkptfsError:
            status = None
        if (is_needed := hold.is_needed(status, time.monotonic())) != is_held:
            try:
                is_held = None  # a patch can succeed although its reply is lost
                node.set_hold(is_needed)
                is_held = is_needed
                log.info("autoscalers %s remove this node", "must not" if is_held else "may")
            except OSError as error:
                log.warning("cannot annotate this node for autoscalers: %s; trying again", error)
        if signal.sigtimedwait(stop_signals, POLL_S):
            break
    try:
        node.set_hold(False)
    except OSError:
        node.set_hold(False)  # a node that is being drained changes often


def main() -> int:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    verb, name, account, *more = sys.argv[1:]
    node = KubeNode(name, Path(account))
    try:
        if verb == "zone":
            print(node.zone())
        else:
            keep_node(node, RunDir(more[0]), float(more[1]))
    except OSError as error:
        log.error("%s", error)
        return 1
    return 0
