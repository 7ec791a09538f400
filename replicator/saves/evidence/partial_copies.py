"""Finds the saves that a program such as rsync has copied only in part. It may copy their index or marker first.

Invariant: a partial copy is not complete, so the save before it stays. That is no proof for a recovery.
"""

import posixpath

from fs.checkpoints.completeness import missing_shards
from fs.checkpoints.save import Save
from replicator.saves.book import KeptSeries, SeriesBook

TICK_NS = 20 * 10**6  # the clock of file times can lag by this much


def mixed_saves(series: KeptSeries, book: SeriesBook) -> dict[Save, str]:
    """Returns the newest save under fixed names if it still has bytes of the one before, with the reason."""
    save = series.history.current.get("") if series.record.is_fixed else None
    if save is None or save.is_complete:
        return {}
    reason = _old_shard(series, book, save) or _half_overwritten(book, save)
    return {save: reason} if reason else {}


def _old_shard(series: KeptSeries, book: SeriesBook, save: Save) -> str:
    """A job writes each shard that its index names anew. But `rsync --checksum` skips an equal one each time."""
    before, files = series.history.predecessor_of(save), save.listing.files
    if before is None or before.checkpoint is None:
        return ""
    old = {(file.key, file.id, file.mtime_ns) for file in before.checkpoint.files}
    unchanged = {key for key, file in files.items() if (key, file.id, file.mtime_ns) in old}
    changed, authors = files.keys() - unchanged, book.writers.authors(save.written.values())
    for previous in series.history.saves[-2:-1]:
        # Only DCP always writes all shards. Other jobs may leave a frozen one alone in each save.
        is_dcp = any(key.endswith(".distcp") for key in unchanged)
        has_ended_well = authors and all(one.has_ended_well for one in authors)
        if previous.data() and (has_ended_well or not is_dcp):
            unchanged &= previous.written.keys()
    for key in sorted(changed):
        directory, name = posixpath.split(key)
        verdict = series.verdicts.get(files[key].id)
        for shard in verdict.names if verdict else ():
            if posixpath.join(directory, shard) in unchanged:
                return f"its {name} names {shard}, which is still that of the save before"
    return ""


def _half_overwritten(book: SeriesBook, save: Save) -> str:
    """`rsync --inplace` keeps the size and the format of a file, whenever it dies."""
    files = {file.ino: file for file in save.data()}
    for ino, editors in book.writers.editors().items() if files else ():
        for writer in editors if ino in files else ():
            mtime_ns = files[ino].mtime_ns
            is_own = mtime_ns != dict(writer.changed)[ino] and mtime_ns <= (
                writer.ended_ns or mtime_ns
            )
            is_open = any(
                one.ino == ino and one.began_ns - TICK_NS <= mtime_ns for one in writer.edits
            )
            if is_own and is_open and not writer.has_ended_well:
                return f"process {writer.pid} ({writer.name}) has not finished overwriting {files[ino].key}"
    return ""


def missing_part(series: KeptSeries, save: Save) -> str:
    """Returns what an index, or the names of its shards, show that a save has never had; or ""."""
    keys = save.written.keys() | save.listing.files.keys()
    for key, file in sorted(save.listing.files.items()):
        verdict = series.verdicts.get(file.id)
        for name in verdict.names if verdict and save.flaw else ():
            if posixpath.normpath(posixpath.join(posixpath.dirname(key), name)) not in keys:
                return f"{key} names {name}, which is missing"
    return save.mixture or (missing_shards(keys) if save.flaw else "")
