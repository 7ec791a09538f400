"""Records which files are written in the plain lane, and why."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import Literal, TypedDict

# `ckptfs status --json` shows these names
PlainReason = Literal[
    "unknown_size", "no_space", "disk", "memory_limit", "edited", "already_open", "no_passthrough"
]


class LaneCounts(TypedDict):
    """The number of files that are open for writing, and of those in the plain lane by reason.

    *plain_total* also counts the files that were closed since this worker started.
    """

    open: int
    plain: dict[PlainReason, int]
    plain_total: dict[PlainReason, int]


class PlainWriters:
    """The open files that a writer has opened in the plain lane. A file keeps its lane until its last close."""

    def __init__(self) -> None:
        self._reasons: dict[int, PlainReason] = {}
        self._total: Counter[PlainReason] = Counter()

    def __contains__(self, ino: int) -> bool:
        return ino in self._reasons

    def add(self, ino: int, reason: PlainReason) -> None:
        if ino not in self._reasons:
            self._reasons[ino] = reason
            self._total[reason] += 1

    def discard(self, ino: int) -> None:
        self._reasons.pop(ino, None)

    def count(self, writing: Collection[int]) -> LaneCounts:
        """Counts the inodes *writing* by lane."""
        plain = Counter(self._reasons[ino] for ino in writing if ino in self._reasons)
        return LaneCounts(open=len(writing), plain=dict(plain), plain_total=dict(self._total))
