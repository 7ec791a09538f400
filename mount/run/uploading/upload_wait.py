"""Decides for how long the end of a job waits for its uploads, and shows their progress.

Invariants:
- Time in which the store, etcd, the worker or another node is slow or silent counts only against a limit of the user.
- If the store refuses, or all parts answer and nothing moves, the wait ends after the plain `umount_drain_s`.
"""

import contextlib
import math
import os
import time
from collections.abc import Callable
from typing import Any, Protocol

from fs.errors import CkptfsError
from mount.config import active
from mount.console.output import duration_text, say_error, say_warnings
from mount.console.progress import ProgressBar
from mount.protocol.answers import Answer
from mount.protocol.calls import ask_within, ask_worker
from mount.protocol.client import CLIENT_S
from mount.protocol.requests import Request, StatusRequest
from mount.run.node.processes import is_interrupted
from mount.run.scheduler.allocation import time_limit_s
from mount.run.uploading.upload_forecast import UploadForecast
from mount.system.run_dir import RunDir

LOOK_S, FIRST_LINE_S, LINE_S = 2.0, 8.0, 30.0
STALL_S = 3.0
TITLE = "last upload"
NO_QUORUM = "the job's etcd has lost its quorum"


class OtherNodes(Protocol):
    """See mount.run.team.team."""

    is_interrupted: bool

    @property
    def speaks(self) -> bool: ...

    @property
    def paused(self) -> set[str]: ...

    @property
    def has_lost_etcd(self) -> bool: ...

    def begin_upload(self) -> None: ...


class NoOtherNodes:
    """Takes the place of the team before the start of a job, and in its guard."""

    def __init__(self) -> None:
        self.is_interrupted = self.has_lost_etcd = False
        self.speaks = True
        self.paused: set[str] = set()

    def begin_upload(self) -> None:
        pass


class Standstill:
    """Counts the time in which waiting does not help. Pure.

    `stuck_s`: since the last progress. `working_s`: all time in which the store was not silent.
    """

    def __init__(self) -> None:
        self.stuck_s = self.working_s = 0.0
        self._written = 0
        self._least = self._last = math.inf

    def note(self, uploads: dict[str, Any], passed_s: float, *, is_copying: bool = False) -> None:
        """*uploads*: the section "durable" of the status, at a time when all nodes answer."""
        left = uploads["pending_bytes"] - uploads["sent_bytes"] + uploads["pending_objects"]
        is_sending = any(one["sent_bytes"] < one["size_bytes"] for one in uploads["uploading"])
        hangs = left == self._last and uploads.get("awaits_store")
        is_busy = left < self._last or is_sending or hangs or awaits_store(uploads)
        # a loop that the script has left behind writes faster than the store
        falls_behind = left > self._last and uploads["written_bytes"] > self._written
        self._written = uploads["written_bytes"]
        # Under a full quota, each attempt sends the same bytes again. So only a new low is progress.
        if left < self._least:
            self.stuck_s = 0.0
        elif (_is_refused(uploads) and not hangs) or falls_behind or not (is_busy or is_copying):
            self.stuck_s += passed_s
        if left < self._last or not awaits_store(uploads):
            self.working_s += passed_s
        self._least, self._last = min(left, self._least), left


def _is_refused(uploads: dict[str, Any]) -> bool:
    from fs.storage.retry import only_refuses  # slow to import

    return only_refuses(uploads["troubles"])


def awaits_store(uploads: dict[str, Any]) -> bool:
    """Returns whether a request to the store is under way, or will be repeated after a temporary error."""
    return bool(uploads.get("awaits_store") or uploads["troubles"]) and not _is_refused(uploads)


