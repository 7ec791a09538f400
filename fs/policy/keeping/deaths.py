"""Tells each series how its writers have ended.

Invariants:
- The first ending after a file was written is that of its writer. Without one, the writer may still run.
- A death waits in its series until no writer of an unfinished save is left. It is then used once.
- That the writers have outlived a doubtful state is recorded, so no later death can be taken for its cause.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from fs.checkpoints.keeping.records import EVERY_ARENA, Ending, SavedFile, replace
from fs.checkpoints.keeping.recovery import Death
from fs.checkpoints.keeping.save import Save
from fs.policy.keeping.book import KeptSeries, SeriesBook, directory_of
from fs.policy.keeping.site import Names, Site

OUTLIVED_NS, OUTLIVED_SAVES = 60 * 10**9, 3  # the longer of these
MAX_WAITING = 256
JOB_DIED = "the death of its job"


class Deaths:
    """The deaths that concern the series of *book*. All but `note` need the lock of the series, and its listing."""

    def __init__(self, book: SeriesBook, names: Names, site: Site) -> None:
        self._book = book
        self._names = names
        self._site = site

    def note(self, ending: Ending) -> None:
        """Notes that a process has ended, and wakes the series that it may have written."""
        found = {series for series in self._book.series.values() if series.deaths}
        if ending.has_died and ending.inos is not None:
            keys = self._keys_of(ending)
            found |= set(filter(None, map(self._book.series_of, keys)))
            places = filter(None, map(self._book.locate, set(map(directory_of, keys))))
            names = {place.series for place in places}
            for name, series in self._book.series.items():
                inos = series.inos | {ino for ino, _ in series.kept}
                if name in names or not inos.isdisjoint(ending.inos):
                    found.add(series)
            for series in found:
                if len(series.deaths) < MAX_WAITING:
                    series.deaths[ending] = JOB_DIED
        for series in found:
            series.wake(has_changed=True)

    def _keys_of(self, ending: Ending) -> set[str]:
        files = (file for ino in ending.inos or () for file in self._names.names_of(ino))
        return {*ending.open_keys, *(file.key for file in files)}

    def _ending_of(self, series: KeptSeries, file: SavedFile) -> Ending | None:
        arena = self._site.writer_of(file)
        endings = *self._site.endings(arena), *series.deaths
        own = (each for each in endings if each.arena == arena and each.has_written(file))
        return min(own, key=lambda each: each.at_ns, default=None)

    def _have_ended(self, series: KeptSeries, saves: Iterable[Save]) -> bool:
        files = (file for save in saves for file in save.written.values() if file.is_data)
        return all(self._ending_of(series, file) for file in files)

    def select(self, series: KeptSeries) -> Death | None:
        """Forgets the deaths of processes that have not written the newest saves. Returns the others."""
        saves = series.history.since_complete()
        files = [
            each for save in saves for each in (*save.written.values(), *save.pointers.values())
        ]
        writers = {self._ending_of(series, file) for file in files}
        unfinished = [save for save in saves if not save.is_complete and save.label]

        def is_writer(ending: Ending) -> bool:
            places = filter(None, map(self._book.locate, ending.open_keys))
            return (
                ending in writers
                or ending.arena == EVERY_ARENA
                or any(place.series == series.record.name for place in places)
                or not series.trackers.keys().isdisjoint(ending.open_keys)
                or any(any(map(save.contains, self._keys_of(ending))) for save in unfinished)
            )

        deaths = series.deaths = {
            ending: cause for ending, cause in series.deaths.items() if is_writer(ending)
        }
        if not deaths:
            return None

        def has_written(save: Save) -> bool:
            endings = (self._ending_of(series, file) for file in save.written.values())
            is_everyone = any(each.arena == EVERY_ARENA for each in deaths)
            return is_everyone or any(each is not None and each.has_died for each in endings)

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
        )

    def is_over(self, series: KeptSeries) -> bool:
        """Returns whether nobody can finish the newest saves any more. The other ranks of a lost node may hang."""
        saves = series.history.since_complete()
        if any(save.listing.writing for save in series.history.current.values()):
            return False
        is_of_node = any(each.inos is None for each in series.deaths)
        return is_of_node or self._have_ended(
            series, (each for each in saves if not each.is_complete)
        )

    async def note_outlived(
        self, series: KeptSeries, arenas_of: Callable[[list[Save]], set[int]]
    ) -> None:
        """Records that the writers of a doubtful state have ended well, or have lived on."""
        history = series.history
        doubted = history.doubted()
        until_ns = max((save.touched_ns for save in doubted), default=0)
        if until_ns <= series.record.outlived_ns or any(save.listing.writing for save in doubted):
            return
        models = doubted if any(save.data() for save in doubted) else history.since_complete()
        if not self._have_ended(series, models):
            length_ns = max(OUTLIVED_NS, OUTLIVED_SAVES * history.habit.length_ns)
            if self._names.now_ns() - history.changed_ns < length_ns:
                return
            if await self._site.find_silent(arenas_of(history.since_complete())):
                return
        if not series.deaths:
            series.record = replace(series.record, outlived_ns=until_ns)
