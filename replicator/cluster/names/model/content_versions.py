"""Versions of file contents: when and in which arena a file was closed.

Invariant: no two versions of a file are equal, even if their writers cannot reach each other. A later version is
the larger number.
"""

import time

ARENA_BITS = 20  # lower bits of a version; the number of an arena
_BEGIN_NS = 1_577_836_800_000_000_000  # 2020-01-01
_TICK_NS = 256_000  # the time has 43 bits, which are enough until 2091


def next_version(arena: int, after: int) -> int:
    """Returns the version of a file that is closed now in *arena*, above the version *after*."""
    now = max(0, time.time_ns() - _BEGIN_NS) // _TICK_NS
    return max(now << ARENA_BITS | arena, version_above(arena, after))


def version_above(arena: int, after: int) -> int:
    """Returns the next version in *arena* above the version *after*, whatever the time is."""
    return ((after >> ARENA_BITS) + 1) << ARENA_BITS | arena


def arena_of(version: int) -> int:
    """Returns the arena in which a version was closed."""
    return version & (1 << ARENA_BITS) - 1


def closed_ns(version: int) -> int:
    """Returns when a version was closed, by the clock of its writer."""
    return (version >> ARENA_BITS) * _TICK_NS + _BEGIN_NS


def age_s(version: int) -> float:
    """Returns how long ago a version was closed, by the clock of this node."""
    return (time.time_ns() - closed_ns(version)) / 1e9
