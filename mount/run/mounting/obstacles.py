"""Finds out why this node cannot mount over a directory. Each answer has the cause and the remedy, or is ""."""

import shlex
from pathlib import Path

from fs.errors import CkptfsError
from mount.run.leftovers import leftovers
from mount.run.node import places
from mount.system import arena, features, namespaces
from mount.system.quota import user_space
from mount.system.run_dir import RunDir, base_dir


def find_obstacle(directory: Path, name: str, *, in_cluster: bool, has_tasks: bool) -> str:
    """Call it before the first thread, and outside of the job's namespaces. *name*: of the mount."""
    if obstacle := features.obstacle(covers=True, has_tasks=has_tasks):
        if features.obstacle(covers=False):
            return str(obstacle)
        line = f"ckptfs run --durable {shlex.quote(str(directory))} -- COMMAND"
        return (
            f"{obstacle}; or let the job save to $CKPTFS_DIR, and mount through fusermount3: {line}"
        )
    run = RunDir(name, base_dir(namespaces.true_identity().uid))
    try:
        places.tasks_directory()
        if _why_no_room(run, in_cluster=in_cluster):
            leftovers.free_now(run)
        if in_cluster:
            from mount.forming.etcd.etcd_process import find_etcd  # slow to import

            find_etcd()
        return _why_no_room(run, in_cluster=in_cluster)
    except CkptfsError as error:
        return str(error)
    except OSError as error:
        return f"{run.path.parent} cannot be used ({error.strerror}); set CKPTFS_RUN_DIR to another tmpfs"


def _why_no_room(run: RunDir, *, in_cluster: bool) -> str:
    is_root = namespaces.true_identity().uid == 0  # its files get a tmpfs of their own
    needed_bytes = arena.MIN_FREE_BYTES * (not is_root) + arena.ETCD_START_BYTES * in_cluster
    if run.has_data():
        needed_bytes = 0  # it reuses the room of the last start, and adds only small files
    total_bytes, free_bytes = user_space(run.path.parent)
    if not total_bytes or free_bytes >= max(needed_bytes, 1 << 20):
        return ""
    return (
        f"only {free_bytes >> 20} MiB are free in {run.path.parent}, and ckptfs needs "
        f"{max(1, -(-needed_bytes >> 20))} MiB to start; free space there, or set CKPTFS_RUN_DIR to another tmpfs"
    )
