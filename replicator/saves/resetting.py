"""Starts the history of a series again after a recovery has changed its files."""

from collections.abc import Iterable

from fs.checkpoints.records import Restoration, SavedFile, TierRecord, WholeSave, replace
from replicator.saves.book import KeptSeries
from replicator.saves.site import Names


def start_again(series: KeptSeries, plan: Restoration, names: Names, *, has_replicas: bool) -> None:
    """Drops the checkpoints that a recovery has undone, and gives the others the inodes that have returned."""
    restored = {file.key: file for file, _ in plan.restored}
    aside = {entry.key for entry in plan.aside}
    directories = tuple(key for key in aside if key.endswith("/"))

    def renewed(files: tuple[SavedFile, ...]) -> tuple[SavedFile, ...]:
        return tuple(
            replace(names.find(file.key) or file, text=file.text)
            if restored.get(file.key) == file
            else file
            for file in files
        )

    def is_undone(file: SavedFile) -> bool:
        is_replaced = file.mtime_ns > restored.get(file.key, file).mtime_ns
        return file.is_data and (
            is_replaced or file.key in aside or file.key.startswith(directories)
        )

    def updated(checkpoint: WholeSave | None) -> WholeSave | None:
        if checkpoint is None:
            return None
        is_later = checkpoint.saved_ns > plan.back.saved_ns
        if is_later if plan.is_of_series else any(map(is_undone, checkpoint.files)):
            return None
        return replace(
            checkpoint, files=renewed(checkpoint.files), pointers=renewed(checkpoint.pointers)
        )

    def undone(checkpoint: WholeSave) -> WholeSave:
        # The save that returns can have files in other series too.
        own = (one for one in checkpoint.files if one.key.startswith(series.record.homes))
        files = tuple(restored.get(one.key, one) for one in own if one.key not in aside)
        times_ns = (file.mtime_ns for file in files if file.is_data and file.key in restored)
        return replace(
            checkpoint, files=renewed(files), saved_ns=min([checkpoint.saved_ns, *times_ns])
        )

    record = series.record
    known: Iterable[WholeSave] = filter(
        None, map(updated, (record.ram.target, record.ram.safe, *series.history.candidates()))
    )
    store = TierRecord(updated(record.store.safe), updated(record.store.target))
    if record.is_fixed and not plan.is_of_series:  # only another series may have kept its last save
        known = [*known, *(one for one in map(undone, record.checkpoints()) if one.files)]
    newest = max(
        (*known, *filter(None, (store.target, store.safe))),
        key=lambda one: one.saved_ns,
        default=None,
    )
    back = updated(plan.back) if plan.is_of_series else newest
    ram = TierRecord(updated(record.ram.safe), back if has_replicas else None)
    companions = {saved_ns: renewed(files) for saved_ns, files in record.companions.items()}
    record = replace(record, ram=ram, store=store, companions=companions)
    series.go_back(record, back, names.now_ns())
