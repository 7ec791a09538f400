"""Unmounts a job's mount, and frees its memory.

Invariant: the files of a mount with an object store are erased only if the store has all that the rules allow.
"""

import contextlib
import os
import shutil

from fs import presence
from fs.errors import CkptfsError
from mount import lifecycle
from mount.config import active
from mount.run.node.places import has_etcd_data, remove_default_mountpoint, state_directory
from mount.system.run_dir import RunDir

EXIT_S = 30.0  # for the supervisor, which may have to hand its member of etcd over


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
    if presence.exists(run.path / "lock"):
        remove_default_mountpoint(run)
        lifecycle.discard_arena(run)
    shutil.rmtree(state_directory(run), ignore_errors=True)


def erase_if_uploaded(run: RunDir) -> bool:
    """Frees the memory of an earlier job unless it has files for the store. Returns whether it has done so."""
    try:
        if run.has_data() and not _is_uploaded(run):
            return False
    except CkptfsError, OSError:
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
