"""Finds the file with which a job's framework ends each save: a tracker such as `latest`, or `.metadata`. Pure.

Invariant: the name alone declares nothing. The job must write that file last in most of its saves.
"""

import itertools
import posixpath
from collections import Counter, defaultdict
from collections.abc import Container, Mapping
from typing import NamedTuple

from fs.checkpoints.completeness import has_final_marker, is_final_marker, role_of
from fs.checkpoints.kinds import LOG, kind_of
from fs.checkpoints.vocabulary import is_tracker
from fs.writers.writes import SECOND_NS, GroupOf, Kind, Write


class Marker(NamedTuple):
    """*name*: without numbers. *depth*: tells step_5/.metadata from step_5/ema/.metadata."""

    name: str
    depth: int

    @classmethod
    def of(cls, key: str) -> Marker:
        return cls(role_of(posixpath.basename(key)), key.count("/"))

    def fits(self, key: str) -> bool:
        return Marker.of(key) == self


def marker_of(
    changes: list[Write], large_roles: Container[str], group_of: GroupOf
) -> Marker | None:
    """Returns the marker of a job, given its *changes* in their order, and the roles of its weights."""
    added = (one for one in changes if one.kind in (Kind.FILE, Kind.LINK))
    files = [one for one in added if not (one.is_by_product or kind_of(one.key) is LOG)]
    by_writer, by_label = defaultdict(list), defaultdict(list)
    for file in files:
        by_writer[file.writer].append(file)
        by_label[_label(file, group_of)].append(file.key)
    following = {one: other for own in by_writer.values() for one, other in itertools.pairwise(own)}
    votes: Counter[Marker] = Counter()
    weights: Write | None = None
    for file in files:
        if file.role in large_roles:
            weights = file
        elif weights is not None and _is_named_like_one(file, weights, by_label, group_of):
            saved = by_label[_label(weights, group_of)]
            is_last = _is_last(file, following.get(file), weights, saved, group_of)
            votes[Marker.of(file.key)] += 1 if is_last else -1
    # A job may set `latest` only in some of its saves. Its exports are another series.
    groups = filter(None, (group_of(keys[0]) for keys in by_label.values()))
    least = max([2, *Counter(group.series for group in groups).values()]) // 2
    return next((marker for marker, count in votes.most_common(1) if count >= least), None)


def _label(file: Write, group_of: GroupOf) -> str:
    return group.label if (group := group_of(file.key)) else ""


def _is_named_like_one(
    file: Write, weights: Write, by_label: Mapping[str, list[str]], group_of: GroupOf
) -> bool:
    label = _label(file, group_of)
    if is_tracker(file.key):
        return bool(_label(weights, group_of)) and not label
    return is_final_marker(posixpath.basename(file.key)) and has_final_marker(
        by_label[label], knows_ranks=True
    )


def _is_last(
    marker: Write, other: Write | None, weights: Write, saved: list[str], group_of: GroupOf
) -> bool:
    """Returns whether *other*, its process's next file, is no part of the save with *weights* and *saved* keys."""
    if other is None:
        return True
    pause_ns = other.began_ns - marker.ended_ns
    if not (label := _label(other, group_of)):
        # A copy such as last/a.pt or model.pt is no part of the save. state.json or optim.pt after `latest` is one.
        names = set(map(posixpath.basename, saved))
        is_copy = (
            any(map(is_tracker, other.key.split("/")[-2:]))
            or posixpath.basename(other.key) in names
        )
        return pause_ns > SECOND_NS or (
            is_copy and other.is_data and bool(_label(weights, group_of))
        )
    if label == _label(weights, group_of):
        return other.replaced_ns is not None  # else step_5/extra.pt follows it
    # A job may set `latest` before it writes that save.
    return marker.began_ns - weights.ended_ns <= max(SECOND_NS, pause_ns)
