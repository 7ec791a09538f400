"""Decides when a job has made its last save, which no rule may thin out. A wrong guess costs only an upload."""

import itertools
from collections.abc import Callable, Iterator

from fs.checkpoints.records import SavedFile
from fs.checkpoints.save import Save
from fs.checkpoints.saves import PATIENCE_NS
from fs.writers.bursts import count_saves
from fs.writers.writes import Writer
from replicator.saves.book import KeptSeries, SeriesBook

MISSED_SAVES = 3
SAMPLED_FILES = 8
NOTICED_NS = 2 * 10**9


def has_finished(
    book: SeriesBook,
    series: KeptSeries | None,
    changed_ns: int,
    now_ns: int,
    *,
    may_guess: bool,
    has_lost_writer: Callable[[str], bool],
) -> bool:
    """Returns whether no further save of a series is expected, whether its job has ended well or not.

    *changed_ns*: a change of its files, which may begin a save that the keeper has not seen yet.
    *may_guess*: a long silence counts too, although the writers are not known to have ended.
    *has_lost_writer*: whether the node that has written a key has left the cluster.
    """

    def sample_of(save: Save) -> Iterator[SavedFile]:
        weights = (file for file in save.written.values() if file.is_data)
        return itertools.islice(weights, SAMPLED_FILES)

    def authors_of(save: Save) -> list[Writer]:
        return book.writers.authors(sample_of(save))

    if series is None or not series.history.saves or series.needs_recovery:
        return False
    saves = series.history.saves
    quiet_ns = now_ns - max(saves[-1].last_ns, changed_ns)
    if quiet_ns < NOTICED_NS or saves[-1].listing.writing:
        return False
    if any(map(has_lost_writer, (file.key for file in sample_of(saves[-1])))):
        return True  # a lost node cannot record the end of its job
    pause_ns = saves[-1].last_ns - saves[-2].last_ns if saves[1:] else series.history.pause_ns
    overdue_ns = MISSED_SAVES * pause_ns
    authors = authors_of(saves[-1])
    if not (authors and all(writer.ended_ns for writer in authors)):
        # A notebook outlives its training, a job hangs, or the record has dropped the writers.
        is_known = bool(overdue_ns or not authors)
        return may_guess and is_known and quiet_ns > max(overdue_ns, PATIENCE_NS)
    if count_saves(authors[0].writes, book.group_of) > 1:
        return True
    # A trainer may fork a process for each save, and a script may run `cp`.
    parent = book.writers.get(authors[0].parent)
    earlier = {writer.parent for save in saves[-2:-1] for writer in authors_of(save)}
    is_helper = parent is not None and not parent.ended_ns and parent.id in earlier
    return quiet_ns > max(book.settle_ns, overdue_ns if is_helper else 0)
