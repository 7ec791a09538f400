"""Which files to evict first. Pure.

Invariant: files that the policy does not want in memory are evicted first, then the least recently used ones, then
those that the policy wants to keep. Pinned files are never evicted.
"""

import enum
from collections.abc import Iterable
from typing import NamedTuple


class EvictionClass(enum.IntEnum):
    """How much the rules want a durable file in memory, in the order of eviction.

    OUTSIDE: the rule keeps only newer checkpoints. PLAIN: no rule applies. KEPT: one of the newest checkpoints.
    """

    OUTSIDE = 0
    PLAIN = 1
    KEPT = 2
    PINNED = 3


class Candidate(NamedTuple):
    """A file that could be evicted. *used_ns*: when it was last opened, closed or changed."""

    ino: int
    memory_bytes: int
    used_ns: int
    eviction_class: EvictionClass


def eviction_order(candidates: Iterable[Candidate]) -> list[Candidate]:
    """Returns the files that may be evicted, the first to evict first."""
    evictable = [each for each in candidates if each.eviction_class < EvictionClass.PINNED]
    return sorted(evictable, key=lambda each: (each.eviction_class, each.used_ns, each.ino))
