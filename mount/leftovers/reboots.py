"""Brings the only copies of an ended mount over a reboot (mount.system.disk_copy). Slow to import.

Invariants:
- After a reboot, the run directory is as after an unmount, except that it lacks large files which the store has.
- A copy that a mount has gone on from returns only as an aside (mount.leftovers.rescue).
- The arenas that a mount has set aside go with it. A job is copied only after a failed upload, and alone.
- If the disk does not take the files, they stay in RAM, and the caller gets their names.
"""

import contextlib
import json
import logging
import os
import shutil
import sys
import syslog
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from fs import presence
from fs.errors import CkptfsError
from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys
from fs.syscalls import exit_with_parent
from fs.types import ROOT_INO
from mount.config import active
from mount.daemon.supervision import units
from mount.leftovers.rescue import free_stored
from mount.leftovers.unmounted import ERRORS, how_to_free, opened
from mount.lifecycle import unused_aside
from mount.monitoring import log_format
from mount.monitoring.system_log import say_lasting
from mount.pending_uploads import pending_in
from mount.system import arena, disk_copy, memory
from mount.system.run_dir import ASIDE, RunDir
from mount.system.shared_state import EARLIER_STATE, RESCUE_FILE
from replicator.writeback.leftover_files import LeftoverFiles
from replicator.writeback.rescue import recorded_versions

log = logging.getLogger("ckptfs.drain")

MAX_NAMED = 5000  # journald drops the lines of a service beyond 10,000 in 30 s


class DiskOutcome(NamedTuple):
    """The fate of the only copies *keys* of a run directory. *problem*: why they are not on the disk, or ""."""

    run: RunDir
    keys: list[str]
    problem: str

    def describe(self) -> str:
        if self.problem:
            remedy = f"make room or set {disk_copy.VARIABLE}"
            if self.run.is_of_job():
                remedy = f"upload them now, and for later jobs {remedy}"
            else:
                remedy += f", and run `ckptfs umount {self.run.name}`"
            text = f"cannot write the files of {self.run.name} to the disk: {self.problem}"
            return f"{text}; a reboot loses them, so {remedy}"
        place = disk_copy.place_of(self.run.path)
        return f"the files that have no other copy are also in {place}, so they survive a reboot"


def save(run: RunDir, *, is_locked: bool = False) -> Iterator[DiskOutcome]:
    """Copies an ended mount and its asides to the disk, if they have only copies. *is_locked*: by the supervisor."""
    for path in disk_copy.not_copied(run.path):
        each = RunDir(path.name, path.parent)
        with contextlib.ExitStack() as stack:
            if not (is_locked and each.name == run.name):
                if (lock_fd := each.lock()) is None:
                    continue  # it is mounted
                stack.callback(os.close, lock_fd)
            if outcome := save_one(each):
                yield outcome


def save_one(run: RunDir) -> DiskOutcome | None:
    """Copies a run directory that the caller has reserved. Returns None if a reboot would lose nothing."""
    keys: list[str] = []
    with contextlib.ExitStack() as stack:
        database, stored = run.path / disk_copy.INDEX, set[Path]()
        with contextlib.suppress(*ERRORS):  # a damaged or outdated arena is copied as it is
            index = stack.enter_context(opened(run, as_copy=True, locks=False))
            # all nodes of a job lose their RAM, with its replicas and its etcd
            if (only := [] if run.is_of_job() else _only_copies(run, index)) is None:
                disk_copy.remove(run.path)
                return None
            keys = only
            if index.path != database and active.read(run).settings.durable:
                stored, database = LeftoverFiles(run.arena, index, None).forget_stored(), index.path
        try:
            disk_copy.write(run.path, database, stored)
        except OSError as error:
            return DiskOutcome(
                run, keys, f"{error.filename or disk_copy.place_of(run.path)}: {error.strerror}"
            )
    return DiskOutcome(run, keys, "")


