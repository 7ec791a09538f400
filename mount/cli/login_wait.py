"""`ckptfs wait` on a directory store without a mount.

Invariant: while a job runs, a wait succeeds only on a look of that job that began after the wait.
"""

import contextlib
import math
import os
import time
from collections.abc import Collection, Sequence
from pathlib import Path

from fs.checkpoints.judge import judge_file
from fs.checkpoints.kinds import LOG, WEIGHTS, kind_of
from fs.errors import CkptfsError
from fs.storage.base import HIDDEN
from fs.storage.directory.attributes import is_plain
from mount.cli.checkpoints.finder import Directory
from mount.cli.checkpoints.mount_view import key_of
from mount.console.output import say_remark
from mount.login.job import POLL_S, JobWatch, has_direct_job, read_job
from mount.login.places import stores_below
from mount.login.store import PlainStore
from mount.protocol.answers import MAX_LISTED, UnsavedReport, WaitAnswer
from mount.protocol.errors import Denied, NoSuchFile
from mount.system.descriptors import written_files
from mount.system.exit_status import EXIT_CANNOT_TELL

MIN_WAIT_S = 20.0  # for the job's first answer, even if the timeout is shorter
EXAMINE_S = 5.0
WRITTEN_BACK_S = 3600.0  # the kernel has long written out a file of this age


class JobLost(CkptfsError):
    """The job has ended without saying whether a path is uploaded."""

    exit_status = EXIT_CANNOT_TELL


def _unconfirmed(key: str, reason: str) -> list[UnsavedReport]:
    return [UnsavedReport(key, 0, 0, "unconfirmed", reason)]


def outstanding(watch: JobWatch, key: str, links: Collection[str] = ()) -> list[UnsavedReport]:
    """Returns why a running job does not confirm a key, and the symlinks that lead to it; [] if it does. Pure."""
    job = watch.job
    if job.pulse is None:
        return _unconfirmed(
            key, f"{job.name} writes no heartbeat that lists its uploads, so it must end first"
        )
    if watch.fresh_ns is None:
        return _unconfirmed(key, f"{job.name} has not reported since the wait began")
    changes = [change for one in (key, *links) for change in job.pending(one)]
    if changes or job.knows_pending:
        reason = f"only {job.name} has this version"
        return [UnsavedReport(one.key, one.size_bytes, 0, one.state, reason) for one in changes]
    # A colleague learns no names, only how far the uploads have come.
    since_ns = job.pulse.waiting_since_ns
    if kind_of(key) is LOG or (since_ns is not None and since_ns <= watch.fresh_ns):
        return _unconfirmed(key, f"{job.name} has not uploaded all its earlier changes")
    return []


class PlainWait:
    """Waits for paths in *stores*. Raises CkptfsError, OSError."""

    def __init__(self, stores: Sequence[PlainStore], *, quiet: bool) -> None:
        self._began_s = time.monotonic()
        self._watches = {store.root: JobWatch(store.job, self._began_s) for store in stores}
        self._quiet = quiet

    def wait(self, root: Path, path: str, deadline_s: float | None) -> WaitAnswer:
        watch, has_told = self._watches[root], self._quiet
        deadline_s = math.inf if deadline_s is None else deadline_s
        for inner in stores_below(path)[0]:
            if read_job(inner).state != "ended":
                raise CkptfsError(f"{path}: {inner} has a job of its own; wait for a path in that")
        while True:
            store = PlainStore(root)
            watch.add(store.job, time.monotonic())
            store.job = store.job._replace(
                is_alive=watch.fresh_ns is not None and not watch.is_over
            )
            if not (left := _left(store, path, watch)):
                if "CKPTFS_DIR" in os.environ:
                    _sync(path)
                return WaitAnswer()
            skipped = [change for change in left if change.state == "skipped"]
            is_early = time.monotonic() < self._began_s + MIN_WAIT_S
            may_answer = is_early and watch.fresh_ns is None and store.job.pulse is not None
            if skipped or (time.monotonic() >= deadline_s and not may_answer):
                counts = len(left) - len(skipped), len(skipped)
                return WaitAnswer((skipped or left)[:MAX_LISTED], *counts, timed_out=not skipped)
            if not (has_told or is_early):
                say_remark(f"ckptfs: waiting for {left[0].key}: {left[0].reason}")
                has_told = True
            time.sleep(EXAMINE_S if left[0].state == "incomplete" else POLL_S)


def _sync(path: str) -> None:
    """Writes out the files of a job without a mount. On Lustre, a closed file may be only in this node's page cache."""
    paths = [path, os.path.dirname(os.path.realpath(path))]
    for top, folders, names in os.walk(path):
        folders[:] = [name for name in folders if name != HIDDEN]
        paths += [os.path.join(top, name) for name in (*names, *folders)]
    for entry in paths:
        with contextlib.suppress(FileNotFoundError, PermissionError):
            is_file = os.path.isfile(entry)
            if (is_file or os.path.isdir(entry)) and time.time() - os.stat(
                entry
            ).st_ctime < WRITTEN_BACK_S:
                fd = os.open(entry, os.O_RDONLY)
                try:
                    os.fsync(fd)
                except OSError:
                    if is_file:  # some filesystems cannot sync a directory
                        raise
                finally:
                    os.close(fd)


