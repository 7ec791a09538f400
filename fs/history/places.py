"""Finds the directory of the run, and the step, in the names of files. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from fs.checkpoints.names import is_rank_directory, is_staged
from fs.checkpoints.writes import GroupOf, Kind, Write

MAX_STEP_DIGITS = 12  # a longer number is a time


def _parent(key: str) -> str:
    return "".join(key.rstrip("/").rpartition("/")[:2])


def directories_up(directory: str) -> Iterator[str]:
    """Yields "a/b/", "a/" and ""."""
    yield directory
    while directory:
        yield (directory := _parent(directory))


def home_of(key: str, group_of: GroupOf) -> str:
    """Returns "run/" for run/step_5/a.pt, run/step_5.tmp/a.pt, run/rank_0/last.pt and run/last.pt."""
    while is_staged(key):
        key = _parent(key)
    if key and (group := group_of(key)) is not None:
        return f"{group.directory}/".lstrip("/")
    home = key if key.endswith("/") else _parent(key)
    return _parent(home) if is_rank_directory(home.rstrip("/").rpartition("/")[2]) else home


def step_of(key: str, group_of: GroupOf) -> int | None:
    """Returns the number of the checkpoint that a key belongs to."""
    group = group_of(key)
    if group is None or not group.last.isdecimal() or len(group.last) > MAX_STEP_DIGITS:
        return None
    return int(group.last)


def by_home(writes: Sequence[Write], group_of: GroupOf) -> dict[str, list[Write]]:
    """Sorts the changes of a process by run. Files in run/new/ belong to run/ if it becomes run/step_5/."""
    moved = {
        home_of(write.source, group_of): home_of(write.key, group_of)
        for write in writes
        if write.kind is Kind.MOVE and group_of(write.key) and not group_of(write.source)
    }
    homes = defaultdict(list)
    for write in writes:
        home = home_of(write.source or write.key, group_of)
        homes[moved.get(home, home)].append(write)
    return homes