def _only_copies(run: RunDir, index: Index) -> list[str] | None:
    """Returns the paths that a reboot would lose, as far as they are known; None if it would lose nothing."""
    settings = active.read(run).settings
    if not (settings.durable or settings.cluster):
        index.index_names()
        paths, attrs = ObjectKeys(index), list(index.regular_files())
        keys = [key for attr in attrs for key in paths.keys(attr.ino)]
        return None if index.is_empty(ROOT_INO) else keys
    # no job resumes from the files that a stop without etcd has rescued into the store
    is_aside = presence.exists(run.path / RESCUE_FILE)
    if is_aside or recorded_versions(index):
        files = LeftoverFiles(run.arena, index, None)
        left = [one for one in files.versions() if not files.is_stored(one)]
        return [key for one in left for key in one.keys] if left or is_aside else None
    pending = pending_in(run, index)
    reports = [] if pending is None else [*pending.unsaved, *pending.skipped]
    return [report.key for report in reports] or None


def restore(run: RunDir, on_progress: Callable[[], None], *, sets_aside: bool = False) -> list[str]:
    """Loads the copies of a mount or job and of its asides into RAM. Returns warnings. Raises CkptfsError.

    *sets_aside*: the mount starts empty, so it can do without its copy.
    """
    warnings = []
    for place in disk_copy.copies_in(run.path.parent):
        each = RunDir(place.name, run.path.parent)
        is_aside = each.name.startswith(run.name + ASIDE)
        if not (is_aside or each.name == run.name) or each.has_data():
            continue
        is_job = RunDir(place.name, place.parent).is_of_job()
        try:
            if (is_used := disk_copy.is_used(place)) and not is_aside:
                name, is_aside = unused_aside(each).name, True
                disk_copy.rename(each.path, name)
                each, place = RunDir(name, run.path.parent), place.with_name(name)
            if damaged := _restore_one(each, on_progress):
                warnings.append(
                    f"{place}: the disk has damaged {len(damaged)} of its files; they give I/O errors, unless they "
                    "have another copy"
                )
            if is_used and each.has_data() and not is_job:  # a job has mount.run.leftovers
                free_stored(each)  # the status shows its warning
        except (CkptfsError, OSError) as error:
            text = f"cannot load the files that the last stop has left in {place}: {error}"
            if not (is_aside or sets_aside):
                remedy = "to start empty and keep them, pass --set-aside"
                raise CkptfsError(
                    f"{text}; {how_to_free(each).strip() if is_job else remedy}"
                ) from None
            warnings.append(f"{text}; {how_to_free(each).strip()}" if is_aside else text)
    return warnings


def _restore_one(run: RunDir, on_progress: Callable[[], None]) -> list[str]:
    run.make()
    if (lock_fd := run.lock()) is None:
        return []  # another command mounts it
    try:
        if run.has_data():
            return []
        if os.getuid() == 0:
            arena.mount(run.path, memory.memory_limit_bytes())  # a mount sets its own size
        try:
            return disk_copy.read(run.path, on_progress)
        except BaseException:
            for directory in (run.arena, run.index, run.path / EARLIER_STATE):
                shutil.rmtree(directory, ignore_errors=True)
            raise
    finally:
        os.close(lock_fd)


def main() -> int:
    """Runs `save` for a supervisor that exits, or for a worker before umount(8). The first argument names both."""
    arguments = json.loads(sys.argv[1])
    exit_with_parent(arguments["supervisor_pid"])
    path = Path(arguments["run_dir"])
    run = RunDir(path.name, path.parent)
    log_format.configure(arguments["settings"], "supervisor")
    for outcome in save(run, is_locked=True):
        lines, level, priority = [outcome.describe()], logging.INFO, syslog.LOG_NOTICE
        if outcome.problem:
            state = "lost at this shutdown" if units.is_shutting_down() else "only in RAM"
            lines[:0] = [f"{state}: {key}" for key in outcome.keys[:MAX_NAMED]]
            level, priority = logging.ERROR, syslog.LOG_ERR
        for line in lines:
            say_lasting(log, run, level, line, priority)
    if arguments.get("is_mounted"):  # the unmount may fail, and the mount go on
        disk_copy.mark_used(run.path)
    return 0
