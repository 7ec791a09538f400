"""Shortens the end of a terminated job whose other nodes are unreachable.

Invariants:
- No node is declared dead here, and no save is undone or accepted. That stays with the probes
  (replicator.cluster.probes).
- The job leaves before their verdict only if that could change no file: the store has every change, each series ends
  with a complete save, and no node has a file open for writing.
- A node that has reported the signal through the store is alive, and may be making its last save.
"""

import time

from fs.checkpoints.names import recognise
from fs.errors import CkptfsError
from fs.safety_times import DEAD_AFTER_S
from mount.protocol.answers import KeptSaves
from mount.protocol.calls import ask_within
from mount.protocol.requests import (
    CheckpointsRequest,
    DrainRequest,
    JobEndRequest,
    NodesRequest,
    UnsavedRequest,
)
from mount.run.leaving.early_exit import LOOK_S, SIGNAL_S
from mount.run.leaving.restart_follows import RestartRule
from mount.run.meeting.meeting import Stage
from mount.run.mounting.job_mount import JobMount
from mount.run.node.processes import is_terminated
from mount.run.team.team import Team
from mount.run.uploading.drain import DRAIN_S


class SilentNodes:
    """Follows the nodes whose commands have not ended."""

    def __init__(self, mount: JobMount, team: Team, restart: RestartRule) -> None:
        self._run = mount.run
        self._team = team
        self._restart = restart
        self._alive: set[str] = set()

    def are_all(self, running: set[str]) -> bool:
        """Returns whether none of these nodes has given a sign since SIGTERM, so that a verdict is near."""
        self._alive |= self._team.meeting.at(Stage.SIGNALLED)
        # a restart of etcd renews each heartbeat once
        is_near = is_terminated() and LOOK_S < self._restart.signal_age_s() < 2 * DEAD_AFTER_S
        if not is_near or running & self._alive:
            return False
        self._alive |= running - self._team.unreachable(running, LOOK_S)
        return not running & self._alive

    def can_stay_behind(self, running: set[str]) -> bool:
        """Hurries the uploads. Returns whether the job can end without the verdict on these silent nodes."""
        try:
            ask_within(self._run, JobEndRequest("hurry"), DRAIN_S)
            if self._has_unsaved():
                return False
            # This queues the objects that the store has lost. It accepts no save while the silent nodes are members.
            ask_within(self._run, DrainRequest(0, confirm=True), SIGNAL_S)
            time.sleep(max(0.0, SIGNAL_S - self._restart.signal_age_s()))
            facts = ask_within(self._run, CheckpointsRequest(b"", 0, with_tiers=True), SIGNAL_S)
            if facts.is_offline or facts.is_keeper_silent or facts.writing or self._has_unsaved():
                return False
            if running - ask_within(self._run, NodesRequest(), DRAIN_S).status["nodes"].keys():
                return False  # the verdict has come, and the usual end waits for its recovery
        except CkptfsError:
            return False  # the elected node is among them, or etcd has no quorum
        self._team.meeting.refresh()
        return all(map(_ends_with_stored_save, facts.kept)) and self.are_all(running)

    def _has_unsaved(self) -> bool:
        return bool(ask_within(self._run, UnsavedRequest(), DRAIN_S).unsaved)


def _ends_with_stored_save(saves: KeptSaves) -> bool:
    newest, stored = recognise(saves.key), recognise(saves.stored.key)
    is_same = newest.name == stored.name if newest and stored else saves.key == saves.stored.key
    is_behind = saves.uploading_ns or saves.stored.saved_ns < saves.whole_ns
    return is_same and not (is_behind or saves.paths)
