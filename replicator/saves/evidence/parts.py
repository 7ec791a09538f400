"""Records which series are parts of one save under fixed names, such as actor/ and critic/, or rank_0/ and rank_1/.

A new mount has no record of writers, so the record and the manifest of a series name the `parts` that have saved in
step with it, and `whole_ns`: the time of the last save of which the store has had all parts.
"""

import posixpath
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from fs.checkpoints.learning import without_part
from fs.checkpoints.names import is_best, without_ranks
from fs.checkpoints.records import WholeSave
from fs.checkpoints.save import Save
from fs.checkpoints.saves import PATIENCE_NS
from fs.policy.rules import is_commit
from fs.writers.writes import Writer
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.evidence.companions import RECENT_WRITES
from replicator.saves.recovery_rules.comparison import DUE_NS
from replicator.saves.recovery_rules.partners import LAG_SHARE

NAMED_PARTS = 4  # parts form a ring in which each names the next few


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
            return other is not None and not other.is_loaded
        is_rank = without_ranks(other.record.name) == without_ranks(series.record.name)
        if is_new_job and is_rank and not _is_saving(other):
            # The job may have resumed without rank_3/.
            return is_near(saves[-1], theirs[-1])
        return is_new_job or theirs[-1].saved_ns >= saves[0].saved_ns - margin_ns

    def is_in_step(other: KeptSeries) -> bool:
        theirs = _last_saves(other) if other.record.name.endswith("/*") else []
        if len(theirs) < 2 or not all(map(is_near, saves, theirs, strict=False)):
            return False
        return other in beside or _whole_of(book, other, theirs[-1]) == whole

    beside, named = _forced_beside(book, series, authors[0]), series.record.parts
    is_known = bool(named) and (not beside or beside.keys() <= set(parts_of(book, series)))
    if is_known and all(map(has_kept_step, map(book.series.get, named))):
        return
    whole = _whole_of(book, series, saves[-1])
    near = (other for name, other in book.series.items() if name.startswith(whole.prefix))
    in_step = [series, *filter(is_in_step, (*near, *beside))]
    known = set(parts_of(book, *in_step))
    names = sorted(part.record.name for part in {*in_step, *filter(has_kept_step, known)})
    ring, count = names * 2, min(NAMED_PARTS, len(names) - 1)
    following = {name: tuple(ring[at + 1 : at + 1 + count]) for at, name in enumerate(names)}
    before_ns = max(_last_saves(part)[0].saved_ns for part in in_step)
    for part in known:
        part.note_parts(following.get(part.record.name, ()), before_ns)


def _forced_beside(book: SeriesBook, series: KeptSeries, author: Writer) -> dict[KeptSeries, None]:
    """Returns the series of a process, whatever their names, if forced cuts may go through its saves."""
    keys = (write.key for write in author.writes[-RECENT_WRITES:] if write.is_data)
    places = filter(
        None, (book.locate(key) for key in keys if not any(map(is_best, key.split("/"))))
    )
    found = dict.fromkeys(filter(None, (book.series.get(place.series) for place in places)))
    return found if series in found and any(one.lacks_pauses for one in found) else {}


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
    if is_committed_above(book, save) and not is_best(name):
        # run/meta.json ends the saves of run/G/ and run/D/.
        return _Whole(without_part(above), uid)
    # 0/ and 1/ may be the runs of a sweep.
    return _Whole(directory if name.isdigit() else without_part(directory), uid)


def is_committed_above(book: SeriesBook, save: Save | None) -> bool:
    """Returns whether a save has its `commit`, and that lies outside its series."""
    if save is None or not save.is_committed:
        return False
    commit = book.grouping.policy.commit_for(save.written)
    return bool(commit) and not any(is_commit(commit, key) for key in save.listing.files)


def _last_saves(series: KeptSeries) -> list[Save]:
    saves = series.history.saves if series.record.is_fixed else []
    return [save for save in saves if save.is_complete and save.data()][-2:]


def _is_saving(series: KeptSeries) -> bool:
    return any(save.listing.writing or not save.is_complete for save in series.history.saves[-1:])


