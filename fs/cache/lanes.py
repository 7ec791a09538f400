"""Records which files are written in the plain lane, and why, and what the direct lane does beside it."""

from collections import Counter
from collections.abc import Collection
from typing import Literal, TypedDict

# `ckptfs status --json` shows these names
PlainReason = Literal[
    "unknown_size",
    "no_space",
    "disk",
    "memory_limit",
    "edited",
    "mappable",
    "already_open",
    "no_passthrough",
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


class DirectCopies:
    """The copies that programs make themselves (fs.fuse.direct). This base class has none."""

    def take_back(self, ino: int) -> None:
        """Ends the present permits of a file."""

    def take_space_back(self) -> None:
        """Ends all permits for writing."""

    def end_writes(self, ino: int) -> None:
        """Leaves all further writes of an open file to the worker."""

    def forget(self, ino: int) -> None:
        """Notes the last close of a file."""

    def reserved_bytes(self) -> int:
        return 0

    def has_written(self, ino: int) -> bool:
        """Returns whether an open file has had a permit for writing."""
        return False

    def was_overtaken(self, ino: int) -> bool:
        """Returns whether a permit has ended during a copy, whose rest may change neither size nor mtime."""
        return False

    def is_copying(self, ino: int) -> bool:
        """Returns whether such a copy can still arrive."""
        return False
