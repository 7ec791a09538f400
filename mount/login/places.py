"""Finds the stores above and below a path. Commands on a mount import no other module of this package."""

import contextlib
import itertools
import os
import signal
import stat
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from fs.storage.base import HIDDEN
from mount.system import mounts, run_dir
from mount.system.exit_status import EXIT_INTERRUPTED

if TYPE_CHECKING:
    from mount.login.store import PlainStore, UnmountedStore

MAX_DEPTH, MAX_DIRECTORIES, MAX_ENTRIES = 4, 2000, 20_000
NOT_ALL = "there are too many entries to search for all runs; name a directory further down"


def locate(path: str) -> tuple[run_dir.RunDir, str]:
    """Returns the mount of a path, or else its directory store, and the path relative to that. Raises NoSuchMount."""
    try:
        return run_dir.find_by_path(path)
    except run_dir.NoSuchMount:
        if (store := plain_store(path)) is None:
            raise
    return store, store.relative(path)


def is_url(path: str) -> bool:
    return path.startswith("s3://")


def bucket_store(path: str) -> UnmountedStore | None:
    """Returns the store of s3://BUCKET/PATH; None for any other path. Raises CkptfsError."""
    if not is_url(path):
        return None
    from mount.login.bucket import BucketStore  # slow to import

    # These commands only read, and a KeyboardInterrupt would wait for each request in a thread.
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, _end_at_once)
    return BucketStore(path)


def _end_at_once(number: int, frame: object) -> None:
    if os.isatty(2):
        os.write(2, b"\x1b[?25h\n")  # shows the cursor, which a progress bar may have hidden
    os._exit(EXIT_INTERRUPTED)


def plain_store(path: str) -> PlainStore | None:
    """Returns the store that a path lies in; None if there is none, or if the path is on a mount."""
    real = Path(os.path.realpath(path))
    # a symlink on a mount stands for itself
    link_home = Path(os.path.realpath(os.path.dirname(path))) if os.path.islink(path) else real
    if not path or any(map(_is_mounted, {real, link_home})):
        return None
    if not (roots := list(filter(_is_store, (real, *real.parents)))):
        return None
    from mount.login.store import PlainStore  # slow to import

    # one job has had runs/a, and a later one has runs
    return max(map(PlainStore, roots), key=lambda store: store.job.recency)


def _mountpoints() -> set[Path]:
    return {Path(entry.target) for entry in mounts.mounts() if entry.kind == mounts.FUSE_TYPE}


def _is_mounted(real: Path) -> bool:
    return any(map(real.is_relative_to, _mountpoints()))


def _is_store(directory: Path) -> bool:
    with contextlib.suppress(OSError):
        hidden, top = (directory / HIDDEN).lstat(), directory.stat()
        # any user could create the folder in a directory like /tmp
        is_trusted = hidden.st_uid in (0, os.getuid(), top.st_uid) or not top.st_mode & stat.S_IWOTH
        return stat.S_ISDIR(hidden.st_mode) and is_trusted
    return False


def stores_below(
    path: str, on_skip: Callable[[Path], None] = lambda directory: None
) -> tuple[list[Path], bool]:
    """Returns the stores up to MAX_DEPTH levels below a directory, and whether the search was complete.

    *on_skip* gets each directory that is too deep or unreadable.
    """
    real, mountpoints = Path(os.path.realpath(path)), _mountpoints()
    waiting = [] if not path or _is_mounted(real) else [(real, 0)]
    stores, left, is_complete = [], MAX_ENTRIES, True
    for directory, depth in itertools.islice(waiting, MAX_DIRECTORIES):
        if depth and _is_store(directory):
            stores.append(directory)
        elif depth == MAX_DEPTH or not os.access(directory, os.R_OK | os.X_OK):
            on_skip(directory)
        else:
            with contextlib.suppress(OSError), os.scandir(directory) as listing:
                # a data set leaves room for the rest
                entries = list(itertools.islice(listing, left // 4))
                is_complete &= next(listing, None) is None
                left -= len(entries)
                waiting += [
                    (Path(entry), depth + 1)
                    for entry in entries
                    if entry.name[0] != "." and entry.is_dir(follow_symlinks=False)
                    if Path(entry) not in mountpoints
                ]
    return sorted(stores), is_complete and len(waiting) <= MAX_DIRECTORIES
