"""Knows the logs of all daemons that this process has started, for tests.support.evidence.

Invariant: the end of a deleted log stays in memory until the next test begins. No log is held open or linked, because
that would keep its filesystem busy, and hide its deletion from ckptfs.
"""

import contextlib
import os
import time
from pathlib import Path
from typing import Any, NamedTuple

KEPT_BYTES = 256 << 10  # of each log
COPIES_VARIABLE = "TEST_DELETED_LOGS"  # the directory for `copy_before_deletion`


class Log(NamedTuple):
    path: Path
    mtime_s: float
    tail: bytes


_patterns: dict[Path, tuple[str, ...]] = {}
_remembered: dict[Path, Log] = {}


def watch(directory: Path, *patterns: str) -> None:
    """Declares where logs will be. No pattern may lead into a FUSE mount, which can hang."""
    _patterns[directory] = patterns


def remember(directory: Path) -> None:
    """Reads the logs of a directory, because they may be deleted."""
    for pattern in _patterns.get(directory, ()):
        with contextlib.suppress(OSError):
            for log in filter(None, map(_read, directory.glob(pattern))):
                _remembered[log.path] = log


def release(directory: Path) -> None:
    """Ends `watch`. Call it before the directory is deleted."""
    remember(directory)
    _patterns.pop(directory, None)


def forget_deleted() -> None:
    _remembered.clear()


def newest_first() -> list[Log]:
    for directory in [*_patterns]:
        remember(directory)
    return sorted(_remembered.values(), key=lambda log: -log.mtime_s)


def _read(path: Path) -> Log | None:
    """Returns None if there is nothing to read. Some tests put a FIFO or a directory in the place of a log."""
    with contextlib.suppress(OSError):
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            status = os.fstat(fd)
            tail = os.pread(fd, KEPT_BYTES, max(0, status.st_size - KEPT_BYTES))
            return Log(path, status.st_mtime, tail) if tail else None
        finally:
            os.close(fd)
    return None


def copy_before_deletion() -> None:
    """Makes this process and its forks copy the logs that they delete, as `ckptfs run` does at the end of a job."""
    copies, unlink = os.environ.get(COPIES_VARIABLE), os.unlink

    def copy_and_unlink(path: Any, *, dir_fd: int | None = None) -> None:
        name = os.path.basename(os.fsdecode(path))
        if name in ("log", "etcd.log"):
            with contextlib.suppress(OSError):
                parent = "" if dir_fd is None else os.readlink(f"/proc/self/fd/{dir_fd}")
                whole = Path(parent, os.fsdecode(path))
                if str(whole).startswith(run_dir) and (log := _read(whole)):
                    Path(copies).mkdir(exist_ok=True)
                    copy = Path(copies, f"{time.time_ns()}-{whole.parent.name}-{name}")
                    copy.write_bytes(log.tail)
        unlink(path, dir_fd=dir_fd)

    if copies and (run_dir := os.environ.get("CKPTFS_RUN_DIR")):
        os.unlink = copy_and_unlink
