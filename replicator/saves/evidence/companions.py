"""Finds the files that a job has saved together with a checkpoint, outside its series.

A job may write state.pt and then step_5/. If it dies in step_5/, state.pt must return as it was with step_4/, although
its own series has gone on. So the series of step_4/ keeps that version as a companion.

Under fixed names, the first save of fewer ranks looks unfinished, and so does a final model.pt without optim.pt. The
next save overwrites such an *unproven* one, so its files are kept in the same way.

Invariant: a checkpoint loses its companions when its job has saved twice without its series.
"""

import itertools
from weakref import WeakKeyDictionary

from fs.checkpoints.habit import small_names
from fs.checkpoints.learning import is_named_like_state
from fs.checkpoints.names import is_best, is_staged
from fs.checkpoints.records import SavedFile, SeriesRecord, WholeSave, replace
from fs.checkpoints.vocabulary import is_result, is_tracker
from fs.metadata.paths import directory_of
from fs.threads import in_slices
from fs.writers.bursts import Burst, saves_of
from fs.writers.writes import SECOND_NS, Kind, Write, Writer, WriterId, role_in_job
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.evidence.removals import released_locks
from replicator.saves.recovery_rules.comparison import DUE_NS
from replicator.saves.recovery_rules.undo import UndoRefusal
from replicator.saves.site import Names

RECENT_WRITES = 64


class Companions:
    """Keeps the companions in the records of the series of *book*."""

    def __init__(self, book: SeriesBook, names: Names) -> None:
        self._book = book
        self._names = names
        self._bursts = WeakKeyDictionary[KeptSeries, dict[WriterId, tuple[Writer, list[Burst]]]]()

    async def update(self, series: KeptSeries, checkpoints: list[WholeSave]) -> None:
        """Sets the companions of these checkpoints, and drops all others. Needs the lock of the series."""
        companions, known = {}, self._bursts.get(series, {})
        cached = self._bursts[series] = {}
        for checkpoint in checkpoints:
            files = {
                file.key: file for file in series.record.companions.get(checkpoint.saved_ns, ())
            }
            own = {file.key: file for file in checkpoint.files}
            async for writer in in_slices(self._book.writers.authors(checkpoint.files)):
                seen, saves = known.get(writer.id, (None, []))
                saves = saves if seen is writer else self._saves_beyond(series, writer)
                known[writer.id] = cached[writer.id] = writer, saves
                matching = [save for save in saves if _made_by(save.large, own)]
                for save in saves if matching else ():
                    if save not in matching:  # later changes can move the border between two saves
                        for key in _made_by(save.large, files):
                            del files[key]
                for save in matching:
                    files |= self._files_beyond(series, save)
                last = [write for save in saves[-2:] for write in save.large]
                if last and all(self._is_beyond(series, write) for write in last):
                    files = {}
                    break
            for key in (
                released_locks(files.values(), self._book, self._names.now_ns()) & files.keys()
            ):
                del files[key]
            if files:
                companions[checkpoint.saved_ns] = tuple(file for _, file in sorted(files.items()))
        if series.record.is_fixed and checkpoints:
            companions |= self._unproven(series, checkpoints[-1])
        series.note_companions(companions)

    def _unproven(self, series: KeptSeries, last: WholeSave) -> dict[int, tuple[SavedFile, ...]]:
        """Returns the files of the first save after the checkpoint *last*, if it may be finished."""
        saves = series.history.since_complete()
        if len(saves) > 1 and saves[1] is saves[-1] and not saves[1].problem:
            save, before = saves[1], saves[0]
            has_roles = {*map(role_in_job, save.written)} >= {*map(role_in_job, before.written)}
            authors = self._book.writers.authors(save.data())
            is_final = bool(authors) and all(writer.has_ended_well for writer in authors)
            is_quiet = self._names.now_ns() - save.changed_ns >= SECOND_NS
            if (
                (has_roles or is_final)
                and is_quiet
                and save.last_ns not in series.record.companions
            ):
                keys = sorted(
                    {*save.written, *small_names(save, before)} & save.listing.files.keys()
                )
                return {save.last_ns: tuple(save.listing.files[key] for key in keys)}
        ended_ns = max(
            (file.mtime_ns for file in last.files if file.is_data), default=last.saved_ns
        )
        return {ns: files for ns, files in series.record.companions.items() if ns > ended_ns}

    def _is_beyond(self, series: KeptSeries, write: Write) -> bool:
        if write.key in series.trackers or is_staged(write.key) or is_best(write.key):
            return False
        place = self._book.locate(write.key)
        return place is not None and place.series != series.record.name

    def _saves_beyond(self, series: KeptSeries, writer: Writer) -> list[Burst]:
        """Returns the saves of a process; none if it writes only this series, as most do."""
        recent = (
            write for write in writer.writes[-RECENT_WRITES:] if write.kind is not Kind.DELETE
        )
        if not any(self._is_beyond(series, write) for write in recent):
            return []
        return saves_of(writer.writes, self._book.group_of, writer.loaded)

    def _files_beyond(self, series: KeptSeries, save: Burst) -> dict[str, SavedFile]:
        files = {}
        for key, write in save.files.items():
            file = (
                self._names.find(key)
                if self._is_beyond(series, write) and not write.is_open
                else None
            )
            if file is not None and write.has_made(file):
                files[key] = file
                above = key
                while (above := directory_of(above)) and (directory := self._names.find(above)):
                    files[above] = replace(directory, mtime_ns=0)
        return files


def fixed_companions(book: SeriesBook, record: SeriesRecord) -> tuple[str, ...]:
    """Returns the fixed names that a job may load with a numbered checkpoint, for its manifest."""
    files = () if record.is_fixed else itertools.chain(*record.companions.values())
    keys = {file.key for file in files if file.is_data or is_named_like_state(file.key)}
    fixed = (key for key in keys if not (book.group_of(key) or is_result(key) or is_tracker(key)))
    return tuple(sorted(key for key in fixed if not key.endswith("/"))[:RECENT_WRITES])


async def companion_ahead(series: KeptSeries, names: Names) -> UndoRefusal | None:
    """Warns a new mount of a state.pt that is newer than step_3/. Without half of step_4/, both would load."""
    whole = series.history.since_complete()[:1]
    if not (whole and series.companion_keys):
        return None
    until_ns = whole[0].last_ns + max(DUE_NS, series.history.habit.length_ns)
    for directory in sorted(set(map(directory_of, series.companion_keys))):
        entries = [
            one for one in await names.entries(directory) if one.key in series.companion_keys
        ]
        for file in await names.complete(entries):
            if file.mtime_ns > max(until_ns, series.record.accepted_ns):
                reason = f"{file.key} is newer than {whole[0].label}; check it before you resume"
                return UndoRefusal(reason, key=file.key)
    return None


def unproven_files(record: SeriesRecord) -> list[SavedFile]:
    """Returns the kept versions that belong to no checkpoint."""
    others = record.companions.keys() - {one.saved_ns for one in record.checkpoints()}
    return [file for saved_ns in others for file in record.companions[saved_ns]]


def _made_by(writes: list[Write], files: dict[str, SavedFile]) -> list[str]:
    """Returns the keys of the versions that are the results of some changes."""
    return [one.key for one in writes if one.key in files and one.has_made(files[one.key])]
