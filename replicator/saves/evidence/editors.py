"""Finds the processes behind the files of a save that were appended to, changed in place or renamed.

Invariant: an editor explains a file only if the version with which it began is explained too. Otherwise one append
would vouch for half a save of an earlier mount.
"""

from typing import NamedTuple

from fs.checkpoints.records import SavedFile
from fs.checkpoints.save import Save
from fs.writers.writes import Writer
from replicator.saves.book import KeptSeries, SeriesBook


class SaveEditors(NamedTuple):
    """*unexplained*: the key of a file whose version these *processes* do not explain, or ""."""

    processes: list[Writer]
    unexplained: str


def find_editors(book: SeriesBook, series: KeptSeries, save: Save) -> SaveEditors:
    """Examines the files of a save that have no author."""
    known, editors_of = book.writers, book.writers.editors()
    if not save.written:
        return _removers(book, series)
    kept = {(file.ino, file.mtime_ns) for file in series.record.files()}
    safe_ns = min((one.saved_ns for one in series.record.checkpoints()), default=0)
    above = (one.ino for one in save.listing.directories if one.ino)
    of_directories = [writer for ino in above for writer in known.renamers_of(ino)]
    processes: list[Writer] = []
    unexplained: list[str] = []

    def is_old(file: SavedFile, mtime_ns: int) -> bool:
        """Returns whether a version was empty, or belongs to a kept checkpoint or an earlier one."""
        return mtime_ns <= safe_ns or (file.ino, mtime_ns) in kept

    for file in save.written.values():
        if known.authors([file]):
            continue
        editors, creation = editors_of.get(file.ino, []), known.last_write(file.ino)
        creator = known.get(creation.writer) if creation else None
        changers = [*editors, *known.renamers_of(file.ino), *of_directories]
        processes += (*changers, *filter(None, [creator]))
        has_start = creator or any(is_old(file, dict(one.changed)[file.ino]) for one in editors)
        is_edited = has_start and any(_may_have_made(one, file) for one in editors)
        if not (is_edited or (changers and is_old(file, file.mtime_ns))):
            unexplained.append(file.key)
    return SaveEditors(processes, min(unexplained, default=""))


def _removers(book: SeriesBook, series: KeptSeries) -> SaveEditors:
    """Examines the kept weights that are missing or changed, if all files of the last save were deleted again."""
    known, editors_of = book.writers, book.writers.editors()
    present = {
        file.id for one in series.history.current.values() for file in one.listing.files.values()
    }
    processes: list[Writer] = []
    unexplained: list[str] = []
    for file in series.record.files():
        if file.is_data and file.id not in present:
            removers = list(filter(None, (known.deleter_of(file.ino), known.replacer_of(file))))
            removers += known.renamers_of(file.ino)
            editors = editors_of.get(file.ino, [])
            processes += (*removers, *editors)
            if not (removers or any((file.ino, file.mtime_ns) in one.changed for one in editors)):
                unexplained.append(file.key)
    return SaveEditors(processes, min(unexplained, default=""))


def _may_have_made(editor: Writer, file: SavedFile) -> bool:
    """Returns False if a process without a record has changed the file later."""
    return not editor.ended_ns or file.mtime_ns <= editor.ended_ns
