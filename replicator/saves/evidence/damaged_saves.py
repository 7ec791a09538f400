"""Follows the checkpoints of which the store has only a part, although their manifest is written.

replicator.writeback.others.checkpoint_check finds them, and notes them in the book.

Invariants:
- The manifest is the only proof of the damage. So neither the rest of such a checkpoint nor an older one becomes a
  target, which would replace that manifest.
- The damage ends when the missing files have names again, or the job replaces or deletes the rest.
"""

from collections.abc import Callable

from fs.checkpoints.records import SavedFile, WholeSave, replace
from replicator.saves.book import DamagedSave, KeptSeries, SeriesBook
from replicator.saves.site import Names


def damaged_saves(book: SeriesBook, names: Names) -> list[DamagedSave]:
    """Returns the checkpoints that are still damaged, under their present names."""
    for name, save in list(book.damaged.items()):
        book.note_damage(name, _follow(save, names))
    return list(book.damaged.values())


def _follow(save: DamagedSave, names: Names) -> DamagedSave | None:
    if save.directory:  # mv last prev
        directory = next((one.key for one in names.names_of(save.directory_ino)), save.directory)
        save = replace(save, directory=directory)
    largest = names.find(save.directory + save.files[0])
    missing = tuple(name for name in save.missing if names.find(save.directory + name) is None)
    if largest is None or largest.id != save.largest or not missing:
        return None
    return replace(save, missing=missing)


def without_damaged(
    book: SeriesBook,
    names: Names,
    series: KeptSeries,
    candidates: list[WholeSave],
    is_stored: Callable[[SavedFile], bool],
) -> list[WholeSave]:
    """Returns the candidates that may become targets. Those of an earlier mount first need a check of its manifest."""
    if book.half_copied:
        keys = book.half_copied
        candidates = [
            save for save in candidates if not save.files or save.largest().key not in keys
        ]
    if book.checks_manifests and not series.is_checked:
        known = series.record.checkpoints()
        for number, save in enumerate(candidates):
            is_found = save.saved_ns < book.opened_ns and save.files and is_stored(save.largest())
            if is_found and save not in known:
                book.ask_for_check(series)
                candidates = candidates[:number]
                break
    for damaged in damaged_saves(book, names):
        is_own = book.damaged.get(series.record.name) is damaged
        candidates = [
            save
            for save in candidates
            if save.saved_ns > damaged.saved_ns
            or not (is_own or any(file.id == damaged.largest for file in save.files))
        ]
    return candidates
