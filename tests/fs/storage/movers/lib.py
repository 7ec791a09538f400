"""Helpers for tests with real mover processes."""

import contextlib
import signal
from collections.abc import Iterator
from pathlib import Path

from fs.storage.movers.pool import MoverKind, MoverPool
from tests.support.harness import kill_pid
from tests.support.waiting import wait_until


def start_mover(pool: MoverPool) -> int:
    """Returns the pid of one more mover, when it is ready."""
    before = set(pool.pids())
    pool.count(1 << 40)
    (pid,) = wait_until(lambda: set(pool.pids()) - before, "a mover")
    return pid


@contextlib.contextmanager
def pool_of(kind: MoverKind, limit: int = 1) -> Iterator[MoverPool]:
    """Yields a pool, and ends its movers."""
    pool = MoverPool(kind, limit)
    try:
        yield pool
    finally:
        for pid in pool.pids():
            kill_pid(pid, signal.SIGKILL)
        wait_until(lambda: not pool.pids(), "the end of the movers")


def read_bytes_of(pid: int) -> int:
    """Returns how many bytes a process has read from files."""
    return int(Path(f"/proc/{pid}/io").read_text().split()[1])
