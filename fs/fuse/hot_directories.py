"""Lets the kernel cache, for a moment, the names of directories that are in one path after the other.

In a cluster the kernel caches no names, so each call on run/step_5/rank_7.pt also looks up run and step_5.

Invariant: whoever takes the name of a directory away, other than this node's kernel, calls `expire` before it answers.
"""

import math
from dataclasses import dataclass

import trio

# The kernel rounds a timeout up to its clock's tick.
KERNEL_S, TICK_S = 0.02, 0.01
EVIDENCE = 32  # lookups
PAUSE_S = 0.1  # without one, after which a directory has to earn its place again
MAX_DIRECTORIES = 1024


@dataclass(slots=True)
class _Heat:
    parent: int
    lookups: int = 0
    used_s: float = -math.inf
    cached_until_s: float = -math.inf


class HotDirectories:
    """The directories that programs have looked up lately, by node id."""

    def __init__(self) -> None:
        self._uses: dict[int, _Heat] = {}
        self._cached_until_s = -math.inf

    def note_lookup(self, parent: int, directory: int) -> None:
        now_s = trio.current_time()
        use = self._uses[directory] = self._uses.pop(directory, _Heat(parent))
        use.lookups = use.lookups + 1 if now_s < use.used_s + PAUSE_S else 1
        use.parent, use.used_s = parent, now_s
        if len(self._uses) > MAX_DIRECTORIES:
            del self._uses[next(iter(self._uses))]

    def timeout_s(self, directory: int, valid_s: float) -> float:
        """Returns how long the kernel may cache a name of whose removal this node would learn for *valid_s*."""
        use, now_s = self._uses.get(directory), trio.current_time()
        if use is None or use.lookups < EVIDENCE or now_s > use.used_s + PAUSE_S:
            return 0.0
        if valid_s < KERNEL_S + TICK_S:
            return 0.0
        self._cached_until_s = use.cached_until_s = now_s + KERNEL_S + TICK_S
        return KERNEL_S

    def skipped_parent(self, directory: int, at_s: float) -> int | None:
        """Returns the parent of a directory if a path may have led through it without a lookup at that time."""
        use = self._uses.get(directory)
        return use.parent if use is not None and at_s < use.cached_until_s else None

    async def expire(self) -> None:
        """Returns when the kernel has forgotten the names that it has now."""
        for use in self._uses.values():
            use.lookups = 0
        if trio.current_time() < self._cached_until_s:
            await trio.sleep_until(self._cached_until_s)
