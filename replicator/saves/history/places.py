"""Finds the directory of the run, and the step, in the names of files. Pure."""

import re
from collections import defaultdict
from collections.abc import Container, Iterator, Sequence

from fs.checkpoints.learning import is_named_like_state
from fs.checkpoints.names import is_best, is_rank_directory, is_staged, recognise
from fs.writers.writes import GroupOf, Kind, Write
from replicator.saves.history.events import RunHistory

_STEP = re.compile(r"(?:step|iter|iteration|update)s?[-_=.]?(\d{1,12})(?!\d)", re.IGNORECASE)
# epoch_3, ckpt_1790000000, ckpt_2026-12-29_15-55 and ckpt_20261229_155501
_EPOCH_OR_TIME = re.compile(
    r"(?<![a-z])(?:e|ep|epochs?)[-_=.]?\d+\D*$|\d{10}|\d{4}-\d\d-\d\d|\d{8}[-_T]\d{6}",
    re.IGNORECASE,
)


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
    """Returns the step of the checkpoint that a key belongs to; None if its name has none."""
    if (group := group_of(key)) is None:
        return None
    if named := _STEP.search(group.label):
        return int(named[1])
    is_step = group.last.isdecimal() and not _EPOCH_OR_TIME.search(group.label)
    return int(group.last) if is_step else None


def is_best_copy(key: str, group_of: GroupOf) -> bool:
    """Returns True for run/best.pt, run/best_step_5/a.pt and run/best/a.pt, but not for best_lr/step_5.pt."""
    group, names = group_of(key), key.split("/")
    return is_best(group.label) if group else any(map(is_best, names[-2:]))


def runs_at(runs: Sequence[RunHistory], top: str) -> list[RunHistory]:
    """Returns the runs at or below a directory. For run/step_5/ that is run/."""
    below = [run for run in runs if run.directory.startswith(top)]
    return below or [run for run in runs if run.directory == home_of(top, recognise)]


def account_of(directory: str, top: str, runs: Container[str]) -> str:
    """Returns the row in which the files of a directory count: the nearest of *runs*, or else an entry of *top*."""
    above = [one for one in directories_up(directory) if one.startswith(top)]
    return next((one for one in above if one in runs), above[-2:][0])


def by_home(writes: Sequence[Write], group_of: GroupOf) -> dict[str, list[Write]]:
    """Sorts the changes of a process by run. Files in run/new/ belong to run/ if it becomes run/step_5/."""
    moved = {
        home_of(write.source, group_of): home_of(write.key, group_of)
        for write in writes
        if write.kind is Kind.MOVE and group_of(write.key) and not group_of(write.source)
    }
    places = [moved.get(home := home_of(one.source or one.key, group_of), home) for one in writes]
    with_data = {home for write, home in zip(writes, places, strict=True) if write.is_data}
    only = min(with_data) if len(with_data) == 1 else ""
    homes = defaultdict(list)
    for write, home in zip(writes, places, strict=True):
        # run/state.json belongs to run/actor/ if all weights are there
        is_above = home != only and only.startswith(home) and not group_of(write.key)
        homes[only if is_above and is_named_like_state(write.key) else home].append(write)
    return homes
