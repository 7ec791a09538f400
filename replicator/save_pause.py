"""Lets training go first: while a node saves and has no spare cores, its new files wait for their transfers.

A replica and an upload both begin with the checksums of their file, so the pause comes before the hashing. A lower
priority of threads would not do: one that starves may hold the GIL, and a user cannot raise it again.

Invariants:
- A pause lasts at most PAUSE_S. The next one waits for as long as it has lasted, so transfers never starve.
- Only files that grow fast, or follow each other fast, cause one. So it ends when writers wait, for example for memory.
- Only files that are named like a save cause one. A wrong guess costs only time.
- Transfers that have begun continue. Small files and readers do not wait (replicator.replicas.peer_server).
"""

import functools
import math
import re
import time
from collections.abc import Callable
from typing import NamedTuple

import trio

from fs.cache.open_files import OpenFiles
from fs.checkpoints.names import NAMES_CACHED, is_temporary, recognise
from fs.checkpoints.shares import is_state
from fs.metadata.paths import ObjectKeys

PAUSE_S = 3.0
LOOK_S = 0.05
GAP_S = 1.0  # between two pauses, at least: another node repeats its request sooner
GROWTH_BYTES, QUIET_S = 2 << 20, 0.2  # a slower writer leaves most of its core to others
CHUNKS, CHUNKS_S = 4, 1.0  # files of that size within this time, each too quick to be seen growing
_TEMPORARY_END = re.compile(r"[-_.](?:te?mp|part|incomplete)[^/]*$|~$")
_SAFETENSORS = re.compile(r"\.tmp[0-9A-Za-z]{6}")  # safetensors first writes .tmpAb3xYz


@functools.lru_cache(NAMES_CACHED)
def is_named_like_save(key: str) -> bool:
    """Returns True for step_5/0.bin, last.pt.tmp and checkpoint.tmp/0.bin, but not for checkpoints/cache.arrow."""
    *directories, name = key.split("/")
    keys = key, _TEMPORARY_END.sub("", key), *filter(is_temporary, directories)
    return any(map(is_state, keys)) or bool(_SAFETENSORS.fullmatch(name) or recognise(key))


class _Growth(NamedTuple):
    """A file had *size_bytes* when it was first seen, or had last grown by GROWTH_BYTES."""

    size_bytes: int
    at_s: float


class SavePause:
    """Follows the writers of this node. *is_urgent* returns whether the job or a node may be waiting for transfers."""

    def __init__(
        self,
        open_files: OpenFiles,
        paths: ObjectKeys,
        has_spare_cores: Callable[[], bool],
        is_urgent: Callable[[], bool],
    ) -> None:
        self._open_files = open_files
        self._paths = paths
        self._has_spare_cores = has_spare_cores
        self._is_urgent = is_urgent
        self._files: dict[int, _Growth] = {}
        self._saving_s = -math.inf
        self._began_s = self._paused_s = -PAUSE_S  # the first and the last look of a pause
        self._looking = trio.StrictFIFOLock()  # so that one task polls for all

    async def wait(self) -> None:
        """Returns when a transfer may begin."""
        if self._is_paused():
            async with self._looking:
                while self._is_paused():  # noqa: ASYNC110 (the worker does not see direct writes)
                    await trio.sleep(LOOK_S)

    def _is_paused(self) -> bool:
        now_s = trio.current_time()
        if self._has_growing_file(now_s) or self._writes_chunks():
            self._saving_s = now_s
        # one look may fall between two files of a save
        if now_s > self._saving_s + 1.5 * LOOK_S or self._has_spare_cores() or self._is_urgent():
            return False
        if now_s - self._paused_s > max(GAP_S, self._paused_s - self._began_s):
            self._began_s = now_s
        if now_s >= self._began_s + PAUSE_S:
            return False
        self._paused_s = now_s
        return True

    def _writes_chunks(self) -> bool:
        """Returns whether a save goes on in many medium files, as with zarr."""
        now_s, arena = time.monotonic(), self._open_files.arena
        closed_s = [
            closed_s
            for ino, opened_s, closed_s in self._open_files.written
            if closed_s > now_s - CHUNKS_S and closed_s < opened_s + 2 * LOOK_S
            if arena.allocated_bytes(ino) >= GROWTH_BYTES
            if any(map(is_named_like_save, self._paths.keys(ino)))
        ]
        return len(closed_s) >= CHUNKS and now_s < closed_s[-1] + QUIET_S

    def _has_growing_file(self, now_s: float) -> bool:
        before, self._files = self._files, {}
        for ino in self._open_files.writing_inodes():
            is_saved = ino in before or any(map(is_named_like_save, self._paths.keys(ino)))
            if is_saved and ino not in self._open_files.logs:
                new = _Growth(self._open_files.arena.allocated_bytes(ino), now_s)
                old = before.get(ino, new)
                has_grown = abs(new.size_bytes - old.size_bytes) >= GROWTH_BYTES
                self._files[ino] = new if has_grown else old
        return any(now_s < growth.at_s + QUIET_S for growth in self._files.values())
