"""Decides when the store no longer keeps the versions that a job has deleted or replaced.

Invariants:
- A series is finished if a user has waited for it, the processes that changed it last have ended well, and the store
  has all its files. The directory then equals the job's.
- A full store loses its last safe checkpoint only if the job had deleted that before it began the next one.
"""

from __future__ import annotations

import itertools

from fs.checkpoints.records import SavedFile, TierRecord, WholeSave
from replicator.saves.batches import is_true_of_all
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.site import Names, StoreSide

SAMPLED_FILES = 64


async def let_go(series: KeptSeries, book: SeriesBook, names: Names, store: StoreSide) -> None:
    """Drops the safe checkpoints that have lost names, if that is due. Needs the lock of the series."""

    def has_name(file: SavedFile) -> bool:
        return (now := names.find(file.key)) is not None and now.id == file.id

    async def if_named(safe: WholeSave | None) -> WholeSave | None:
        return safe if safe and await is_true_of_all(has_name, safe.files) else None

    is_finished = await _is_finished(series, book, store)
    if not (is_finished or (store.is_full() and _deletes_first(series))):
        series.hold_on()
    elif not series.is_bare:
        record = series.record
        ram, stored = await if_named(record.ram.safe), await if_named(record.store.safe)
        if series.record is not record:  # a manifest was written meanwhile
            series.wake()
            return
        series.let_go(
            TierRecord(ram, record.ram.target) if is_finished else record.ram,
            TierRecord(stored, record.store.target),
            {ns: files for ns, files in record.companions.items() if all(map(has_name, files))},
        )


def _deletes_first(series: KeptSeries) -> bool:
    saves = series.history.saves
    if len(saves) < 2 or not (saves[-1].began_ns or saves[-1].habit.deletes_first):
        return False  # of an adopted save, only the habit is on record
    return saves[-1].follows_deletion and saves[-1].is_complete


async def _is_finished(series: KeptSeries, book: SeriesBook, store: StoreSide) -> bool:
    record, saves = series.record, list(series.history.current.values())
    if series.changed_ns > record.accepted_ns or not series.is_loaded:
        return False
    if series.is_bare:
        return True
    if series.deaths or record.store.target or record.restoration:
        return False
    if any(save.listing.writing for save in saves):
        return False
    if not _have_ended_well(series, book):
        return False
    files = [file for save in saves for file in save.listing.files.values() if file.has_bytes]
    return await is_true_of_all(store.has, files)


def _have_ended_well(series: KeptSeries, book: SeriesBook) -> bool:
    """Returns whether the record shows that the last changes of a series were meant as they are."""
    known, authors = book.writers, []
    for save in series.history.saves[-1:]:
        authors = known.authors(save.written.values())
        is_doubted = not save.is_complete and series.history.predecessor_of(save)
        if is_doubted and not (authors and all(one.has_ended_well for one in authors)):
            return False  # it may be half a save of an earlier mount
    kept = (file.ino for file in series.record.files())
    inos = itertools.islice(itertools.chain(series.spared, kept), SAMPLED_FILES)
    writers = [*authors, *filter(None, map(known.deleter_of, inos))]
    scripts = filter(None, (known.get(one.parent) for one in writers))
    is_over = bool(known.ids()) and all(one.ended_ns for one in writers)
    return is_over and not any(one.has_died for one in (*writers, *scripts))
