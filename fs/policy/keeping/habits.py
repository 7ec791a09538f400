"""Learns from the behaviour of jobs which names are series.

Invariants:
- Unknown numbered names (`snap7`) are a series after the job has twice deleted one and saved a higher one.
- Numbered files from 0 on that are overwritten together (`checkpoint_0.pt`, one for each rank) are fixed names.
- A directory without known weights is a series of fixed names once a large file in it is overwritten.
- Series that one pointer names are one series.
"""

from __future__ import annotations

from collections import Counter, defaultdict

from fs.checkpoints.keeping.records import SavedFile, replace
from fs.checkpoints.names import Group, guesses, is_best
from fs.policy.keeping.book import KeptSeries, SeriesBook, directory_of
from fs.policy.keeping.site import Names

ROTATIONS = 2
LARGE_BYTES = 1 << 20
MAX_REMEMBERED = 10_000


class Habits:
    """Writes its lessons to the notes of *book*."""

    def __init__(self, book: SeriesBook, names: Names) -> None:
        self._book = book
        self._names = names
        self._entries: defaultdict[str, dict[str, tuple[int, ...]]] = defaultdict(dict)
        self._rotations: Counter[str] = Counter()
        self._large: dict[str, SavedFile] = {}

    def learn_from_file(self, file: SavedFile) -> bool:
        """Learns from a file that has changed. Returns whether it has overwritten a large one."""
        place = self._book.locate(file.key)
        if place is None or place.group is not None or not file.is_data:
            return False
        if len(self._large) + len(self._entries) > MAX_REMEMBERED:
            for table in (self._large, self._entries, self._rotations):
                table.clear()
        for group in guesses(file.key):
            self._learn_rotation(group)
        if file.size < LARGE_BYTES:
            return False
        before, self._large[file.key] = self._large.get(file.key, file), file
        is_as_large = abs(file.size - before.size) < before.size // 10
        return is_as_large and before.id != file.id and before.mtime_ns != file.mtime_ns

    def _learn_rotation(self, group: Group) -> None:
        if group.entry in self._entries[group.series]:
            return
        entries = self._entries[group.series]
        oldest = next(iter(entries), None)
        if oldest is not None and self._names.find(oldest) is None:
            self._rotations[group.series] += entries.pop(oldest) < group.numbers
        if len(entries) < MAX_REMEMBERED // 100:
            entries[group.entry] = group.numbers
        if (
            self._rotations[group.series] >= ROTATIONS
            and group.series not in self._book.notes.rotated
        ):
            self._book.notes.rotated.append(group.series)
            self._book.grouping.learn_rotated([group.series])
            for series in self._book.series.values():
                if series.overlaps(group.directory):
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
            self._book.notes.rewritten.append(record.name)
            self._book.series_of(entries[0].key, is_evidence=True)
            series.wake(has_changed=True)

    def _learn_joining(self, series: KeptSeries) -> None:
        named = _named_by_pointers(series)
        if not any(directory_of(key) not in series.record.homes for key, _, _ in named):
            return
        for other in self._book.series.values():
            if other is not series and named & _named_by_pointers(other):
                first, second = sorted((series, other), key=lambda each: each.record.name)
                joined = self._book.notes.joined
                if first.record.name in joined or second.record.name in joined:
                    continue
                parts = [name for name, whole in joined.items() if whole == second.record.name]
                joined |= dict.fromkeys((second.record.name, *parts), first.record.name)
                homes = dict.fromkeys(first.record.homes + second.record.homes)
                first.record = replace(first.record, homes=tuple(homes))
                first.wake(has_changed=True)
                second.wake(has_changed=True)


def _named_by_pointers(series: KeptSeries) -> set[tuple[str, int, str]]:
    return {
        (pointer.key, pointer.version, label)
        for label, save in series.history.current.items()
        for pointer in save.listing.pointers
        if not is_best(label)
    }
