"""Finds a file that ranks fill in slices, and in which a dead rank has left its slice empty.

Invariant: the proof has two parts. A process of the save has died with the file open for writing, and the file has
zeros where that of the save before has data. So a dead reader and a sparse file prove nothing.
"""

from collections.abc import Callable, Collection, Iterable
from functools import partial

from fs.checkpoints.records import Ending, SavedFile
from fs.writers.writes import SECOND_NS, Writer, role_in_job
from replicator.saves.book import KeptSeries
from replicator.saves.evidence.deaths import Deaths
from replicator.saves.evidence.listing import SeriesReader

SAMPLES, SAMPLE_BYTES = 512, 4096
RANK_NS = (
    60 * SECOND_NS
)  # a process that starts this long after the last change is no rank of the save


class UnfilledFiles:
    """Examines the newest numbered save of a series."""

    def __init__(self, deaths: Deaths, reader: SeriesReader) -> None:
        self._deaths = deaths
        self._reader = reader

    def suspects(self, series: KeptSeries, endings: Collection[Ending]) -> dict[str, Writer]:
        """Returns the keys of the newest save that were open at a death, each with its process."""
        if series.record.is_fixed or not series.history.saves:
            return {}
        files, suspects = series.history.saves[-1].listing.files, {}
        for writer in self._deaths.dead_editors(endings):
            for edit in writer.edits:
                is_rank = writer.born_ns < (edit.replaced_ns or 0) + RANK_NS
                if is_rank and edit.key in files and files[edit.key].ino == edit.ino:
                    suspects[edit.key] = writer
        return suspects

    async def find(self, series: KeptSeries, endings: Collection[Ending]) -> dict[SavedFile, str]:
        """Returns the unfilled files, each with the reason."""
        unfilled = {}
        for key, writer in self.suspects(series, endings).items():
            file = series.history.saves[-1].listing.files[key]
            is_closed = not series.history.saves[-1].listing.writing
            if is_closed and await self._has_new_zeros(series, file):
                unfilled[file] = f"{writer.describe_end()} before it had filled its part of {key}"
        return unfilled

    async def _has_new_zeros(self, series: KeptSeries, file: SavedFile) -> bool:
        known = (*series.history.candidates(), *series.record.checkpoints())
        label, role = series.history.saves[-1].label, role_in_job(file.key)
        earlier = (one for save in known if save.label != label for one in save.files)
        model = next((one for one in earlier if role_in_job(one.key) == role), None)
        if model is None or file.size < SAMPLE_BYTES:
            return False
        last = file.size - SAMPLE_BYTES
        offsets = [*range(0, last, max(SAMPLE_BYTES, last // SAMPLES)), last]
        zeros = await self._reader.read(file, partial(_zeros, offsets))
        if not zeros:
            return False
        usual = await self._reader.read(model, partial(_zeros, zeros))
        return usual is not None and usual != zeros


def _zeros(offsets: Iterable[int], read: Callable[[int, int], bytes]) -> list[int]:
    return [offset for offset in offsets if not any(read(offset, SAMPLE_BYTES))]
