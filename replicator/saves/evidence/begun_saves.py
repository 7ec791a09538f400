"""Tells a new mount, through the mark of a series, that a save has gone on after the files that the store has.

That is the proof that its rest is lost. Without it, model.pt beside an old optim.pt may be a final model, and a new
state.json beside old weights may be an edit.

Invariant: a small file counts only if its writer, or a fork of it, has gone on to the weights.
"""

import posixpath
from collections.abc import Callable, Iterable, Iterator

from fs.checkpoints.habit import opening_files
from fs.checkpoints.names import is_staged
from fs.checkpoints.records import OpenWriter, SavedFile
from fs.writers.writes import SECOND_NS, Write, role_in_job
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.recovery_rules.comparison import DUE_NS
from replicator.saves.recovery_rules.jobs import HELPER_NS
from replicator.saves.recovery_rules.undo import UndoRefusal


def note_divided_save(
    series: KeptSeries, is_stored: Callable[[SavedFile], bool], writers: Iterable[OpenWriter]
) -> None:
    """Advances `begun_ns` to the last file that a usual one has followed, if a cut may divide their save."""
    history, homes = series.history, series.record.homes
    staged = [one for one in writers if is_staged(one.key) and one.key.startswith(homes)]
    for save in history.saves[-2:]:
        since_ns, until_ns = save.first_ns, save.last_ns + DUE_NS
        files = [one for one in history.usual_files(save) if since_ns <= one.mtime_ns <= until_ns]
        before = history.predecessor_of(save)
        opened = (
            history.name_of(one.key) for one in save.listing.writing if one.key not in save.written
        )
        is_writing = before is not None and not before.names.keys().isdisjoint(opened)
        if staged and save is history.saves[-1]:  # optim.tmp follows model.pt
            stems = {posixpath.splitext(name)[0] for name in history.missing_names(save)}
            is_writing |= any(history.name_of(one.key).startswith(tuple(stems)) for one in staged)
        times_ns = sorted({file.mtime_ns for file in files})[: None if is_writing else -1]
        if not times_ns or times_ns[-1] <= series.begun_ns:
            continue
        stored_ns = max((one.mtime_ns for one in files if is_stored(one)), default=0)
        # The intent of a switch covers the files of one cut.
        is_late = is_writing or any(one.mtime_ns > stored_ns + SECOND_NS for one in files)
        if series.lacks_pauses or (stored_ns and is_late):
            series.note_begun(times_ns[-1])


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
