"""Uploads what is left of a job, unmounts, and frees the memory.

Invariant: the files of a mount with an object store are erased only if the store has all that the rules allow.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator

from fs.errors import CkptfsError
from mount import lifecycle
from mount.cli.calls import ask_worker
from mount.config import active
from mount.launcher.job import monitors
from mount.launcher.job.places import has_etcd_data, remove_default_mountpoint, state_directory
from mount.launcher.job.processes import is_interrupted
from mount.protocol.answers import UnsavedReport
from mount.protocol.requests import CheckpointsRequest, DrainRequest, JobEndRequest, UnsavedRequest
from mount.system.run_dir import RunDir

DRAIN_S = 2.0  # of one request; then signals and the other nodes are checked
WRITERS_S = 10.0  # for child processes of the command that still have files open
MONITORS_S = 10.0  # then for all nodes to end them (mount.launcher.job.monitors)
POLL_S = 0.1
REPLICAS_S = 60.0  # other nodes may have no room for them
NO_QUORUM = "the job's etcd has lost its quorum"
EXIT_S = 30.0  # for the supervisor, which may have to hand its member of etcd over


def drain_once(run: RunDir) -> None:
    """Ends the delays of rules, and uploads for a short time. A node also tells the others that it leaves."""
    with contextlib.suppress(CkptfsError):
        ask_worker(run, DrainRequest(DRAIN_S))


def await_replicas(run: RunDir, timeout_s: float, is_wanted: Callable[[], bool]) -> int:
    """Waits until this node's closed files have their replicas. Returns the number of those that do not."""
    deadline_s, left = time.monotonic() + timeout_s, 0
    with contextlib.suppress(CkptfsError):
        while left := ask_worker(run, JobEndRequest("list_unreplicated")).unsaved_count:
            if time.monotonic() > deadline_s or not is_wanted() or is_interrupted(POLL_S):
                break
    return left


def upload_rest(
    run: RunDir, timeout_s: float, has_lost_etcd: Callable[[], bool] = lambda: False
) -> list[UnsavedReport]:
    """Uploads until the store has the files of all nodes. Returns those that it lacks. Raises CkptfsError."""
    with monitors.ended_after(run, WRITERS_S):
        return _upload(run, timeout_s, has_lost_etcd)


def _upload(
    run: RunDir, timeout_s: float, has_lost_etcd: Callable[[], bool]
) -> list[UnsavedReport]:
    began_s = time.monotonic()
    drain_once(run)
    with contextlib.suppress(
        CkptfsError
    ):  # waits for a recovery, whose changes the store needs too
        ask_worker(run, CheckpointsRequest(b"", timeout_s))
    while True:
        left: list[UnsavedReport] = []
        problem = None
        try:
            if next(unsaved(run), None) is not None:
                drain_once(run)
                left = list(unsaved(run))
            if not left:
                ask_worker(run, DrainRequest(DRAIN_S, confirm=True))  # also writes the manifests
                if not (left := list(unsaved(run))):
                    return []
        except CkptfsError as error:
            if not run.is_live():
                raise CkptfsError(f"the mount has ended early; see {run.log}") from error
            problem = error
        if has_lost_etcd():
            raise CkptfsError(NO_QUORUM)
        is_only_open = bool(left) and all(report.state == "writing" for report in left)
        limit_s = min(timeout_s, WRITERS_S + MONITORS_S) if is_only_open else timeout_s
        if time.monotonic() - began_s > limit_s or is_interrupted(POLL_S):
            if problem is not None:
                raise problem
            return left


def unsaved(run: RunDir) -> Iterator[UnsavedReport]:
    request = UnsavedRequest()
    while True:
        answer = ask_worker(run, request)
        yield from (report for report in answer.unsaved if report.state != "skipped")
        if not answer.next_cookie:
            return
        request.after_cookie = answer.next_cookie


def unmount(run: RunDir) -> None:
    """Unmounts, even if the mount is dead or in use. Its files stay. Raises CkptfsError."""
    if run.state() != "unmounted":
        with contextlib.chdir(os.getcwd()) if _has_directory() else contextlib.nullcontext():
            lifecycle.umount(
                run.mountpoint(),
                timeout_s=EXIT_S,
                force=True,
                discard=False,
                check_pending=False,
                disconnect=True,
            )


def _has_directory() -> bool:
    """Returns whether the working directory still exists. Options may name paths relative to it."""
    try:
        return os.access(os.getcwd(), os.X_OK)
    except OSError:
        return False


def erase(run: RunDir) -> None:
    """Frees the memory of an unmounted job. Raises CkptfsError."""
    if (run.path / "lock").exists():
        remove_default_mountpoint(run)
        lifecycle.discard_arena(run)
    shutil.rmtree(state_directory(run), ignore_errors=True)


def erase_if_uploaded(run: RunDir) -> bool:
    """Frees the memory of an earlier job unless it has files for the store. Returns whether it has done so."""
    try:
        if run.has_data() and not _is_uploaded(run):
            return False
    except (CkptfsError, OSError):
        return False
    erase(run)
    return True


def _is_uploaded(run: RunDir) -> bool:
    from mount.pending_uploads import find_pending_uploads  # slow to import

    settings = active.read(run).settings
    if not settings.durable:
        return True
    if settings.cluster:  # a node alone cannot prove that the store has its files
        paths = *run.arena.glob("data/*"), *run.arena.glob("held/*")
        return not (has_etcd_data(run) or any(path.lstat().st_size for path in paths))
    pending = find_pending_uploads(run)
    return pending is None or not pending.unsaved


def main() -> int:
    """Ends the mount that the first argument names, after `ckptfs run` was killed."""
    run = RunDir(sys.argv[1])
    try:
        settings = active.read(run).settings
        if run.is_live() and (settings.durable or settings.cluster):
            with contextlib.suppress(CkptfsError):
                ask_worker(run, DrainRequest())
        unmount(run)
        erase_if_uploaded(run)
    except CkptfsError:
        return 1
    return 0
