"""Divides the entries of the trash into deletions, and finds those that a rule retains. Pure.

A *deletion* is what one `rm -r` has removed: entries that follow each other without a pause, each path at most once.
"""

import contextlib
from collections import defaultdict
from collections.abc import Iterable

from fs.policy.rules import InvalidRule, Policy, Retain, RetainMode, parse_retain
from fs.storage.trash import TrashEntry

PAUSE_NS = 5 * 10**9


def deletions_in(entries: Iterable[TrashEntry]) -> list[list[TrashEntry]]:
    """Returns the deletions, and the entries of each, from the latest to the earliest."""
    deletions: list[list[TrashEntry]] = []
    paths: set[str] = set()  # of the last one so far
    for entry in sorted(entries, key=lambda entry: entry.deleted_ns, reverse=True):
        is_near = deletions and deletions[-1][-1].deleted_ns - entry.deleted_ns <= PAUSE_NS
        # `rm -r` may have stalled inside a checkpoint, of which a half is useless
        if entry.key in paths or not (is_near or f"{entry.checkpoint}/" in paths):
            deletions.append([])
            paths = set()
        deletions[-1].append(entry)
        paths.add(entry.key)
    return deletions


def retain_of(entry: TrashEntry, policy: Policy) -> Retain:
    """Returns the present setting for an entry, or else that at its deletion. Removing a rule deletes nothing."""
    retain = policy.rule_for(entry.key).retain
    if retain.mode is not RetainMode.MIRROR or not entry.retain:
        return retain
    with contextlib.suppress(InvalidRule):
        return parse_retain(entry.retain)
    return Retain(RetainMode.ALL)


def unretained(entries: Iterable[TrashEntry], policy: Policy, now_ns: int) -> list[TrashEntry]:
    """Returns the entries that no rule keeps any longer.

    `last 5` keeps the last five checkpoints of each series, and the last five deletions of any other path.
    """
    free: list[TrashEntry] = []
    counted: defaultdict[tuple[str, int], defaultdict[object, list[TrashEntry]]]
    counted = defaultdict(lambda: defaultdict(list))
    for number, deletion in enumerate(deletions_in(entries)):
        for entry in deletion:
            retain = retain_of(entry, policy)
            if retain.mode is RetainMode.LAST:
                counted[entry.series or entry.key, entry.uid][entry.checkpoint, number].append(
                    entry
                )
            elif retain.mode is RetainMode.MIRROR or (
                retain.mode is RetainMode.DURATION and now_ns > entry.deleted_ns + retain.for_ns
            ):
                free.append(entry)
    for saves in counted.values():
        newest_first = sorted(saves.values(), key=_saved_ns, reverse=True)
        for save in newest_first[retain_of(newest_first[0][0], policy).newest :]:
            free += save
    return free


def _saved_ns(save: list[TrashEntry]) -> int:
    return max((entry.mtime_ns for entry in save if not entry.is_directory), default=0)
