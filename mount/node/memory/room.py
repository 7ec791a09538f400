"""Measures the memory that a mount shares with other programs, and keeps room there for its own files.

Invariants:
- A job, and a mount with the default size, give way to other programs. A chosen size is otherwise taken as reserved.
- The room for the index, etcd and the logs is allocated in advance, so a program that fills /dev/shm cannot take it.
"""

import contextlib
import os
from pathlib import Path

import trio

from fs import presence
from fs.cache.arena import FALLOC_FL_KEEP_SIZE, fallocate
from fs.cache.room import Pool
from fs.metadata.database import Index
from mount.config.settings import DEFAULT_SIZE, Settings
from mount.system import memory
from mount.system.quota import user_space

KEEP_S = 2.0
LOG_BYTES, WAL_BYTES, ETCD_BYTES, SPARE_BYTES = 256 << 10, 4 << 20, 4 << 20, 1 << 20


class Pools:
    """The pools of the arena in *run_dir*. *has_tmpfs*: it has a filesystem of its own."""

    def __init__(self, run_dir: Path, settings: Settings, *, has_tmpfs: bool) -> None:
        self._shared_path = None if has_tmpfs else run_dir
        self._is_job = presence.exists(run_dir / "job")  # mount.run.node.job_mark
        self._gives_way = self._is_job or settings.size == DEFAULT_SIZE
        self._cgroups = memory.OwnCgroups()

    def measure(self) -> list[Pool]:
        pools = []
        if self._shared_path is not None:
            with contextlib.suppress(OSError):  # logind may have deleted it
                total_bytes, free_bytes = user_space(self._shared_path)
                if total_bytes:  # a tmpfs without a limit reports 0
                    pools.append(Pool("filesystem", total_bytes, free_bytes, self._gives_way))
        if self._gives_way:
            for limit in self._cgroups.limits():
                pools.append(
                    Pool(
                        "cgroup",
                        limit.limit_bytes,
                        limit.free_bytes,
                        cached_bytes=limit.reclaimable_bytes,
                    )
                )
        if self._is_job and (node := memory.total_and_available()):
            pools.append(Pool("node", node[0], node[1]))
        return pools


async def keep_own_room(index: Index, run_dir: Path, state_dir: str) -> None:
    """Allocates space for the growth of the mount's own files until cancelled."""
    growing = {run_dir / "log": LOG_BYTES}
    if state_dir:
        growing[Path(state_dir, "etcd.log")] = LOG_BYTES
        growing[Path(state_dir, "etcd/member/snap/db")] = ETCD_BYTES
    spare = run_dir / "index/spare"
    while True:
        # SQLite reuses its log from the start
        if _allocate(Path(f"{index.path}-wal"), WAL_BYTES):
            index.keep_free_pages()
        for path, ahead_bytes in growing.items():
            with contextlib.suppress(OSError):
                _allocate(path, path.stat().st_size + ahead_bytes)
        # New files cannot be allocated in advance, such as etcd's snapshots. They get the space of this one.
        with contextlib.suppress(OSError):
            free_bytes = user_space(run_dir).free_bytes
            if free_bytes < SPARE_BYTES // 4:
                spare.unlink()
            elif free_bytes > 4 * SPARE_BYTES:
                spare.touch(mode=0o600)
                _allocate(spare, SPARE_BYTES)
        await trio.sleep(KEEP_S)


def _allocate(path: Path, size_bytes: int) -> bool:
    """Allocates the first *size_bytes* of a file without changing its length. Returns whether it has them."""
    try:
        with open(path, "r+b", 0) as file:
            if os.fstat(file.fileno()).st_blocks * 512 < size_bytes:
                fallocate(file.fileno(), FALLOC_FL_KEEP_SIZE, 0, size_bytes)
    except OSError:
        return False
    return True
