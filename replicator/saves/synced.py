"""Keeps the promise of fsync(2) after the loss of a node: synced bytes stay under their names.

Invariant: the only exception is a declared save. Its fsync has not waited, and its marker tells the job what counts.
"""

from collections.abc import Callable
from functools import partial

from fs.checkpoints.declared_series import patterns_of
from fs.checkpoints.names import is_staged
from fs.checkpoints.records import Restoration, SavedFile, replace
from fs.metadata.usage import FileUse
from fs.threads import in_slices
from replicator.saves.batches import keep_if
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.recovery_rules.undo import UndoRefusal
from replicator.saves.site import Names, files_below


def _is_promised(book: SeriesBook, names: Names, file: SavedFile) -> bool:
    """Returns whether a program has synced a file that is of no declared series."""
    return FileUse.SYNCED in names.usage_of(file) and all(
        patterns_of(file.key).isdisjoint(one.patterns) for one in book.notes.declared.values()
    )


async def has_new_syncs(book: SeriesBook, names: Names, series: KeptSeries) -> bool:
    """Returns whether an undeclared series has a synced file that is newer than its safe save in the store."""
    if (safe := series.record.store.safe) is None or series.record.name in book.notes.declared:
        return False
    files = (file for save in series.history.saves[-1:] for file in save.listing.files.values())
    newer = [file for file in files if file.mtime_ns > safe.saved_ns]
    return bool(await keep_if(partial(_is_promised, book, names), newer))


async def synced_beside(book: SeriesBook, names: Names, plan: Restoration, broken: str) -> str:
    """Returns a synced file that a plan would take along in a directory without weights or the *broken* key; or ""."""
    for entry in plan.aside:
        if entry.key.endswith("/") and not (broken.startswith(entry.key) or is_staged(entry.key)):
            files = await files_below(names, entry.key)
            if not any(file.is_data for file in files):
                # `mv` has brought results/iter_7/a.csv while last.pt was open.
                for file in await keep_if(partial(_is_promised, book, names), files):
                    return file.key
    return ""


async def sparing_synced(
    book: SeriesBook, names: Names, plan: Restoration, is_lost: Callable[[SavedFile], bool]
) -> Restoration | UndoRefusal:
    """Refuses a plan that would take synced bytes from their name. Those under a temporary name just stay."""
    leaving: dict[SavedFile, SavedFile] = {}  # with the entry that takes each file along
    for entry in plan.aside:
        files = await files_below(names, entry.key) if entry.key.endswith("/") else [entry]
        leaving |= dict.fromkeys(files, entry)
    async for old, _ in in_slices(plan.restored):
        if (now := names.find(old.key)) and now.mtime_ns != old.mtime_ns:
            leaving[now] = now
    synced = await keep_if(partial(_is_promised, book, names), list(leaving))
    if not synced or any(map(is_lost, synced)):
        return plan  # the promise covers the loss of one node, and more were lost
    if kept := next((file for file in synced if not is_staged(file.key)), None):
        return UndoRefusal(f"{kept.key} was synced", is_final=True)
    staying = {leaving[file] for file in synced}
    aside = tuple(entry for entry in plan.aside if entry not in staying)
    if not (aside or plan.restored):
        return UndoRefusal("it has changed only temporary names", is_harmless=True)
    return replace(plan, aside=aside)
