"""Ends the warnings about recoveries, and deletes the old folders in .ckptfs-aside.

Invariants:
- A folder stays while its recovery can be undone, and for at least a day unless RAM is short.
- The folder of a recovery stays until each of its whole weights has a successor: a newer file with the same name,
  numbers ignored, in a complete checkpoint. That needs no record of the recovery, so it holds on a new mount too.
"""

import logging
import os

from fs.checkpoints.aside import RECOVERY, ROLLBACK, folder_time_ns, original_key
from fs.checkpoints.names import ASIDE
from fs.checkpoints.records import RecoveryReport, SavedFile, replace
from fs.writers.writes import role_in_job
from replicator.saves.book import SeriesBook
from replicator.saves.site import Names, Site, StoreSide, files_below

log = logging.getLogger("ckptfs.keeper")

ASIDE_NS = 86_400 * 10**9


class Expiry:
    """Looks after the finished recoveries of *book*. Raises CkptfsError, FsError."""

    def __init__(self, book: SeriesBook, names: Names, site: Site, store: StoreSide | None) -> None:
        self._book = book
        self._names = names
        self._site = site
        self._store = store
        self._awaited: dict[str, list[str]] = {}  # by folder: its weights without a successor

    def end_warnings(self, series: str | None = None) -> None:
        """Ends the warnings about recoveries whose jobs have saved again. *series*: only for that one."""
        for report in self._book.notes.reports:
            if not report.is_over and series in (None, report.series) and self._has_saved(report):
                self._book.note_over(report)

    async def tidy(self) -> None:
        self.end_warnings()
        undoable = self._undoable()
        top = self._names.find(ASIDE)
        if top is None or top.uid != os.getuid():
            return
        for entry in await self._names.entries(top.key):
            folder = entry.key
            if (
                folder not in undoable
                and self._is_due(folder)
                and not await self._is_needed(folder)
            ):
                log.info("deleting %s, which has expired", folder)
                await self._names.remove_tree(folder)
                self._awaited.pop(folder, None)

    def _undoable(self) -> set[str]:
        records = (series.record for series in self._book.series.values())
        return {done.folder for record in records for done in record.reversals}

    def _has_saved(self, report: RecoveryReport) -> bool:
        """Returns whether a job has finished a save since its recovery, or its run was removed."""
        if (
            report.folder not in self._undoable()
            and self._names.now_ns() - report.at_ns > self._book.settle_ns
        ):
            return True  # under unknown names, nothing else shows the end of a save
        keys = (report.path + "/", report.path) if report.path else ()
        return any(file.mtime_ns > report.at_ns for key in keys for file in self._kept_with(key))

    def _is_due(self, folder: str) -> bool:
        is_short = self._store is None and self._site.is_short_of_memory()
        if is_short and any(one.folder == folder for one in self._book.notes.reports):
            return True
        return 0 < folder_time_ns(folder) < self._names.now_ns() - ASIDE_NS

    async def _is_needed(self, folder: str) -> bool:
        if folder.endswith(f"{ROLLBACK}/"):
            # These checkpoints are whole, and a rule may have promised to keep them.
            return self._store is not None and self._store.retains()
        if not folder.endswith(f"{RECOVERY}/"):
            return False
        if folder not in self._awaited:
            self._awaited[folder] = await self._whole_weights(folder)
        at_ns = folder_time_ns(folder)
        self._awaited[folder] = [
            key for key in self._awaited[folder] if not self._has_successor(key, at_ns)
        ]
        return bool(self._awaited[folder])

    async def _whole_weights(self, folder: str) -> list[str]:
        """Returns one former key for each role. A file counts as whole unless it is known to be torn."""
        book, keys = self._book, {}
        for file in await self._names.complete(await files_below(self._names, folder)):
            old = replace(file, key=original_key(file.key))
            is_torn = file.id in book.torn or book.writers.was_closed_by_death(file)
            if old.is_data and book.locate(old.key) and not is_torn:
                keys[role_in_job(old.key)] = old.key
        return list(keys.values())

    def _has_successor(self, key: str, since_ns: int) -> bool:
        newer = (file for file in self._kept_with(key) if file.mtime_ns > since_ns)
        return role_in_job(key) in (role_in_job(file.key) for file in newer)

    def _kept_with(self, key: str) -> list[SavedFile]:
        """Returns the weights of the complete checkpoints in the series of a key."""
        place = self._book.place_of(key)
        series = self._book.series.get(place.series) if place else None
        return [file for file in series.record.files() if file.is_data] if series else []
