"""How much RAM to keep free with the help of the disk, and which files to move for that. Pure.

Invariant: the next save is expected to be as large as the last one with its replicas, and at least half of the arena.
"""

from collections.abc import Iterable
from typing import NamedTuple

MIN_BYTES = 64 << 10  # smaller files stay in RAM
SAVE_GAP_NS = 60 * 10**9  # files that were written less far apart count as one save


class Movable(NamedTuple):
    """Contents in RAM. *used_ns*: when they were last used; 0 for a version without a file."""

    used_ns: int
    name: str
    memory_bytes: int


def last_save_bytes(files: Iterable[tuple[int, int]]) -> int:
    """Returns the size of the newest save. *files*: mtime and size of each file on this node."""
    total, later_ns = 0, None
    for mtime_ns, size_bytes in sorted(files, reverse=True):
        if later_ns is not None and later_ns - mtime_ns > SAVE_GAP_NS:
            break
        total, later_ns = total + size_bytes, mtime_ns
    return total


def wanted_free_bytes(arena_bytes: int, reserve_bytes: int, save_bytes: int) -> int:
    """Returns how much RAM should be free when nothing is written."""
    return min(arena_bytes, max(arena_bytes // 2, save_bytes + 2 * reserve_bytes))


def move_order(candidates: Iterable[Movable]) -> list[Movable]:
    """Returns the contents that are worth a move, the least recently used first."""
    return sorted(each for each in candidates if each.memory_bytes >= MIN_BYTES)