def _left(store: PlainStore, path: str, watch: JobWatch) -> list[UnsavedReport]:
    job, relative = store.job, store.relative(path)
    key, links = key_of(relative), _links_to(store, path)
    # inside such a job, the wait would be for itself
    if (
        "CKPTFS_DIR" not in os.environ
        and has_direct_job(store.root)
        and _may_be_unfinished(store, relative)
    ):
        return [UnsavedReport(key, 0, 0, "incomplete", "a job without a mount may still write it")]
    if "CKPTFS_DIR" in os.environ and _is_written_here(os.path.realpath(path)):
        return [UnsavedReport(key, 0, 0, "writing", "a process on this node is writing it")]
    state = "ended" if job.state == "unknown" and store.was_never_mounted() else job.state
    if state == "unknown":
        # NFS can fail the read of a claim that is just being renewed
        if watch.is_over or not (watch.has_changed or os.access(store.path / "owner", os.R_OK)):
            raise JobLost(f"{path}: {job.describe()}; wait inside the job")
        return _unconfirmed(key, job.describe())
    if state == "ended" and not store.intents:
        try:
            os.stat(path)
        except FileNotFoundError as error:
            raise CkptfsError(
                f"{path}: {error.strerror}, and no job is running there; wait again once one has started"
            ) from None
        if problem := _problem_of(store, relative):
            if _problem_of(store, relative, only_proof=True):
                raise CkptfsError(f"{path}: not complete, and its job has ended: {problem}")
            # a final save may lack the optimizer on purpose
            say_remark(f"warning: {path} may not be complete: {problem}")
        return []
    if watch.is_over:
        # step_5 is written once. Of last.pt or a whole run, the job may have had a newer version.
        if links or job.may_lack_saves(key) or _problem_of(store, relative) != "":
            raise JobLost(
                f"{path}: cannot tell whether it is uploaded: {job.describe()}; restart the job, or take the "
                "checkpoint that `ckptfs latest` names"
            )
        return []
    if left := outstanding(watch, key, links):
        return left
    try:
        os.stat(path)
    except FileNotFoundError:
        return _unconfirmed(key, "it is not in the directory yet")
    problem = _problem_of(store, relative)
    return [UnsavedReport(key, 0, 0, "incomplete", problem)] if problem else []


def _is_written_here(real: str) -> bool:
    """Returns whether a file is open, or weights in a directory. A job's other outputs stay open until its end."""
    files = written_files(filter(str.isdigit, os.listdir("/proc")), real)
    return any(
        kind_of(file.path) is WEIGHTS or (file.path == real and kind_of(real) is not LOG)
        for file in files
    )


def _may_be_unfinished(store: PlainStore, relative: str) -> bool:
    """Returns False for a complete numbered checkpoint, for an uploaded file, and for other directories."""
    if not os.path.exists(path := store.local_path(relative)):
        return store.job.state != "running"  # else that job may tell why
    if (problem := _problem_of(store, relative)) is not None or not os.path.isfile(path):
        return bool(problem)
    return is_plain(store.objects.head(key_of(relative)).etag)


def _links_to(store: PlainStore, path: str) -> list[str]:
    """Returns the keys of the symlinks in the store that a path names: `latest` for latest/model.pt."""
    links = filter(os.path.islink, (Path(path), *Path(path).parents))
    places = (Path(os.path.realpath(link.parent), link.name) for link in links)
    inside = (place for place in places if place.is_relative_to(store.root))
    return [key_of(str(place.relative_to(store.root))) for place in inside]


def _problem_of(store: PlainStore, relative: str, *, only_proof: bool = False) -> str | None:
    """Returns why a numbered checkpoint is not complete, or "". For another path: why it is torn, or None.

    *only_proof*: a difference from the previous checkpoints does not count.
    """
    parent, name = os.path.split(relative)
    with contextlib.suppress(NoSuchFile, Denied):
        directory = Directory(store, parent or ".")
        if candidate := next(directory.newest_first(only=name), None):
            if (checkpoint := directory.examine(candidate)).is_unknown:
                raise CkptfsError(f"{store.local_path(relative)}: {checkpoint.problem}")
            is_guess = checkpoint.problem == directory.missing_part(candidate)
            is_guess &= key_of(relative) not in store.facts.uncommitted
            return "" if only_proof and is_guess else checkpoint.problem
    return _why_torn(store.local_path(relative)) or None


def _why_torn(path: str) -> str:
    """Returns the proof that a file of weights is cut off, or ""."""
    if kind_of(path) is WEIGHTS and os.path.isfile(path):
        with contextlib.suppress(OSError), open(path, "rb", buffering=0) as file:
            fd = file.fileno()
            size = os.fstat(fd).st_size
            verdict = judge_file(
                path, size, lambda at, length: os.pread(fd, min(length, size), min(at, size))
            )
            return verdict.problem if verdict.is_proof else ""
    return ""
