"""Holds back a part of a save under fixed names, such as actor/ or rank_0/, until the other parts are written.

Each directory is a series. If actor/ freed its last safe checkpoint while critic/ is still being written, a recovery
could not take both back. A new mount has no record of writers, so the record and the manifest of a series name the
parts that have saved in step with it.

Invariant: a part waits only for those that were saved with its last safe checkpoint, and only until its next save.
"""

from __future__ import annotations

import functools
import posixpath
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from fs.checkpoints.comparison import DUE_NS
from fs.checkpoints.learning import without_part
from fs.checkpoints.mixtures import LAG_SHARE
from fs.checkpoints.names import is_best, without_ranks
from fs.checkpoints.records import WholeSave, replace
from fs.checkpoints.save import Save
from fs.checkpoints.saves import PATIENCE_NS
from fs.keeper.book import KeptSeries, SeriesBook
from fs.policy.rules import is_commit

NAMED_PARTS = 4  # parts form a ring in which each names the next few
_without_part = functools.lru_cache(maxsize=4096)(without_part)


def late_part(
    book: SeriesBook, series: KeptSeries, old: WholeSave, now_ns: int
) -> KeptSeries | None:
    """Returns a series that was saved together with the checkpoint *old*, and not yet with its successor."""
    save = series.history.saves[-1]
    before, waited_ns = series.history.predecessor_of(save), now_ns - save.changed_ns
    if before is None or before.saved_ns != old.saved_ns:
        return None
    if save.last_ns <= series.record.accepted_ns or waited_ns >= PATIENCE_NS:
        return None
    authors = book.writers.authors(save.data())
    is_running = any(not writer.ended_ns for writer in authors)
    may_be_undone = is_running or bool(series.deaths) or waited_ns < DUE_NS
    margin_ns = LAG_SHARE * (save.saved_ns - old.saved_ns)
    for other in _other_parts(book, series) if authors else ():
        saves = other.history.since_complete()
        if not saves or abs(saves[0].saved_ns - old.saved_ns) > margin_ns:
            continue
        if may_be_undone or other.deaths or saves[-1].listing.writing:
            return other
    return None


def may_have_more_ranks(book: SeriesBook, series: KeptSeries, now_ns: int) -> bool:
    """Returns whether a new job has just replaced rank_0.pt and rank_1.pt, so that rank_2.pt may follow."""
    save = series.history.saves[-1]
    before = series.history.predecessor_of(save)
    if before is None or save.is_committed or save.markers():
        return False
    if save.last_ns <= series.record.accepted_ns or now_ns - save.changed_ns >= DUE_NS:
        return False
    ranks = book.writers.authors(save.data())
    return len(ranks) > 1 and all(
        one.born_ns > before.last_ns and not one.has_ended_well for one in ranks
    )


def _other_parts(book: SeriesBook, series: KeptSeries) -> Iterator[KeptSeries]:
    if not series.record.name.endswith("/*"):
        return
    run = _without_part(series.record.name.removesuffix("/*"))
    for name, other in book.series.items():
        if other is not series and name.endswith("/*") and _without_part(name[:-2]) == run:
            yield other


def learn_parts(book: SeriesBook, series: KeptSeries) -> None:
    """Records which series save in step with one that has just completed a save."""
    saves = _last_saves(series)
    if len(saves) < 2 or not series.record.name.endswith("/*"):
        return
    if not (authors := book.writers.authors(saves[-1].data())):
        return
    margin_ns = LAG_SHARE * (saves[-1].saved_ns - saves[0].saved_ns)
    is_new_job = all(author.born_ns > saves[0].last_ns for author in authors)

    def is_near(one: Save, other: Save) -> bool:
        return abs(one.saved_ns - other.saved_ns) <= margin_ns

    def has_kept_step(other: KeptSeries | None) -> bool:
        if other is None or not (theirs := _last_saves(other)):
            return False
        is_rank = without_ranks(other.record.name) == without_ranks(series.record.name)
        if is_new_job and is_rank and not _is_saving(other):
            # The job may have resumed without rank_3/.
            return is_near(saves[-1], theirs[-1])
        return any(is_near(own, save) for own in saves for save in theirs)

    def is_in_step(other: KeptSeries) -> bool:
        theirs = _last_saves(other) if other.record.name.endswith("/*") else []
        if len(theirs) < 2 or not all(map(is_near, saves, theirs)):
            return False
        return _whole_of(book, other, theirs[-1]) == whole

    if series.record.parts and all(map(has_kept_step, map(book.series.get, series.record.parts))):
        return
    whole = _whole_of(book, series, saves[-1])
    near = (other for name, other in book.series.items() if name.startswith(whole.prefix))
    in_step = [series, *filter(is_in_step, near)]
    known = set(parts_of(book, *in_step))
    names = sorted(part.record.name for part in {*in_step, *filter(has_kept_step, known)})
    ring, count = names * 2, min(NAMED_PARTS, len(names) - 1)
    following = {name: tuple(ring[at + 1 : at + 1 + count]) for at, name in enumerate(names)}
    for part in known:
        if (parts := following.get(part.record.name, ())) != part.record.parts:
            part.record = replace(part.record, parts=parts)
            part.wake()


