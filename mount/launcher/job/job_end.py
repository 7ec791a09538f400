"""Ends a node's part in a job after its command."""

from __future__ import annotations

import time
from pathlib import Path

from fs.errors import CkptfsError
from fs.storage.base import ObjectStore
from mount.cli.output import count_text, say_error, say_some, say_warnings
from mount.cli.report.last_line import last_line
from mount.cli.unsaved import unsaved_line
from mount.launcher.job import ending, summary
from mount.launcher.job.job_mount import JobMount
from mount.launcher.job.relay import Relay
from mount.launcher.job.team import Team


def finish(
    mount: JobMount,
    team: Team | None,
    store: ObjectStore | None,
    relay: Relay,
    directory: Path,
    began_ns: int | None,
) -> bool:
    """Uploads and unmounts. Returns whether the object store has the files.

    *directory*: where the command has seen the mount. *began_ns*: its start, on the node that sums the job up.
    """
    time.sleep(ending.POLL_S)  # the worker learns how the last writers have ended
    relay.note_ending()
    is_unwritten = not mount.settings.read_only and summary.is_unwritten(mount.run)
    if team is not None:
        if is_unwritten:
            team.note_unwritten()
        team.await_commands()
        is_unwritten = team.is_unwritten()
    if mount.is_deleted():
        say_error(mount.run.deleted_text())
        try:
            mount.close_deleted()
        except (CkptfsError, OSError) as error:
            say_warnings([f"cannot clean up {mount.path}: {error}"])
        return False
    problem, left = "", []
    try:
        if mount.uploads and (left := ending.upload_rest(mount.run, mount.settings.umount_drain_s)):
            problem = f"{count_text(len(left), 'change', 'is')} not uploaded"
    except CkptfsError as error:
        problem = f"cannot upload the remaining files: {error}"
    relay.finish(has_failed=bool(problem))
    if problem:
        fate = "the files stay in RAM"
        if team is None:
            fate += ", and the next `ckptfs run` on this node continues the upload"
        say_error(f"{mount.settings.durable}: {problem}; {fate}")
        say_some([unsaved_line(report) for report in left])
    costs = last_line(mount.run, mount.settings, began_ns) if began_ns and not problem else ""
    if began_ns and is_unwritten and not problem:
        say_error(summary.unwritten_line(mount.run, directory))
    if began_ns and mount.uploads:
        say_error(summary.stored_line(mount.run, mount.settings, began_ns, is_uploaded=not problem))
    if team is not None:
        team.await_uploads()
    is_last = team is None or team.is_last()
    try:
        mount.close(erase=not problem, owned=store if is_last and not problem else None)
    except (CkptfsError, OSError) as error:
        say_warnings([f"cannot clean up {mount.path}: {error}"])
    if costs:
        say_error(costs)
    return not problem