def parts_of(book: SeriesBook, *first: KeptSeries) -> Iterator[KeptSeries]:
    """Yields some series, and then all that are recorded as their parts."""
    waiting, seen = list(dict.fromkeys(first)), set(first)
    while waiting:
        yield (series := waiting.pop())
        for part in filter(None, map(book.series.get, series.record.parts)):
            if part not in seen:
                seen.add(part)
                waiting.append(part)


def grouped(book: SeriesBook, chosen: list[KeptSeries]) -> list[list[KeptSeries]]:
    """Divides some series into the parts of each save."""
    groups, left = [], set(chosen)
    for series in chosen:
        if series in left:
            named = filter(None, map(book.series.get, series.record.parts))
            ring = [part for part in parts_of(book, *named) if part in left]
            # The manifest of rank_3/ still names the ranks that have gone on without it.
            groups.append(ring if series in ring else [series])
            left.difference_update(groups[-1])
    return groups


def apart_from(saved_ns: Mapping[KeptSeries, int], time_ns: int) -> list[KeptSeries]:
    """Returns the parts whose saves are earlier than a time by more than half the usual interval."""
    intervals_ns = []
    for part in saved_ns:
        for pause_ns in filter(None, (part.history.pause_ns, part.stored_pause_ns)):
            intervals_ns.append(pause_ns + part.history.habit.length_ns)
    interval_ns = min(intervals_ns, default=DUE_NS)
    return [part for part in saved_ns if time_ns - saved_ns[part] > interval_ns / 2]


def _is_meant(book: SeriesBook, series: KeptSeries) -> bool:
    """Returns whether no part of the last save will follow: after `wait`, a commit or the job's good end."""
    save = series.history.current.get("")
    if save is None or save.last_ns <= series.record.accepted_ns:
        return True
    if not book.writers.authors(save.data()):
        return False
    saves = (last for part in parts_of(book, series) for last in part.history.saves[-1:])
    authors = (author for last in saves for author in book.writers.authors(last.data()))
    return is_committed_above(book, save) or all(one.has_ended_well for one in authors)


def conclude_upload(
    book: SeriesBook, series: KeptSeries, uploaded: Mapping[KeptSeries, WholeSave], now_ns: int
) -> bool:
    """Returns whether the manifest of a series may name its target, and advances `whole_ns` if no part is missing."""
    own_ns, stored_ns = uploaded[series].saved_ns, {}
    for part in parts_of(book, series):
        if (checkpoint := uploaded.get(part) or part.record.store.safe) is not None:
            stored_ns[part] = checkpoint.saved_ns
    whole_ns, newest_ns = max(part.record.whole_ns for part in stored_ns), max(stored_ns.values())
    can_wait = series.record.accepted_ns < own_ns and now_ns - own_ns < PATIENCE_NS
    is_whole = True
    for part in apart_from(stored_ns, newest_ns):
        last = part.history.saves[-1:]
        has_more = any(one.listing.writing or one.saved_ns > stored_ns[part] for one in last)
        is_new = stored_ns[part] > whole_ns
        if is_new and not has_more and any(book.writers.authors(one.data()) for one in last):
            # critic/ has come unusually long after actor/.
            continue
        if not has_more and _is_meant(book, series):
            # The job has ended with actor/ alone.
            continue
        if can_wait and part not in uploaded and (has_more or now_ns - own_ns < DUE_NS):
            # critic/ is still being written, or is about to be.
            return False
        is_whole = False
    for part in stored_ns if is_whole else ():
        part.note_whole(newest_ns)
    return True


def older_part(book: SeriesBook, series: KeptSeries) -> KeptSeries | None:
    """Returns a part that lacks its share of the last save of a series."""
    save, whole_ns = series.history.current.get(""), series.record.whole_ns
    if not series.record.parts or save is None or save.saved_ns <= whole_ns:
        return None
    if _is_meant(book, series):
        return None
    saves = {part: part.history.current.get("") for part in parts_of(book, series)}
    saved_ns = {part: one.saved_ns for part, one in saves.items() if one is not None}
    # Without either, the store may have skipped a save of one part.
    is_known = bool(book.writers.authors(save.data())) or is_committed_above(book, save)
    for part in apart_from(saved_ns, save.saved_ns):
        if saved_ns[part] <= whole_ns or not is_known:
            return part
    return None