class _Whole(NamedTuple):
    """What the parts of one save have in common."""

    directory: str
    uid: int

    @property
    def prefix(self) -> str:
        return self.directory.partition("#")[0]


def _whole_of(book: SeriesBook, series: KeptSeries, save: Save) -> _Whole:
    directory, uid = series.record.name.removesuffix("/*"), save.data()[0].uid
    above, name = posixpath.split(directory)
    commit = book.grouping.policy.commit_for(save.written) if save.is_committed else ""
    if (
        commit
        and not is_best(name)
        and not any(is_commit(commit, key) for key in save.listing.files)
    ):
        # run/meta.json ends the saves of run/G/ and run/D/.
        return _Whole(_without_part(above), uid)
    # 0/ and 1/ may be the runs of a sweep.
    return _Whole(directory if name.isdigit() else _without_part(directory), uid)


def _last_saves(series: KeptSeries) -> list[Save]:
    saves = series.history.saves if series.record.is_fixed else []
    return [save for save in saves if save.is_complete and save.data()][-2:]


def _is_saving(series: KeptSeries) -> bool:
    return any(save.listing.writing or not save.is_complete for save in series.history.saves[-1:])


def parts_of(book: SeriesBook, *first: KeptSeries) -> Iterator[KeptSeries]:
    """Yields some series, and then all that are recorded as their parts."""
    waiting, seen = list(first), set(first)
    while waiting:
        yield (series := waiting.pop())
        for part in filter(None, map(book.series.get, series.record.parts)):
            if part not in seen:
                seen.add(part)
                waiting.append(part)


def grouped(book: SeriesBook, chosen: list[KeptSeries]) -> list[list[KeptSeries]]:
    """Divides some series into the parts of each save."""
    groups, left = [], set(chosen)
    for series in sorted(chosen, key=lambda one: not one.record.parts):
        if series in left:
            groups.append([part for part in parts_of(book, series) if part in left])
            left.difference_update(groups[-1])
    return groups


def same_save_ns(parts: Iterable[KeptSeries]) -> int:
    """Returns how far apart the parts of one save can be: half the time between two saves."""
    histories = (part.history for part in parts if part.history.pause_ns)
    return min((one.pause_ns + one.habit.length_ns for one in histories), default=DUE_NS) // 2


def may_follow(part: KeptSeries, series: KeptSeries, target: WholeSave, now_ns: int) -> bool:
    """Returns whether a part without a target may still get one of the save that *target* of a series belongs to."""
    safe = part.record.store.safe
    if safe is None or target.saved_ns - safe.saved_ns <= same_save_ns([part, series]):
        return False
    if target.saved_ns <= series.record.accepted_ns or now_ns - target.saved_ns >= PATIENCE_NS:
        return False
    is_writing = any(save.listing.writing for save in part.history.saves[-1:])
    return is_writing or now_ns - max(target.saved_ns, part.history.changed_ns) < DUE_NS


def older_part(book: SeriesBook, series: KeptSeries, save: Save) -> KeptSeries | None:
    """Returns a part that lacks its share of a save, unless that save was meant so."""
    if not series.record.parts or save.last_ns <= series.record.accepted_ns:
        return None
    authors = book.writers.authors(save.data())
    if authors and all(author.has_ended_well for author in authors):
        return None
    for part in parts_of(book, series):
        theirs = part.history.current.get("")
        if theirs is not None and save.saved_ns - theirs.saved_ns > same_save_ns([part, series]):
            return part
    return None
