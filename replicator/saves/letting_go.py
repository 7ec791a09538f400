"""Decides when the store no longer keeps the versions that a job has deleted or replaced.

Invariants:
- A series is finished if a user has waited for it, the processes that changed it last have ended well, and the store
  has all its files. The directory then equals the job's.
- A full store loses its last safe checkpoint only if the job had deleted that before it began the next one.
- A deleted file that stays in the store after the end of a job or a mount is named, with the reason.
"""

import itertools
from collections import defaultdict

from fs.checkpoints.records import SavedFile, TierRecord, WholeSave
from fs.writers.writes import Writer
from replicator.saves.batches import is_true_of_all
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.evidence.editors import find_editors
from replicator.saves.evidence.partial_copies import missing_part
from replicator.saves.site import Names, StoreSide

SAMPLED_FILES, MAX_LINES = 64, 20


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
    record = series.record
    if series.changed_ns > record.accepted_ns or not series.is_loaded:
        return False
    return series.is_bare or not (record.store.target or await _obstacle(series, book, store))


async def _obstacle(series: KeptSeries, book: SeriesBook, store: StoreSide) -> str:
    """Returns why the job of a series may not have finished, or ""."""
    saves = list(series.history.current.values())
    if series.deaths or series.record.restoration:
        return "a recovery may still need it"
    for writer in (writer for save in saves for writer in save.listing.writing):
        return f"{writer.key} is open for writing"
    if doubt := _doubt_about_end(series, book):
        return doubt
    files = [file for save in saves for file in save.listing.files.values() if file.has_bytes]
    return "" if await is_true_of_all(store.has, files) else "the store lacks a later file"


def _doubt_about_end(series: KeptSeries, book: SeriesBook) -> str:
    """Returns "" if the record shows that the last changes of a series were meant as they are."""
    known, writers = book.writers, list[Writer]()
    for save in series.history.saves[-1:]:
        writers, editors = known.authors(save.written.values()), find_editors(book, series, save)
        is_doubted = not save.is_complete and series.history.predecessor_of(save)
        if is_doubted and (part := missing_part(series, save)):
            # A script has copied one shard after the other, and was killed between two.
            return f"the last save is partial: {part}"
        if is_doubted and not writers and (editors.unexplained or not editors.processes):
            # It may be half a save of an earlier mount.
            key = editors.unexplained or min(save.written, default="it")
            return f"nothing shows that the last writer of {key} had finished its save"
        writers += editors.processes
        if is_doubted and (unknown := [one for one in writers if one.is_status_unknown]):
            return unknown[0].describe_end()
    kept = (file.ino for file in series.record.files())
    inos = itertools.islice(itertools.chain(series.spared, kept), SAMPLED_FILES)
    writers += filter(None, map(known.deleter_of, inos))
    scripts = filter(None, (known.get(one.parent) for one in writers))
    if dead := [one for one in (*writers, *scripts) if one.has_died]:
        return dead[0].describe_end()
    if running := [one for one in writers if not one.ended_ns]:
        return f"process {running[0].pid} ({running[0].name}) has not ended, and may be saving"
    return "" if known.ids() else "the record does not show which process has deleted it"


async def undeleted(book: SeriesBook, names: Names, store: StoreSide) -> list[str]:
    """Returns a line for each series of which the store still has files that have lost their names."""
    spared = {
        key: (ino, series)
        for series in book.series.values()
        for key, ino in store.spared_keys(series).items()
        if names.find(key) is None
    }
    # a companion, or a file that was renamed, stays for another series
    keeper_of = {ino: one for one in book.series.values() if spared for ino, _ in one.kept}
    keys_of, lines = defaultdict(list), []
    for key, (ino, series) in sorted(spared.items()):
        keys_of[keeper_of.get(ino, series)].append(key)
    for series, keys in keys_of.items():
        if series.is_bare or series.is_released or series.record.store.target:
            continue  # they are about to be deleted
        why = await _obstacle(series, book, store)
        if not why and series.changed_ns > series.record.accepted_ns:
            why = "neither `ckptfs wait` nor `ckptfs umount` has followed its deletion"
        if why:
            more = f" (and {len(keys) - 1} more)" * (len(keys) > 1)
            lines.append(
                f"{keys[0]}{more}: deleted, but stays in the store, where it may belong to the last whole save: "
                f"{why}; if you do not need it, delete it there"
            )
    return lines[:MAX_LINES]
