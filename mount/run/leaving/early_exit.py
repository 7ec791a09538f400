"""Prepares the exit of a node whose command has failed while others still run. Launchers act only on an exit.

Invariants:
- The launcher may kill all nodes after the exit. So the store has the last whole save first, unless a restart follows.
- The other commands may as well go on. So they get this node's files first.
- After a signal, the exit waits for the commands that have got one too: they may be making their last save.
"""

import contextlib
import math
import time

from fs.errors import CkptfsError
from mount.protocol.answers import UnsavedReport
from mount.protocol.requests import CheckpointsRequest, DrainRequest, JobEndRequest, StatusRequest
from mount.run.meeting.meeting import Stage
from mount.run.mounting.job_mount import JobMount
from mount.run.team.team import Team
from mount.run.uploading import drain
from mount.run.uploading.last_whole_save import LastUpload
from mount.run.uploading.upload_wait import NO_QUORUM, UploadWait, awaits_store

TOGETHER_S = 2.0  # most ranks fail within this time of each other, and then all nodes end together
SIGNAL_S = 5.0  # until the other nodes have got the same signal, and said so
TURN_S = 10.0  # one exit is enough for most launchers, and each further one moves more files
LOOK_S = 0.5
STUCK = "the last complete save cannot be uploaded while other ranks overwrite it"


class EarlyExit:
    """`problem`: why the files are not safe yet, or "". `left`: these files, if they are known.

    *stays*: only a task exits, and the node goes on with its other tasks. *writers_s*: the wait for open files.
    """

    def __init__(
        self,
        mount: JobMount,
        team: Team,
        *,
        stays: bool = False,
        writers_s: float = drain.WRITERS_S,
    ) -> None:
        self._writers_s = writers_s
        self._stays = stays
        self._mount = mount
        self._team = team
        self._upload = LastUpload(time.time_ns())
        self._wait = UploadWait(mount.run, mount.patience.umount_drain_s, team)
        self._began_s = self._looked_s = self._unsafe_s = time.monotonic()
        self._left_before = team.meeting.at(Stage.LEFT)
        self._is_stored = not mount.uploads
        self._written = 0
        self.problem = ""
        self.left: list[UnsavedReport] = []

    def is_due(
        self,
        running: set[str],
        *,
        is_restarting: bool,
        is_signalled: bool,
        may_save_here: bool = False,
    ) -> bool:
        """Takes the next step. Returns whether the node must exit now. *running*: the nodes with a command."""
        now_s, wait = time.monotonic(), self._wait
        waited_s = now_s - self._began_s
        if waited_s < TOGETHER_S or now_s - self._looked_s < LOOK_S:
            return False
        self._looked_s = now_s
        signalled = self._team.meeting.at(Stage.SIGNALLED)
        may_save = waited_s < SIGNAL_S or may_save_here or running & signalled
        # a command may also hang after its signal, until this exit makes the launcher end it
        has_time = wait.standstill.working_s < self._mount.settings.umount_drain_s
        if is_signalled and may_save and has_time and not wait.is_over():
            wait.standstill.stuck_s = 0.0
            self._upload = LastUpload(time.time_ns())
            self._is_stored = not self._mount.uploads
            with contextlib.suppress(CkptfsError):
                self._wait.ask(JobEndRequest("hurry"))
            return False
        if self._team.has_lost_etcd:
            self.problem = NO_QUORUM
            return True
        limit_s = drain.REPLICAS_S if is_restarting else math.inf
        try:
            if not (self._has_replicas() if is_restarting else self._has_stored()):
                self._unsafe_s = now_s
            elif not self._is_first() and now_s - self._unsafe_s < TURN_S:
                return False
            elif self._stays or self._has_handed_over():
                self.problem = STUCK if self._upload.is_stuck else ""
                return True
            elif all(report.state == "writing" for report in self.left):
                limit_s = min(limit_s, self._writers_s)
        except CkptfsError as error:
            self.problem = f"cannot upload the remaining files: {error}"
            self._upload.note_pause(time.monotonic())
        is_over = wait.is_over() or wait.standstill.working_s > limit_s
        if is_over and not self._stays:
            drain.drain_once(self._mount.run)  # a failing store must not cost the others a file
        return is_over

    def _is_first(self) -> bool:
        if self._stays:
            return True
        meeting = self._team.meeting
        failed = meeting.at(Stage.FAILED) - self._left_before - self._team.gone
        return meeting.node == min(failed | {meeting.node})

    def _has_replicas(self) -> bool:
        self.problem = "files lack their replicas"
        self.left = self._wait.ask(JobEndRequest("list_unreplicated")).unsaved
        return not self.left

    def _has_stored(self) -> bool:
        if not self._is_stored:
            run, self.problem = self._mount.run, "the last save is not uploaded"
            self._wait.ask(JobEndRequest("hurry"))
            facts = self._wait.ask(CheckpointsRequest(b"", drain.DRAIN_S, with_tiers=True))
            self.left = list(drain.unsaved(run, self._wait))
            uploads = self._wait.ask(StatusRequest()).status["durable"]
            running = [upload["key"] for upload in (*uploads["uploading"], *uploads["troubles"])]
            written, self._written = self._written, uploads["written_bytes"] + uploads["sent_bytes"]
            is_paused = awaits_store(uploads) and written == self._written
            is_paused |= time.monotonic() - self._looked_s > SIGNAL_S  # the answers were late
            if is_paused or self._team.paused or not uploads.get("is_known", True):
                self._upload.note_pause(time.monotonic())
            self._is_stored = uploads.get("is_known", True) and self._upload.is_done(
                self.left, facts.kept, running, time.monotonic()
            )
        return self._is_stored

    def _has_handed_over(self) -> bool:
        self.problem = "files exist only on this node"
        self.left = self._wait.ask(DrainRequest(drain.DRAIN_S, confirm=True)).unsaved
        return not self.left
