"""How much memory the arena may take from the pools that it shares with other programs. Pure.

Invariants:
- Files leave a margin free in each pool, for the index, etcd and the next allocations of the job.
- Uploaded files leave much more free: a job can allocate faster than they are evicted, and the kernel does not wait.
- The result depends only on what other programs use, so a write or an eviction does not change it.
"""

from collections.abc import Iterable, Iterator
from typing import Literal, NamedTuple

MIN_MARGIN_BYTES, MAX_MARGIN_BYTES = 64 << 20, 1 << 30
SMALL_FILES_BYTES = 16 << 20  # may be taken from the margin, so that logs still find room
BURST_BYTES = 16 << 30  # the ranks of a node can allocate this much in about a second

# `ckptfs status --json` shows these names
Cause = Literal["size", "filesystem", "cgroup", "node"]


class Pool(NamedTuple):
    """Memory of which the arena is a part. *gives_way*: other programs come before uploaded files.

    *cached_bytes*: the part of *free_bytes* that a cgroup has reported as page cache.
    """

    cause: Cause
    total_bytes: int
    free_bytes: int
    gives_way: bool = True
    cached_bytes: int = 0


class Room(NamedTuple):
    """Files may use *size_bytes*, because of *cause*. Uploaded files stay only while all use at most *cache_bytes*."""

    size_bytes: int
    cache_bytes: int
    cause: Cause


class CacheLag:
    """A cgroup's count of its page cache can be seconds old. Files that have displaced that cache would look free."""

    def __init__(self) -> None:
        self._first: dict[
            int, tuple[Pool, int]
        ] = {}  # by position: with the arena's use when its count was new

    def correct(self, pools: Iterable[Pool], used_bytes: int) -> Iterator[Pool]:
        """Yields the pools without the growth of the arena that has cost them nothing since their last count."""
        for position, pool in enumerate(pools):
            old, old_bytes = self._first.setdefault(position, (pool, used_bytes))
            if old.cached_bytes != pool.cached_bytes or used_bytes <= old_bytes:
                old, old_bytes = self._first[position] = pool, used_bytes
            unseen_bytes = used_bytes - old_bytes - max(0, old.free_bytes - pool.free_bytes)
            displaced_bytes = max(0, min(unseen_bytes, pool.cached_bytes, pool.free_bytes))
            yield pool._replace(free_bytes=pool.free_bytes - displaced_bytes)


def room_in(pools: Iterable[Pool], limit_bytes: int, used_bytes: int) -> Room:
    """Returns the room of an arena that uses *used_bytes*, and has the setting *limit_bytes*."""
    size_bytes = cache_bytes = limit_bytes
    cause: Cause = "size"
    for pool in pools:
        total_bytes = pool.total_bytes
        left_bytes = min(total_bytes, pool.free_bytes + used_bytes)  # by the other programs
        margin_bytes = max(MIN_MARGIN_BYTES, min(total_bytes // 16, MAX_MARGIN_BYTES))
        fitting_bytes = max(
            left_bytes - min(margin_bytes, total_bytes // 4),
            min(left_bytes // 2, SMALL_FILES_BYTES),
        )
        if fitting_bytes < size_bytes:
            size_bytes, cause = fitting_bytes, pool.cause
        if pool.gives_way:
            headroom_bytes = max(total_bytes // 4, BURST_BYTES)
            if pool.cause != "cgroup":  # a job asks for a limit that it means to use
                headroom_bytes = min(headroom_bytes, total_bytes // 2)
            cache_bytes = min(cache_bytes, max(left_bytes - headroom_bytes, left_bytes // 8))
    return Room(size_bytes, min(cache_bytes, size_bytes), cause)