class UploadWait:
    """One wait on the mount *run*. *limit_s*: for all of it; may be infinite.

    *bar*: on a terminal, it takes the place of the lines. *on_stall*: is called while nothing is uploaded.
    Raises CkptfsError.
    """

    def __init__(
        self,
        run: RunDir,
        limit_s: float,
        team: OtherNodes,
        bar: ProgressBar | None = None,
        on_stall: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_stall = on_stall
        self._least_left, self._advanced_s = math.inf, time.monotonic()
        self._run = run
        self._team = team
        self._bar = bar
        self._looked_s = self._counted_s = self._said_s = time.monotonic()
        self._end_s = self._looked_s + limit_s
        self._forecast = UploadForecast(time_limit_s(os.environ))
        self._uploads: dict[str, Any] | None = None
        self._silent = ""  # the part that did not answer at the last look
        self._is_interrupted = self._is_copying = self._has_spoken = False
        self._copied_bytes = 0
        self.standstill = Standstill()
        self._stuck_limit_s = 0.0
        with contextlib.suppress(CkptfsError):  # another program has deleted the mount's files
            self._stuck_limit_s = active.read(run).settings.umount_drain_s

    def ask[AnswerT: Answer](self, request: Request[AnswerT]) -> AnswerT:
        """Asks the worker, which may wait for etcd without a limit. Raises CkptfsError, also at the end of the wait."""
        # after the limit, there is still time to list the files that are left
        end_s = max(self._end_s, time.monotonic()) + CLIENT_S

        def go_on(_: object) -> None:
            self._look_if_due()
            if self._team.has_lost_etcd:
                raise CkptfsError(NO_QUORUM)
            if self._has_ctrl_c() or self._run.successor():
                raise CkptfsError("interrupted")
            if time.monotonic() > end_s:
                raise CkptfsError(f"no answer of {self._silent or 'the store'} in umount_drain_s")

        return ask_worker(self._run, request, go_on, patience_s=CLIENT_S)

    def is_over(self) -> bool:
        """Returns whether to give up. Call it after each attempt that has left files."""
        self._look_if_due()
        if self._looked_s > self._counted_s:
            # a longer time between two attempts is a pause, also of this process
            passed_s = min(self._looked_s - self._counted_s, CLIENT_S)
            self._counted_s = self._looked_s
            if self._uploads is not None and not self._silent:
                self.standstill.note(self._uploads, passed_s, is_copying=self._is_copying)
        if not self._run.is_live() or self._team.has_lost_etcd or self._run.successor():
            return True
        is_stuck = self.standstill.stuck_s > self._stuck_limit_s
        return is_stuck or time.monotonic() > self._end_s or self._has_ctrl_c()

    def is_delayed(self) -> bool:
        """Returns whether the store or another part is slow or silent now."""
        self._look()
        return bool(self._silent) or (self._uploads is not None and awaits_store(self._uploads))

    def _has_ctrl_c(self) -> bool:
        if is_interrupted(0):
            self._is_interrupted = self._team.is_interrupted = True
        return self._is_interrupted

    def _look_if_due(self) -> None:
        if time.monotonic() - self._looked_s >= LOOK_S:
            self._look()
            if self._bar is None or self._team.speaks:
                self._show()
            if self._forecast.left_bytes < self._least_left:
                self._least_left, self._advanced_s = self._forecast.left_bytes, self._looked_s
            elif self._forecast.left_changes and self._looked_s - self._advanced_s > STALL_S:
                self._on_stall()

    def _look(self) -> None:
        try:
            status = ask_within(self._run, StatusRequest(), CLIENT_S).status
        except CkptfsError:
            self._silent = "the worker"
        else:
            self._uploads = uploads = status["durable"] or _as_uploads(status["cluster"])
            self._forecast.note(uploads, time.time())
            self._silent = "" if uploads.get("is_known", True) else "the elected node"
            if paused := self._team.paused:
                self._silent = self._silent or f"node {min(paused)}"
            if cluster := status["cluster"]:
                self._is_copying = cluster["peer_sent_bytes"] > self._copied_bytes
                self._copied_bytes = cluster["peer_sent_bytes"]
                if cluster["etcd"] != "reachable":  # a full one refuses
                    self._silent = "" if cluster["etcd"] == "full" else "etcd"
        self._looked_s = time.monotonic()

    def _show(self) -> None:
        forecast = self._forecast
        say_warnings(forecast.take_warnings())
        parts = [forecast.text()] if forecast.left_changes else []
        if self._silent or not parts:
            parts.append(f"waiting for {self._silent or 'the store'}")
        elif self._uploads is not None and _is_refused(self._uploads):
            left = duration_text(self._stuck_limit_s - self.standstill.stuck_s)
            parts.append(f"the store refuses; giving up in {left}")
        pause_s = FIRST_LINE_S if forecast.left_bytes and not self._has_spoken else LINE_S
        if self._bar is not None and self._bar.is_shown:
            self._bar.fill(forecast.done_bytes, forecast.done_bytes + forecast.left_bytes)
            self._bar.show("; ".join(parts))
        elif self._looked_s - self._said_s >= pause_s:
            self._said_s, self._has_spoken = self._looked_s, True
            say_error(f"{TITLE}: {'; '.join(parts)}")


def _as_uploads(cluster: dict[str, Any] | None) -> dict[str, Any]:
    """Describes the copies to other nodes, which take the place of uploads in a job without a store."""
    return {
        "pending_objects": cluster["under_replicated_files"] if cluster else 0,
        "pending_bytes": cluster["under_replicated_bytes"] if cluster else 0,
        "sent_bytes": 0,
        "written_bytes": 0,
        "uploading_count": 0,
        "uploading": [],
        "troubles": [],
    }
