"""Finds the checkpoint of a series that was in the store before ckptfs, and so has no manifest.

Invariant: it is read from the objects, because the job may have replaced its names already.
"""

import stat

from fs.checkpoints.records import MAX_FILES, SavedFile, WholeSave, replace
from fs.checkpoints.save import UNSEEN
from fs.metadata.object_table import UNKNOWN_MTIME_NS, StoredObject
from fs.metadata.paths import paths_above
from fs.threads import in_slices
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.evidence.listing import is_pointer
from replicator.saves.site import Names
from replicator.writeback.context import TransferContext


class FoundSaves:
    """Reads the objects of *transfer*, before any upload to their series."""

    def __init__(self, transfer: TransferContext, book: SeriesBook, names: Names) -> None:
        self._objects = transfer.objects
        self._node_ids = transfer.index.node_ids
        self._book = book
        self._names = names

    async def checkpoint_of(self, series: KeptSeries) -> WholeSave | None:
        """Returns the save that a job is about to replace; None if the names of the series show it well enough."""
        label, objects = await self._newest(series)
        files = []
        async for stored in in_slices(objects):
            if stored.mtime_ns == UNKNOWN_MTIME_NS:
                return None
            if stat.S_ISREG(stored.mode) and not is_pointer(file := self._as_file(stored)):
                files.append(file)
        weights = [file for file in files if file.is_data]
        now_ns = self._names.now_ns()
        is_found = all(self._book.is_from_before(file, now_ns) for file in weights)
        if not (weights and is_found) or len(files) > MAX_FILES:
            return None
        if label and all(self._names.find(file.key) for file in weights):
            # step_4/ is still there, and a review checks its formats.
            return None
        above = {path for file in files for path in paths_above(file.key.rpartition("/")[0])}
        return WholeSave(
            label,
            max(file.mtime_ns for file in weights),
            tuple(files),
            directories=tuple(filter(None, map(self._directory, sorted(above - {""})))),
            carried=tuple(file.key for file in files if not (label or file.is_data)),
            doubt=UNSEEN,
        )

    def stored_version(self, key: str) -> SavedFile | None:
        stored = self._objects.get(key)
        is_known = stored and stat.S_ISREG(stored.mode) and stored.mtime_ns != UNKNOWN_MTIME_NS
        return self._as_file(stored) if stored and is_known else None

    async def _newest(self, series: KeptSeries) -> tuple[str, list[StoredObject]]:
        """Returns the label of the checkpoint with the highest numbers, and its objects."""
        entries: dict[tuple[tuple[int, ...], str], list[str]] = {}
        for home in series.record.homes:
            async for stored in in_slices(self._objects.first_files(home)):
                place = self._book.locate(stored.key)
                if place is None or place.series != series.record.name:
                    continue
                group = place.group
                numbers, entry = (group.numbers, group.entry) if group else ((), stored.key)
                entries.setdefault((numbers, place.label), []).append(entry)
        newest, objects = max(entries, default=((), "")), []
        async for entry in in_slices(entries.get(newest, [])):
            objects += self._objects.at_or_below(entry)
        return newest[1], objects

    def _directory(self, path: str) -> SavedFile | None:
        stored = self._objects.get(path + "/")
        directory = self._names.find(path) or (self._as_file(stored) if stored else None)
        return directory and replace(directory, mtime_ns=0)

    def _as_file(self, stored: StoredObject) -> SavedFile:
        version = self._node_ids.ino(stored.ino), stored.version
        attributes = stored.mtime_ns, stored.mode, stored.uid, stored.gid
        return SavedFile(stored.key, *version, stored.size, *attributes)
