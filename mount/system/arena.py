"""Mounts the two private tmpfs filesystems of a mount: one for file contents (arena) and one for the database (index).

Invariant: only `unmount` and `remove_all` free their memory, and callers use them only on files that a user discards.
Standard library only.
"""

import contextlib
import errno
import os
import shutil
from mmap import PAGESIZE
from pathlib import Path

from fs import presence
from fs.errors import CkptfsError
from mount.system import disk_dir, mounts
from mount.system.quota import user_space

INDEX_DIVISOR = 32  # the index gets 1/32 of the arena's size; an empty tmpfs uses no memory
INDEX_MIN_BYTES = 256 << 20
MIN_FREE_BYTES = 12 << 20  # for a new index without a tmpfs of its own
ETCD_START_BYTES = 128_000_000  # etcd allocates two segments of its log at once
# With pages of 64 KiB, a huge page has 512 MiB. One byte in a sparse file would take that much, and hide its holes.
WANTS_HUGE_PAGES = PAGESIZE == 4096
_NAMES = ("arena", "index")
LOG = "log"


def mount(run_path: Path, size_bytes: int) -> bool:
    """Mounts or resizes the arena and the index. Returns False without the permission to mount tmpfs."""
    arena, index = (run_path / name for name in _NAMES)
    try:
        _mount_tmpfs(arena, size_bytes, "huge=within_size" if WANTS_HUGE_PAGES else "")
        _mount_tmpfs(index, max(INDEX_MIN_BYTES, size_bytes // INDEX_DIVISOR), "")
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EACCES):
            raise
        return False
    return True


def require_free_space(run_path: Path) -> None:
    """Raises CkptfsError if a new mount could not even record names."""
    total_bytes, free_bytes = user_space(run_path)
    if total_bytes and free_bytes < MIN_FREE_BYTES:
        raise CkptfsError(
            f"{run_path.parent}: only {free_bytes >> 20} MiB are free, and ckptfs needs {MIN_FREE_BYTES >> 20} MiB to "
            "start; free space there, or set CKPTFS_RUN_DIR to another tmpfs"
        )


def _mount_tmpfs(path: Path, size_bytes: int, extra: str) -> None:
    flags = mounts.MS_NOSUID | mounts.MS_NODEV | mounts.MS_NOATIME
    # no inode limit here: fs.metadata.database limits the number of files of each user
    options = f"size={size_bytes},mode=700,nr_inodes=0"
    if mounts.mount_at(str(path)) is not None:
        try:
            flags |= mounts.MS_REMOUNT
            mounts.mount("ckptfs-arena", str(path), "tmpfs", flags, options)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            used_gib = shutil.disk_usage(path).used / (1 << 30)
            raise CkptfsError(
                f"the files kept in {path} use {used_gib:.1f} GiB: choose a larger --size, or delete files first"
            ) from error
        return
    if extra:
        with contextlib.suppress(OSError):  # a kernel without huge pages for tmpfs
            mounts.mount("ckptfs-arena", str(path), "tmpfs", flags, f"{options},{extra}")
            return
    mounts.mount("ckptfs-arena", str(path), "tmpfs", flags, options)


def unmount(run_path: Path) -> None:
    """Unmounts the arena and the index, which deletes all files and frees their memory."""
    disk_dir.discard(run_path)
    for name in _NAMES:
        path = str(run_path / name)
        while mounts.mount_at(path) is not None:
            mounts.umount(path, mounts.MNT_DETACH)


def is_unused(run_path: Path) -> bool:
    """Returns whether the run directory contains no files of a mount."""
    return not any(os.listdir(run_path / name) for name in _NAMES)


def remove_all(run_path: Path, *, keep_log: bool) -> None:
    """Cleans up a previously unused run directory after a failed mount, unless it has files by now."""
    if any(run_path.glob("arena/data/*")):
        return  # programs can write files before the worker reports that it serves
    unmount(run_path)
    with contextlib.suppress(FileNotFoundError):  # already removed by the supervisor
        for path in run_path.iterdir():
            if presence.is_dir(path):
                shutil.rmtree(path)
            elif path.name != LOG or not keep_log:
                path.unlink()
        if not keep_log:
            run_path.rmdir()
