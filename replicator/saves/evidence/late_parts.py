"""Holds back a part of a save under fixed names, such as actor/ or rank_0/, until the other parts are written.

Each directory is a series. If actor/ freed its last safe checkpoint while critic/ is still being written, a recovery
could not take both back.

Invariant: a part waits only for those that were saved with its last safe checkpoint, and only until its next save.
"""

from collections.abc import Iterator

from fs.checkpoints.learning import without_part
from fs.checkpoints.records import WholeSave
from fs.checkpoints.saves import PATIENCE_NS
from fs.writers.writes import Writer
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.recovery_rules.comparison import DUE_NS
from replicator.saves.recovery_rules.partners import LAG_SHARE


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
    may_be_undone = is_running or _is_end_undecided(series, authors, now_ns) or waited_ns < DUE_NS
    margin_ns = LAG_SHARE * (save.saved_ns - old.saved_ns)
    for other in other_parts(book, series) if authors else ():
        saves = other.history.since_complete()
        if not saves or abs(saves[0].saved_ns - old.saved_ns) > margin_ns:
            continue
        if may_be_undone or other.deaths or saves[-1].listing.writing:
            return other
    return None


def _is_end_undecided(series: KeptSeries, authors: list[Writer], now_ns: int) -> bool:
    """Returns whether a recovery may follow. The record of a process can show its end before the series hears of it."""
    return bool(series.deaths) or any(now_ns - writer.ended_ns < DUE_NS for writer in authors)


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


def other_parts(book: SeriesBook, series: KeptSeries) -> Iterator[KeptSeries]:
    if not series.record.name.endswith("/*"):
        return
    run = without_part(series.record.name.removesuffix("/*"))
    for name, other in book.series.items():
        if other is not series and name.endswith("/*") and without_part(name[:-2]) == run:
            yield other
