"""Follows a save under fixed names that begins with a small file: state.json, and then last.pt.

The store has that file long before the weights. So the mark of the series tells a new mount that they were begun.

Invariant: a file counts only if its writer, or a fork of it, has gone on to the weights, so an edit by a user stays.
"""

from collections.abc import Iterator

from fs.checkpoints.habit import opening_files
from fs.checkpoints.records import SavedFile
from fs.writers.writes import Write, role_in_job
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.recovery_rules.jobs import HELPER_NS
from replicator.saves.recovery_rules.undo import UndoRefusal


def note_begun_save(book: SeriesBook, series: KeptSeries) -> None:
    """Advances `begun_ns` to the time of the last small file that weights have followed."""
    safe, save = series.record.store.safe, series.history.current.get("")
    if safe is None or save is None or not series.record.is_fixed:
        return
    for old in opening_files(safe):
        now = save.listing.files.get(old.key, old)
        if now.mtime_ns > max(old.mtime_ns, series.begun_ns):
            weights = {file.key for file in safe.files if file.is_data}
            writes = list(_writes_of_author(book, now))
            # last.tmp has become last.pt before.
            staged = {role_in_job(write.source) for write in writes if write.key in weights}
            later = (write for write in writes if write.began_ns >= now.mtime_ns)
            if any(write.key in weights or write.role in staged for write in later):
                series.note_begun(now.mtime_ns)


def _writes_of_author(book: SeriesBook, file: SavedFile) -> Iterator[Write]:
    for author in book.writers.authors([file]):
        yield from author.writes
        for child in book.writers.with_children(author)[1:]:
            # A shell may edit state.json, and then start a job, which loads or trains first.
            if not child.reads:
                yield from (one for one in child.writes if one.began_ns < file.mtime_ns + HELPER_NS)


def files_without_weights(series: KeptSeries) -> dict[SavedFile, str]:
    """Returns the small files of a save whose weights were begun and have not followed, each with a reason."""
    return {
        file: f"the store has {file.key}, but not the weights of that save"
        for file in _newer_than_weights(series)
        if file.mtime_ns <= series.begun_ns
    }


def doubt_about_beginning(series: KeptSeries) -> UndoRefusal | None:
    """Returns a warning of a small file that may be an edit, or the beginning of a save."""
    for file in _newer_than_weights(series):
        return UndoRefusal(
            f"{file.key} is newer than the weights; unless it was edited, correct it before you resume",
            key=file.key,
        )
    return None


def _newer_than_weights(series: KeptSeries) -> list[SavedFile]:
    save = series.history.current.get("")
    if save is None or save.checkpoint is None:
        return []
    files = (save.listing.files.get(old.key, old) for old in opening_files(save.checkpoint))
    return [file for file in files if file.mtime_ns > max(save.last_ns, series.record.accepted_ns)]
