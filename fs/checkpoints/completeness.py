"""Evidence from names and sizes that a save is finished or not. Pure. fs.checkpoints.formats examines contents."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection, Iterable

from fs.checkpoints.frameworks import FINAL_MARKERS, FRAMEWORKS
from fs.checkpoints.names import recognise

SMALL_BYTES = 1024
TOLERANCE = 0.01  # of a file's size: counters and pickled names make saves differ
_SHARDS = (
    re.compile(r"(?P<before>.+-)(?P<number>\d{1,9})-of-(?P<of>\d{1,9})(?P<after>\..+)"),
    re.compile(r"(?P<before>.*world_size_(?P<of>\d{1,9})_rank_)(?P<number>\d{1,9})(?P<after>\..+)"),
)
_RANK_STATE = re.compile(r"rng_state_\d+\.pth")


def objection(keys: Iterable[str]) -> str:
    """Returns why the names of one checkpoint's files show an unfinished save, or "" if they do not."""
    directories = _by_directory(keys)
    for directory, names in sorted(directories.items()):
        if problem := unfinished(names, directory):
            below = directory[len(posixpath.commonpath(list(directories))) :].lstrip("/")
            return f"{below}: {problem}" if below else problem
    return ""


def unfinished(names: Collection[str], directory: str = "") -> str:
    """Returns why the file names in one *directory* show an unfinished save, or "" if they do not."""
    for framework in FRAMEWORKS:
        rule = framework.last_file
        applies = rule and re.fullmatch(rule.directory, posixpath.basename(directory))
        if rule and applies and _find(rule.sign, names) and not _find(rule.last, names):
            return rule.objection
        if framework.unfinished and (marker := _find(framework.unfinished, names)):
            return f"there is a file {marker}, which {framework.name} removes when the save is complete"
    shards: dict[tuple[str, int, str], set[int]] = {}
    for pattern in _SHARDS:
        for match in filter(None, map(pattern.fullmatch, names)):
            series = match["before"], int(match["of"]), match["after"]
            shards.setdefault(series, set()).add(int(match["number"]))
    for (before, count, after), numbers in sorted(shards.items()):
        if len(numbers) < count:
            return f"there are only {len(numbers)} of {count} files {before}*{after}"
    return ""


def has_final_marker(keys: Iterable[str]) -> bool:
    """Returns whether one checkpoint's files include a marker that ends the whole save.

    step_5/model/.metadata is none, because step_5/optimizer may follow.
    """
    directories = _by_directory(keys)
    top = posixpath.commonpath(list(directories) or [""])
    names = directories.get(top, [])
    marker = _find(FINAL_MARKERS.pattern, names)
    # the Trainer's first rank does not wait for the files of the others
    if not marker or _find(_RANK_STATE.pattern, names):
        return False
    group = recognise(posixpath.join(top, marker))
    return group is None or (group.entry == top and group.directory == posixpath.dirname(top))


def covers(sizes: Iterable[int], before: Iterable[int]) -> bool:
    """Returns whether a save has, for each file of the save *before*, one that is about as large."""
    new, old = sorted(sizes, reverse=True), sorted(before, reverse=True)
    return len(new) >= len(old) and all(map(_is_as_large, new, old))


def _is_as_large(size: int, before: int) -> bool:
    if not size:
        return not before
    return before - size <= max(SMALL_BYTES, before * TOLERANCE)


def _find(pattern: str, names: Iterable[str]) -> str:
    return next(filter(re.compile(pattern).fullmatch, names), "")


def _by_directory(keys: Iterable[str]) -> dict[str, list[str]]:
    directories: dict[str, list[str]] = {}
    for key in keys:
        directory, _, name = key.rpartition("/")
        if name:
            directories.setdefault(directory, []).append(name)
    return directories
