"""`ckptfs status` on a store without a mount, or on a directory above several.

Invariant: it calls nothing safe, because a job may have saved since its last report.
"""

import os
import shlex
import time
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from fs.checkpoints.kinds import LOG, kind_of
from fs.checkpoints.names import recognise
from fs.errors import CkptfsError
from fs.safety_times import BEAT_S
from mount.cli.checkpoints.mount_view import key_of
from mount.cli.checkpoints.run_status import RunStatus, file_status, run_status
from mount.console.output import (
    JOB_RAM,
    age_text,
    duration_text,
    print_json,
    print_table,
    say_warnings,
    say_wrapped,
    size_text,
)
from mount.login.job import POLL_S, JobSight, JobWatch, has_direct_job, read_job
from mount.login.places import NOT_ALL, bucket_store, plain_store, stores_below
from mount.login.store import PlainStore, UnmountedStore
from mount.protocol.calls import path_of

NAMES_LISTED = 3


def show_directory(path: str, *, as_json: bool) -> bool:
    """Prints the status of the runs at or below a path. Returns False if there is no store. Raises CkptfsError."""
    own = bucket_store(path) or plain_store(path)
    roots, is_complete = stores_below(path)
    if own is None and not roots:
        return False
    stores = list(map(PlainStore, roots))
    _watch_silent([*stores, own] if isinstance(own, PlainStore) else stores)
    runs = [(store, _examine(store, ".")) for store in stores]
    document: dict[str, Any] = {"path": path, "state": "directory"}
    if own is not None:
        status = _examine(own, relative := own.relative(path))
        document |= _as_json(own, relative, status)
        if not as_json:
            _print_run(path, own, key_of(relative), status)
    if as_json:
        print_json(document | {"runs": [_as_json(store, ".", one) for store, one in runs]})
    elif runs:
        rows = [_row(Path(os.path.realpath(path)), *run) for run in runs]
        print_table(("run", "job", "age", "in the store", "pending"), rows, heading="run")
    say_warnings([f"{path}: {NOT_ALL}"] if runs and not is_complete else [])
    return True


def _watch_silent(stores: list[PlainStore]) -> None:
    """Finds the jobs that seem silent only because their clock differs from ours."""
    silent = [store for store in stores if store.job.state == "silent" and store.job.pulse]
    if silent:
        time.sleep(BEAT_S + POLL_S)
    for store in silent:
        watch = JobWatch(store.job, 0)
        watch.add(read_job(store.root), 0)
        store.job = watch.job._replace(is_alive=watch.has_changed)


def _examine(store: UnmountedStore, relative: str) -> RunStatus:
    is_file = store.kind_at(relative) == "file"
    try:
        examine = file_status if is_file else partial(run_status, has_store=True)
        status = examine(store, relative)
    except CkptfsError as error:
        return RunStatus(problems=[f"cannot examine the files: {error}"])
    if not status.exists:
        status.problems.append("no such directory or file")
    if store.intents and store.job.state != "running":
        remedy = "the next mount finishes it"
        if isinstance(store, PlainStore):
            command = f"ckptfs run --over {shlex.quote(str(store.root))} -- true"
            remedy = f"the next job finishes it, or: {command}"
        status.problems.append(f"an upload was interrupted, so files may be of two saves; {remedy}")
    return status


def _as_json(store: UnmountedStore, relative: str, status: RunStatus) -> dict[str, Any]:
    return {
        "store": store.mountpoint(),
        "job": store.job.as_json(key_of(relative)),
        "run": {"in_store": msgspec.to_builtins(status.in_store), "problems": status.problems},
    }


def _print_run(path: str, store: UnmountedStore, key: str, status: RunStatus) -> None:
    job, stored = store.job, "no complete save"
    if save := status.in_store:
        stored = f"{save.title}, {age_text(save.saved_ns)} ago, {size_text(status.size_bytes)}"
        home = os.path.dirname(save.path) if save.numbers else save.path
        if not status.is_file and (folder := os.path.relpath(home or ".", path_of(key))) != ".":
            stored += f", in {folder}/; `ckptfs ls` shows the newest save of each directory"
    is_bare = job.state == "unknown" and store.was_never_mounted()
    text = "no job has had a mount here" if is_bare else job.describe()
    if isinstance(store, PlainStore) and has_direct_job(store.root):
        text = (
            f"{text}; " * (job.state not in ("ended", "unknown"))
            + "a job is running without a mount"
        )
    say_wrapped(f"{path}: {text}", "" if job.state in ("running", "ended") else "yellow")
    say_wrapped(f"in the store     {stored}")
    if job.state != "ended" and not is_bare:
        say_wrapped(f"pending uploads  {_pending_text(job, key)}")
    if job.pulse and job.may_lack_saves(key):
        say_wrapped(JOB_RAM)
    for problem in (*status.problems, *job.warnings):
        say_wrapped(f"warning: {problem}", "yellow")


def _row(top: Path, store: PlainStore, status: RunStatus) -> list[str]:
    job = store.job
    has_problems = bool(status.problems or job.warnings)
    return [
        str(store.root.relative_to(top)),
        job.state + ", with warnings" * has_problems,
        "" if (age_s := job.age_s) is None else duration_text(age_s),
        status.in_store.title if status.in_store else "-",
        "" if job.state == "ended" else _pending_text(job, "."),
    ]


def _pending_text(job: JobSight, key: str) -> str:
    if job.pulse is None:
        return "unknown"
    if not job.may_lack_saves(key):
        return "no save"
    changes = [change for change in job.pending(key) if kind_of(change.key) is not LOG]
    changes.sort(key=lambda change: -change.size_bytes)
    entries = (group.entry if (group := recognise(one.key)) else one.key for one in changes)
    if not (names := list(dict.fromkeys(entries))):
        return "some changes of the job"
    more = " and more" * (len(names) > NAMES_LISTED or not job.knows_pending)
    size = size_text(sum(change.size_bytes for change in changes))
    return f"changes of {', '.join(names[:NAMES_LISTED])}{more} ({size})"
