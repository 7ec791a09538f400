"""Uploads what is left of a job."""

import contextlib
import importlib
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from fs.checkpoints.names import ASIDE
from fs.errors import CkptfsError
from mount.config import active
from mount.console.output import count_text, say_error
from mount.console.progress import ProgressBar
from mount.protocol.answers import UnsavedReport
from mount.protocol.calls import ask_within, ask_worker, path_of
from mount.protocol.client import CLIENT_S
from mount.protocol.errors import NoSuchFile
from mount.protocol.requests import (
    CheckpointsRequest,
    DrainRequest,
    JobEndRequest,
    PersistRequest,
    UnsavedRequest,
)
from mount.run.node.processes import is_interrupted
from mount.run.uploading import stray_writers
from mount.run.uploading.upload_wait import NO_QUORUM, TITLE, OtherNodes, UploadWait
from mount.system import disk_copy
from mount.system.exit_status import EXIT_NOT_DURABLE
from mount.system.run_dir import RunDir
from replicator.saves.history.events import Period

DRAIN_S = 2.0  # of one request; then signals and the other nodes are checked
WRITERS_S = 10.0  # for child processes of the command that still have files open
MONITORS_S = 10.0  # then for all nodes to end them (mount.run.uploading.stray_writers)
POLL_S = 0.1
TORN = "its save is incomplete"  # in a reason of replicator.writeback.planning.scheduler
REPLICAS_S = 60.0  # other nodes may have no room for them


class UploadResult(NamedTuple):
    """*problem*: why the store lacks files, or "". *left*: these files, if they are known. *period*: of a success.

    *undeleted*: as in DrainAnswer. *has_killed*: a background process was still writing.
    """

    problem: str = ""
    left: Sequence[UnsavedReport] = ()
    period: Period | None = None
    undeleted: Sequence[str] = ()
    has_killed: bool = False


def last_upload(
    run: RunDir, timeout_s: float, team: OtherNodes, is_signalled: Callable[[], bool]
) -> UploadResult:
    """Uploads the files of a job whose commands have ended."""
    began_ns, has_copied = time.time_ns(), False

    def copy_before_kill() -> None:
        """SIGKILL may follow the signal within 30 s, and an epilog erase the RAM."""
        nonlocal has_copied
        if not has_copied and (has_copied := is_signalled()):
            from mount.leftovers.reboots import save_one  # slow to import

            if outcome := save_one(run):
                say_error(outcome.describe())
            if active.read(run).settings.cluster:  # without its etcd, it serves only a rescue
                with contextlib.suppress(OSError):
                    disk_copy.mark_used(run.path)

    try:
        if team.speaks:  # for its last lines; this is slow, and the upload goes on meanwhile
            importlib.import_module("mount.cli.checkpoints.run_status")
        team.begin_upload()
        with stray_writers.ended_after(run, WRITERS_S) as cut_off:
            left, undeleted = upload_rest(run, timeout_s, team, copy_before_kill)
        if left:
            return UploadResult(f"{count_text(len(left), 'change', 'is')} not uploaded", left)
    except CkptfsError as error:
        return UploadResult(f"cannot upload the remaining files: {error}")
    period = began_ns, max(began_ns, time.time_ns())
    return UploadResult(period=period, undeleted=undeleted, has_killed=bool(cut_off))


def drain_once(run: RunDir) -> None:
    """Ends the delays of rules, and uploads for a short time. A node also tells the others that it leaves."""
    with contextlib.suppress(CkptfsError):
        ask_within(run, DrainRequest(DRAIN_S), DRAIN_S + CLIENT_S)


@contextlib.contextmanager
def exit_at_unheard_ctrl_c() -> Iterator[None]:
    """Ends this process if no wait takes a Ctrl-C, because a call to the store hangs. The guard then takes over."""
    done = threading.Event()

    def watch() -> None:
        was_pending = False
        while not done.wait(DRAIN_S):
            if was_pending and is_interrupted(0):
                say_error("interrupted; the upload goes on in the background while the job lasts")
                os._exit(EXIT_NOT_DURABLE)
            was_pending = signal.SIGINT in signal.sigpending()

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield
    finally:
        done.set()


def await_replicas(wait: UploadWait, is_wanted: Callable[[], bool]) -> int:
    """Waits until this node's closed files have their replicas. Returns the number of those that do not."""
    left = 0
    while True:
        with contextlib.suppress(CkptfsError):
            if not (left := wait.ask(JobEndRequest("list_unreplicated")).unsaved_count):
                return 0
        if wait.is_over() or wait.standstill.working_s > REPLICAS_S or not is_wanted():
            return left
        time.sleep(POLL_S)


def upload_rest(
    run: RunDir, timeout_s: float, team: OtherNodes, on_stall: Callable[[], None] = lambda: None
) -> tuple[list[UnsavedReport], list[str]]:
    """Uploads until the store has the files of all nodes. Raises CkptfsError.

    Returns the files that it lacks, and lines about the deleted ones that it keeps.
    """
    with ProgressBar(TITLE, quiet=not team.speaks) as bar:
        return _upload(run, UploadWait(run, timeout_s, team, bar, on_stall), team)


def _upload(
    run: RunDir, wait: UploadWait, team: OtherNodes
) -> tuple[list[UnsavedReport], list[str]]:
    left: list[UnsavedReport] = []
    while True:
        problem = None
        try:
            wait.ask(DrainRequest(DRAIN_S))
            if not (left := list(unsaved(run, wait))):
                # waits for a recovery, whose changes the store needs too
                wait.ask(CheckpointsRequest(b""))
                has_more = _persist_torn(wait)
                answer = wait.ask(DrainRequest(DRAIN_S, confirm=True))  # also writes the manifests
                left = list(unsaved(run, wait))
                if not (left or has_more or (answer.timed_out and wait.is_delayed())):
                    return [], answer.undeleted
        except CkptfsError as error:
            if not run.is_live():
                raise CkptfsError(f"the mount has ended early; see {run.log}") from error
            problem = error
        if team.has_lost_etcd:
            raise CkptfsError(NO_QUORUM)
        is_only_open = bool(left) and all(report.state == "writing" for report in left)
        is_only_open &= problem is None
        if wait.is_over() or (is_only_open and wait.standstill.working_s > WRITERS_S + MONITORS_S):
            if problem is not None:
                raise problem
            return left, []
        time.sleep(POLL_S)


def _persist_torn(wait: UploadWait) -> bool:
    """Orders the upload of truncated files of undone saves, which would have delayed the job. False: it has none."""
    torn = []
    with contextlib.suppress(NoSuchFile):
        reports = wait.ask(UnsavedRequest(ASIDE.encode())).unsaved
        torn = [one for one in reports if one.state == "skipped" and TORN in one.reason]
        for report in torn:
            wait.ask(PersistRequest(os.fsencode(path_of(report.key))))
    return bool(torn)


def unsaved(run: RunDir, wait: UploadWait | None = None) -> Iterator[UnsavedReport]:
    request = UnsavedRequest()
    while True:
        answer = ask_worker(run, request) if wait is None else wait.ask(request)
        yield from (report for report in answer.unsaved if report.state != "skipped")
        if not answer.next_cookie:
            return
        request.after_cookie = answer.next_cookie
