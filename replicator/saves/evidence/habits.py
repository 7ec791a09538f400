"""Learns from the behaviour of jobs which names are series.

Invariants:
- Unknown numbered names (`G_3000.pth`) are a series once the job has shown it (fs.checkpoints.learning).
- At most MAX_LESSONS such series are remembered. The oldest that no job uses is forgotten first.
  Other lessons end with the directories that they are about.
- Numbered files from 0 on that are overwritten together (`checkpoint_0.pt`, one for each rank) are fixed names.
- A directory without known weights is a series of fixed names once a large file in it is overwritten.
- Series that one pointer names are one series.
"""

import re

from fs.checkpoints.learning import SeriesLearner
from fs.checkpoints.names import is_best, stems_of
from fs.checkpoints.records import SavedFile
from fs.metadata.paths import directory_of
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.site import Names

LARGE_BYTES = 1 << 20
MAX_REMEMBERED = 10_000
MAX_LESSONS = 1000


class Habits:
    """Writes its lessons to the notes of *book*."""

    def __init__(self, book: SeriesBook, names: Names) -> None:
        self._book = book
        self._names = names
        self._learner = SeriesLearner(names.find)
        self._large: dict[str, SavedFile] = {}

    def learn_from_file(self, file: SavedFile) -> bool:
        """Learns from a file that has changed. Returns whether it has overwritten a large one."""
        grouping = self._book.grouping
        rule, _ = grouping.place(file.key)
        if rule.pattern is None:
            self._remember(self._learner.observe(file, grouping.lessons))
        place = self._book.locate(file.key)
        if place is None or place.group is not None or not file.is_data or file.size < LARGE_BYTES:
            return False
        if len(self._large) > MAX_REMEMBERED:
            self._large.clear()
        before, self._large[file.key] = self._large.get(file.key, file), file
        is_as_large = abs(file.size - before.size) < before.size // 10
        return is_as_large and before.id != file.id and before.mtime_ns != file.mtime_ns

    def _remember(self, lessons: list[str]) -> None:
        """Adds lessons to the notes, and lists the series again whose files may belong to another one now."""
        book = self._book
        new = [lesson for lesson in lessons if lesson not in book.notes.rotated]
        if not new:
            return
        used = {each for name in book.series for each in (name, *stems_of(name))}
        known = sorted(book.notes.rotated, key=used.__contains__)
        book.learn_rotated([*known, *new][-MAX_LESSONS:])
        # the rest of a lesson's path may stand for many directories
        directory = directory_of(re.split("[#*]", new[0])[0] + "#")
        for series in book.series.values():
            if any(home.startswith(directory) for home in series.record.homes):
                series.wake(has_changed=True)

    async def learn_from_series(self, series: KeptSeries) -> None:
        """Learns from a numbered series that was just listed."""
        if not series.record.is_fixed and series.history.current:
            await self._learn_rewriting(series)
            self._learn_joining(series)

    async def _learn_rewriting(self, series: KeptSeries) -> None:
        history, record = series.history, series.record
        saves = list(history.current.values())
        entries = [entry for save in saves for entry in save.listing.entries]
        is_rewritten = sum(save.is_rewrite for save in saves) >= 2
        if (
            not is_rewritten
            or len(record.homes) > 1
            or any(each.key.endswith("/") for each in entries)
        ):
            return
        files = {
            place.group.numbers: file
            for file in await self._names.entries(record.homes[0])
            if (place := self._book.locate(file.key))
            and place.group
            and place.series == record.name
        }
        times = [file.mtime_ns for file in files.values()]
        is_one_for_each_rank = files and files.keys() == {(rank,) for rank in range(len(files))}
        if is_one_for_each_rank and max(times) - min(times) <= self._book.settle_ns:
            self._book.learn_rewritten(series, entries[0].key)

    def _learn_joining(self, series: KeptSeries) -> None:
        named = _named_by_pointers(series)
        if not any(directory_of(key) not in series.record.homes for key, _, _ in named):
            return
        for other in self._book.series.values():
            if other is not series and named & _named_by_pointers(other):
                first, second = sorted((series, other), key=lambda each: each.record.name)
                joined = self._book.notes.joined
                if first.record.name not in joined and second.record.name not in joined:
                    self._book.learn_joined(first, second)


def _named_by_pointers(series: KeptSeries) -> set[tuple[str, int, str]]:
    return {
        (pointer.key, pointer.version, label)
        for label, save in series.history.current.items()
        for pointer in save.listing.pointers
        if not is_best(label)
    }
