"""The locks of fcntl(2) that the processes of one node have on one file. Pure.

Invariant: the ranges of one owner neither overlap nor, if they are of one kind, touch.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

LAST_BYTE = (1 << 63) - 1


class Range(NamedTuple):
    """A lock on the bytes *first* to *last*. *owner*: a process or, for an OFD lock, an open file.

    It was taken through the open file *opening* of the node id *node*.
    """

    owner: int
    first: int
    last: int
    is_write: bool
    node: int
    opening: int = 0
    pid: int = 0
    uid: int = 0

    def overlaps(self, other: Range, gap: int = 0) -> bool:
        return self.first <= other.last + gap and other.first <= self.last + gap

    def blocks(self, other: Range) -> bool:
        if self.owner == other.owner:
            return False
        return (self.is_write or other.is_write) and self.overlaps(other)


def blocker_of(wanted: Range, held: Iterable[Range]) -> Range | None:
    return next((lock for lock in held if lock.blocks(wanted)), None)


def without(held: Iterable[Range], freed: Range) -> list[Range]:
    """Returns the locks that remain when an owner unlocks a range."""
    left = []
    for lock in held:
        if lock.owner != freed.owner or not lock.overlaps(freed):
            left.append(lock)
            continue
        if lock.first < freed.first:
            left.append(lock._replace(last=freed.first - 1))
        if lock.last > freed.last:
            left.append(lock._replace(first=freed.last + 1))
    return left


def including(held: Iterable[Range], new: Range) -> list[Range]:
    """Returns the locks after an owner has locked a range."""
    others = []
    for lock in without(held, new):
        if (lock.owner, lock.is_write) == (new.owner, new.is_write) and lock.overlaps(new, gap=1):
            new = new._replace(first=min(lock.first, new.first), last=max(lock.last, new.last))
        else:
            others.append(lock)
    return [*others, new]


def is_deadlock(owner: int, blocker: int, waits_for: Mapping[int, int]) -> bool:
    """Returns whether *blocker* waits for *owner*, directly or through other owners."""
    for _ in waits_for:
        if blocker not in waits_for:
            return False
        if (blocker := waits_for[blocker]) == owner:
            return True
    return False
