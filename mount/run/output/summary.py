"""The lines with which `ckptfs run` starts and ends."""

import contextlib
import os
import threading
import time
from pathlib import Path

from fs.checkpoints.names import recognise
from fs.errors import CkptfsError
from fs.storage.directory.store import DirectoryStore
from fs.storage.store_size import is_large_directory
from mount.cli.status import report_of
from mount.config.settings import Settings
from mount.console.output import count_text, size_text
from mount.protocol.calls import ask_worker, path_of
from mount.protocol.requests import CheckpointsRequest, TopRequest
from mount.run.uploading.drain import unsaved
from mount.system.preload import has_lane
from mount.system.run_dir import RunDir

SEARCH_S, HURRIED_SEARCH_S = 10.0, 1.0
MANIFEST_S, POLL_S = 5.0, 0.1


def start_line(
    run: RunDir, settings: Settings, directory: Path, nodes: int, *, preloads: bool
) -> str:
    """Describes a job's mount. *directory*: where its command sees it."""
    report = report_of(run)
    size = size_text(report.get("arena", {}).get("size_bytes")) or "an unknown amount"
    line = f"serving {directory} on {count_text(nodes, 'node')}, with up to {size} of memory"
    lane = report.get("lane", "unknown")
    if lane != "passthrough" and preloads and has_lane(run.arena):
        lane = "direct"
    line += f"{' each' * (nodes > 1)} (I/O path: {lane})"
    if settings.durable and str(directory) != settings.store_directory:
        line += f"; the store is {settings.durable}"
    if settings.read_only:
        return f"{line}; read-only"
    replicas = min(settings.replicas, nodes - 1)
    copies = count_text(replicas, "replica") if replicas else "no replica"
    upload = "uploaded in the background" if settings.durable else "not uploaded"
    return f"{line}; saves get {copies} and are {upload}" + ", unless a rule differs" * bool(
        settings.rules
    )


def is_unwritten(run: RunDir) -> bool:
    """Returns whether it is certain that no file was written on this node, and that no node has anything to upload."""
    report = report_of(run, TopRequest())
    if "activity" not in report or report["worker_restarts"]:
        return False  # a new worker counts from zero
    uploads = report["durable"] or {}
    has_uploads = uploads.get("pending_objects") or uploads.get("written_objects")
    return not (report["activity"]["saved_bytes"] or report["saving"] or has_uploads)


def unwritten_line(run: RunDir, directory: Path) -> str:
    """Says that a job has written nothing. That is a warning unless it has read files, as an evaluation does."""
    line = f"nothing was written through the mount at {directory}"
    if report_of(run, TopRequest()).get("activity", {}).get("loaded_bytes"):
        return line
    return f"warning: {line}; if the job saves checkpoints, give it that path ($CKPTFS_DIR)"


def restart_line(run: RunDir, command: str) -> str:
    """Says what a failed job leaves to its next start. *command* uploads that."""
    remedy = f"in RAM for the restart; if no job follows, run: {command}"
    answers = [f"the newest changes may not be in the store, and stay {remedy}"]

    def search() -> None:
        with contextlib.suppress(CkptfsError, OSError):
            if not (left := list(unsaved(run))):
                answers.append(f"no upload is pending, and the files stay {remedy}")
                return
            newest = max(left, key=lambda change: (change.size_bytes > 0, change.since_ns))
            size = size_text(sum(change.size_bytes for change in left))
            changes = f"{count_text(len(left), 'change')} ({size}, the newest: {newest.key})"
            answers.append(f"not in the store: {changes}; the files stay {remedy}")

    # only the elected node knows the uploads, and it may be dead
    thread = threading.Thread(target=search, daemon=True)
    thread.start()
    thread.join(HURRIED_SEARCH_S)
    return answers[-1]


def stored_line(run: RunDir, settings: Settings, began_ns: int, *, is_uploaded: bool) -> str:
    """Names the newest complete checkpoint in the store. *is_uploaded*: the store has all changes."""
    store = (settings.store_directory or settings.durable).rstrip("/")
    answers = [f"unknown; look into {store}"]

    def search() -> None:
        with contextlib.suppress(CkptfsError, OSError):
            # a search would import data sets, and the runs of other jobs
            is_large = settings.store_directory and is_large_directory(DirectoryStore(store))
            if not (home := _last_home(run, MANIFEST_S * is_uploaded) if is_large else "."):
                return
            newest, more_files = _newest_stored(run, home, began_ns, searches=not is_large)
            paths = [f"{store}/{path}" for path in newest]
            if settings.store_directory and not all(map(os.path.lexists, paths)):
                return  # the user has just moved or deleted it
            if more_files:
                paths[0] += f" and {count_text(more_files, 'more file')}"
            if paths:
                answers.append("; the last save of this job has ".join(paths))
            elif is_uploaded and not is_large:
                # otherwise the store can have a checkpoint that the job has deleted
                answers.append(f"none that ckptfs recognises as complete in {store}")

    # it reads files, which may be only in a store that does not answer
    thread = threading.Thread(target=search, daemon=True)
    thread.start()
    thread.join(SEARCH_S)
    return f"newest durable checkpoint: {answers[-1]}"


def _last_home(run: RunDir, wait_s: float) -> str:
    """Returns the directory of the series that this job has stored last, or "". Waits *wait_s* for its manifest."""
    end_s = time.monotonic() + wait_s
    while True:
        kept = ask_worker(run, CheckpointsRequest(b"", timeout_s=0, with_tiers=True)).kept
        if time.monotonic() >= end_s or not any(saves.uploading_ns for saves in kept):
            break
        time.sleep(POLL_S)
    _, key = max(
        ((one.stored.saved_ns, one.stored.key or one.key) for one in kept), default=(0, "")
    )
    if not key:
        return ""
    group = recognise(key)
    return path_of(os.path.dirname(key) if group is None else group.directory) or "."


def _newest_stored(
    run: RunDir, home: str, began_ns: int, *, searches: bool
) -> tuple[list[str], int]:
    """Returns the stored save that `ckptfs status HOME` names, and a file of the job's last if that is another one.

    Also returns `more_files` of that save: optimizer.pt alone is no checkpoint.
    """
    from mount.cli.checkpoints.run_status import run_status  # slow to import

    status = run_status(run, home, has_store=True, searches=searches, vouches=False)
    if (save := status.in_store) is None:
        return [], 0
    # under fixed names, the path is that of the directory
    name = "" if save.numbers else os.path.basename(save.name)
    paths = [os.path.normpath(os.path.join(save.path, name))]
    if save.saved_ns < began_ns:  # step_900 of an earlier run, beside the job's step_2
        kept = ask_worker(run, CheckpointsRequest(b"", timeout_s=0, with_tiers=True)).kept
        own = sorted((one.stored.saved_ns, one.stored.key) for one in kept)
        paths += [path_of(key) for saved_ns, key in own[-1:] if saved_ns >= began_ns]
    return paths, save.more_files
