"""Tells each series how its writers have ended.

Invariants:
- The first ending after a file was written is that of its writer. Without one, the writer may still run.
- A death waits in its series until no writer of an unfinished save is left. It is then used once.
- That the writers have outlived a doubtful state is recorded, so no later death can be taken for its cause.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterable

from fs.checkpoints.records import EVERY_ARENA, NO_TIME, Ending, SavedFile, replace
from fs.checkpoints.recovery import OUTLIVED_NS, OUTLIVED_SAVES, Death
from fs.checkpoints.save import Save
from fs.keeper.book import KeptSeries, SeriesBook, directory_of
from fs.keeper.site import Names, Site

MAX_WAITING = 256
MANY_FILES = 1000  # an ending with this many may lack earlier ones (fs.fuse.exits)
JOB_DIED = "the death of its job"


class Deaths:
    """The deaths that concern the series of *book*. All but `note` need the lock of the series, and its listing."""

    def __init__(self, book: SeriesBook, names: Names, site: Site) -> None:
        self._book = book
        self._names = names
        self._site = site

    def note(self, ending: Ending) -> None:
        """Notes that a process has ended, and wakes the series that it may have written, or that wait for it."""
        for series in self._written_by(ending) if ending.has_died else ():
            if len(series.deaths) < MAX_WAITING:
                series.deaths[ending] = JOB_DIED
                series.hurry.send()
        for series in self._book.series.values():
            if series.deaths:
                series.wake(has_changed=True)

    def _written_by(self, ending: Ending) -> set[KeptSeries]:
        keys, inos = self._keys_of(ending), ending.inos or frozenset()
        found = set(filter(None, map(self._book.series_of, keys)))
        # a file with a temporary name belongs to no series, but its directory may
        places = filter(None, map(self._book.locate, set(map(directory_of, keys))))
        names = {place.series for place in places}
        return found | {
            series
            for name, series in self._book.series.items()
            if name in names
            or not inos.isdisjoint(series.inos)
            or (series.history.doubted() and any(ino in inos for ino, _ in series.kept))
        }

    def _keys_of(self, ending: Ending) -> set[str]:
        files = (file for ino in ending.inos or () for file in self._names.names_of(ino))
        return {*ending.open_keys, *(file.key for file in files)}

    def _finder(self, series: KeptSeries) -> Callable[[SavedFile], Ending | None]:
        """Returns a function that finds the ending of a file's writer."""

        @functools.cache
        def endings(arena: int) -> list[Ending]:
            waiting = (each for each in series.deaths if each.arena == arena)
            return sorted((*self._site.endings(arena), *waiting), key=lambda each: each.at_ns)

        return lambda file: next(
            (each for each in endings(self._site.writer_of(file)) if each.has_written(file)), None
        )

    def _have_ended(self, series: KeptSeries, saves: Iterable[Save], since_ns: int = 0) -> bool:
        is_foreign = series.history.is_foreign
        files = (file for save in saves for file in save.data() if not is_foreign(save, file))
        endings = map(self._finder(series), files)
        return all(each is not None and each.at_ns >= since_ns for each in endings)

    def is_loss(self, ending: Ending) -> bool:
        """Returns whether an ending is that of one arena, which has not left in order."""
        earlier = self._site.endings(ending.arena)
        has_left = any(each.inos is None and each.at_ns != NO_TIME for each in earlier)
        return ending.inos is None and ending.arena > 0 and not has_left

    def forget_unrelated(self, series: KeptSeries, deaths: Collection[Ending]) -> None:
        """Forgets those of *deaths* whose processes have not written the newest saves."""
        saves = series.history.since_complete()
        files = [each for one in saves for each in (*one.written.values(), *one.pointers.values())]
        writers = set(map(self._finder(series), files))
        unfinished = [save for save in saves if not save.is_complete and save.label]
        # a directory has no writer, and the job may have been restarted since its last save
        is_unclaimed = any(not save.written for save in unfinished)
        arenas = set(map(self._site.writer_of, files if is_unclaimed else ()))
        for ending in deaths:
            places = filter(None, map(self._book.locate, ending.open_keys))
            if not (
                ending in writers
                or ending.arena == EVERY_ARENA
                or (ending.arena in arenas and self.is_loss(ending))
                or any(place.series == series.record.name for place in places)
                or not series.trackers.keys().isdisjoint(ending.open_keys)
                or any(any(map(save.contains, self._keys_of(ending))) for save in unfinished)
            ):
                series.deaths.pop(ending, None)

    def is_over(self, series: KeptSeries) -> bool:
        """Returns whether a writer has died, and nobody can finish the newest saves any more."""
        history = series.history
        if not series.deaths or any(save.listing.writing for save in history.current.values()):
            return False
        if any(each.inos is None for each in series.deaths):
            return True  # without their node, the other ranks may hang for long
        unfinished = (each for each in history.since_complete() if not each.is_complete)
        ending_of, is_foreign = self._finder(series), history.is_foreign
        files = (file for save in unfinished for file in save.data() if not is_foreign(save, file))
        return all(ending_of(file) or self._may_have_ended(file) for file in files)

    def _may_have_ended(self, file: SavedFile) -> bool:
        """Returns whether a process has ended that wrote too many files to list them all, and so perhaps this one."""
        endings = self._site.endings(self._site.writer_of(file))
        return any(
            len(each.inos or ()) >= MANY_FILES and file.mtime_ns <= each.at_ns for each in endings
        )

    def describe(self, series: KeptSeries) -> Death:
        """Returns the deaths of a series as one. It must have some."""
        deaths, ending_of = list(series.deaths), self._finder(series)

        is_everyone = any(each.arena == EVERY_ARENA for each in deaths)

        def is_of_dead(file: SavedFile) -> bool:
            return is_everyone or ((ending := ending_of(file)) is not None and ending.has_died)

        def has_written(save: Save) -> bool:
            return is_everyone or any(map(is_of_dead, save.written.values()))

        closed = (
            (ending, self._names.find(key))
            for ending in deaths
            for key in ending.open_keys
            if ending.inos is not None  # a lost node has closed nothing
        )
        return Death(
            max(each.at_ns for each in deaths),
            has_written,
            any(each.inos is None for each in deaths),
            {key for each in deaths for key in each.open_keys},
            {file.id for ending, file in closed if file and ending.has_written(file)},
            is_of_dead,
        )

    async def note_outlived(
        self, series: KeptSeries, arenas_of: Callable[[list[Save]], set[int]]
    ) -> None:
        """Records that the writers of a doubtful state have ended well, or have lived on."""
        _forget_outlived(series)
        history = series.history
        doubted = history.doubted()
        until_ns = max((save.touched_ns for save in doubted), default=0)
        if until_ns <= series.record.outlived_ns or any(save.listing.writing for save in doubted):
            return
        models, since_ns = doubted, 0
        if not any(map(Save.data, doubted)):  # only a writer that lived then can have begun it
            models, since_ns = history.since_complete(), until_ns
        if not (any(save.data() for save in models) and self._have_ended(series, models, since_ns)):
            length_ns = max(OUTLIVED_NS, OUTLIVED_SAVES * history.habit.length_ns)
            if self._names.now_ns() - history.changed_ns < length_ns:
                return
            if await self._site.find_silent(arenas_of(history.since_complete())):
                return
        if not series.deaths:
            series.record = replace(series.record, outlived_ns=until_ns)


def _forget_outlived(series: KeptSeries) -> None:
    """Forgets that a save looked unfinished, once it is whole. Else its later deletion would pass for an old one."""
    record = series.record
    for save in series.history.since_complete()[:1]:
        kept = [each for each in record.checkpoints() if each.label == save.label]
        is_whole = all(file.key in save.listing.files for each in kept for file in each.files)
        is_current = series.history.current.get(save.label) is save and save.is_complete
        if kept and is_whole and is_current and save.saved_ns <= record.outlived_ns <= save.last_ns:
            series.record = replace(record, outlived_ns=save.saved_ns - 1)
