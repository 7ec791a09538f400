"""Finds the RAM of a store's last start on this node by that store, whatever name and path the start has used.

Invariants:
- Only this user's run directories of `ckptfs run` are taken, and only with the locks that their job has held.
- Afterwards the RAM has the name and the path of this start. The usual checks decide whether it counts.
- The copy on the disk of a start whose upload has failed takes the place of its RAM (mount.leftovers.reboots).
- The store of another job may hang, so its path is resolved only if its recorded inode is that of this store.
"""

import contextlib
import os
import time
from functools import partial

from fs.safety_times import CLAIM_S
from mount.config import active
from mount.config.settings import ConfigError, Settings
from mount.lifecycle import MountBusy
from mount.run.leftovers.leftovers import retire
from mount.run.node import opening, places, unmounting
from mount.run.node.job_mark import JobMark, inode_of
from mount.run.node.processes import POLL_S, pause_start
from mount.system import disk_copy
from mount.system.run_dir import ASIDE, RunDir, is_valid_name


def last_start(own: RunDir, settings: Settings) -> RunDir | None:
    """Returns the run directory of the last job that has written to this store. That job may still run."""
    if not settings.durable or settings.read_only:
        return None
    if _has_store(own, settings):
        return own
    starts = []
    with contextlib.suppress(OSError):
        for name in filter(is_valid_name, os.listdir(own.path.parent)):
            run = RunDir(name, own.path.parent)
            with contextlib.suppress(OSError):  # it is being freed
                if ASIDE not in name and _has_store(run, settings):
                    starts.append((run.job_mark.stat().st_mtime_ns, name))
    return RunDir(max(starts)[1], own.path.parent) if starts else None


def _has_store(run: RunDir, settings: Settings) -> bool:
    if not (run.is_own() and run.is_of_job()):
        return False
    try:
        before = active.read(run).settings
    except ConfigError:
        return False
    if before.read_only or not run.has_data():
        return False
    is_spelled_alike = places.store_name(before) == places.store_name(settings)
    if not (before.store_directory and settings.store_directory):
        return is_spelled_alike
    if not (inode := JobMark.read(run).store_inode):
        return is_spelled_alike
    if inode != inode_of(settings.store_directory):
        return False  # a symlink leads elsewhere now, or the directory was replaced
    return os.path.realpath(before.store_directory) == os.path.realpath(settings.store_directory)


def copied_starts(own: RunDir, settings: Settings) -> list[RunDir]:
    """Returns the jobs with this store or name that have left a copy on the disk. Raises OSError."""
    found = [] if settings.read_only else disk_copy.copies_in(own.path.parent)
    names = {
        copy.name.partition(ASIDE)[0]
        for copy in (RunDir(place.name, place.parent) for place in found)
        if _has_store(copy, settings) or (copy.name == own.name and copy.is_of_job())
    }
    return [RunDir(name, own.path.parent) for name in sorted(names)]


def load_copies(own: RunDir, settings: Settings) -> None:
    """Brings the RAM of earlier starts back that the site has erased. Raises CkptfsError, OSError."""
    disk_copy.erase_unfinished(own.path.parent)
    for run in copied_starts(own, settings):
        from mount.leftovers.reboots import restore  # slow to import

        opening.warn(restore(run, partial(pause_start, 0)))


def take_ram(own: RunDir, settings: Settings, patience_s: float = CLAIM_S) -> None:
    """Moves the files of the last start to the reserved name *own*, if its job has ended. Raises CkptfsError, OSError.

    *patience_s*: for the end of that job.
    """
    load_copies(own, settings)
    deadline_s = time.monotonic() + patience_s
    while (last := last_start(own, settings)) is not None and last is not own:
        with places.reserved(last, max(0, deadline_s - time.monotonic())):
            if not last.is_live():  # its daemons can outlive `ckptfs run`
                if _has_store(last, settings):  # unless it has uploaded its files meanwhile
                    _rename(last, own)
                continue
        if time.monotonic() >= deadline_s:
            raise MountBusy(
                f"{settings.durable}: the mount {last.name} of an earlier job on this node still has that store, and "
                f"maybe newer files; run `ckptfs umount {last.name}`, and start again"
            )
        pause_start(POLL_S)
    if last is not None and active.read(own).settings.durable != settings.durable:
        unmounting.unmount(own)
        _respell(own, settings.durable)


def _rename(last: RunDir, own: RunDir) -> None:
    from mount.run.restart.surviving import retire_state  # slow to import

    unmounting.unmount(own)
    retire(own)  # the name may have served another store
    own.log.unlink(missing_ok=True)  # of a failed mount
    unmounting.unmount(last)
    places.remove_default_mountpoint(last)
    retire_state(last)  # so that its etcd moves along
    if os.path.exists(last.path / disk_copy.MARK):
        disk_copy.rename(last.path, own.name)
    last.path.rename(own.path)


def _respell(run: RunDir, url: str) -> None:
    """Records another URL of the same store."""
    from fs.metadata.store_identity import rename_store  # slow to import
    from fs.storage.options import S3Options, open_store
    from mount.leftovers.unmounted import ERRORS, opened

    with contextlib.suppress(*ERRORS), opened(run) as index:  # otherwise the start is cold
        options = S3Options(**active.read(run).settings.s3)
        rename_store(index, open_store(url, options).describe())
        active.save_store(run, url)
