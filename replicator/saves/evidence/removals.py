"""Tells a checkpoint that was deleted on purpose from one that has made room for the next. The store keeps that one."""

import itertools
from collections.abc import Iterable

from fs.checkpoints.names import is_staged
from fs.checkpoints.records import SavedFile, WholeSave
from fs.checkpoints.save import Save
from fs.checkpoints.saves import REMOVAL_NS
from fs.writers.bursts import lock_roles
from fs.writers.writes import Kind, Write, Writer, WriterId, role_in_job
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.recovery_rules.comparison import DUE_NS
from replicator.saves.site import Names

SAMPLED_FILES = 64
SUCCESSOR_NS = 3 * REMOVAL_NS  # a job that has made room for a save begins it by then


def was_removed(series: KeptSeries, book: SeriesBook, names: Names, *, is_used: bool) -> bool:
    """Returns whether the kept checkpoints belong to a removed run. *is_used*: the series has files or writers."""
    kept = series.record.checkpoints()
    if not kept:
        return False
    if is_used:
        return _has_left_results(series, book, names) or all(
            not checkpoint.habit.deletes_first
            and _has_started_over(series, checkpoint, book, names)
            for checkpoint in kept
        )
    saves = sorted(series.history.saves, key=lambda save: -save.saved_ns)
    weights = next(filter(None, map(Save.data, saves)), [])
    return _is_by_user(weights, series, book, names.now_ns())


def _has_left_results(series: KeptSeries, book: SeriesBook, names: Names) -> bool:
    """Returns whether a job has deleted last.pt, and has then written fold_1.pt beside it, which is no successor."""
    weights = [file for one in series.record.checkpoints() for file in one.files if file.is_data]
    weights = weights[-SAMPLED_FILES:]
    deletions = list(filter(None, (book.writers.deletion_of(file.ino) for file in weights)))
    if not (series.record.is_fixed and 0 < len(deletions) == len(weights)):
        return False
    if any(names.find(file.key) for file in weights):
        return False
    return _has_gone_on(max(deletions, key=lambda one: one.began_ns), series, book, 0)


def was_rejected(safe: WholeSave, series: KeptSeries, book: SeriesBook, names: Names) -> bool:
    """Returns whether a user has removed step_30/ while the job was writing step_40/, which is still open."""
    saves, now_ns = series.history.current, names.now_ns()
    later = [save for save in saves.values() if save.saved_ns > safe.saved_ns]
    if (
        safe.label in saves
        or not later
        or any(save.checkpoint or not save.listing.writing for save in later)
    ):
        return False
    weights = [file for file in safe.files if file.is_data][-SAMPLED_FILES:]
    authors = book.writers.authors(weights)
    opened = [one for save in later for one in save.listing.writing]
    files = filter(None, (names.find(one.key) for one in opened))
    writes = filter(None, (book.writers.last_write(file.ino) for file in files))
    opened_ns = min([one.since_ns for one in opened] + [write.began_ns for write in writes])
    for file in weights:
        deleter = book.writers.deleter_of(file.ino)
        if deleter is None or not deleter.ended_ns or deleter.born_ns < opened_ns:
            return False
        if deleter.parent is not None and any(one.parent == deleter.parent for one in authors):
            return False  # the script of one rank rotates while another rank is saving
        if not _is_user(deleter, authors, book, now_ns):
            return False
    return bool(authors) and not safe.habit.deletes_first


def pruned_saves(series: KeptSeries, book: SeriesBook, now_ns: int) -> list[Save]:
    """Returns the newest save if a user has removed some of its files, such as optim.pt."""
    if not series.history.saves:
        return []
    save = series.history.saves[-1]
    removed = [save.written[key] for key in save.written.keys() - save.listing.files.keys()]
    return [save] if _is_by_user(removed, series, book, now_ns) else []


def released_locks(files: Iterable[SavedFile], book: SeriesBook, now_ns: int) -> set[str]:
    """Returns the keys of the files that a job uses as locks. The next job may have removed that of a dead one."""
    known, keys, roles_of = book.writers, set(), dict[tuple[WriterId, ...], set[str]]()
    for file in files:
        if file.is_data or is_staged(file.key):
            continue
        deletion, creation = known.deletion_of(file.ino), known.last_write(file.ino)
        writers = [known.get(one.writer) for one in (creation, deletion) if one]
        writes = [write for one in writers if one for write in one.writes]
        removed_ns = deletion.began_ns if deletion else 0
        has_saved = any(one.is_data and one.began_ns > removed_ns for one in writes)
        if now_ns - removed_ns < REMOVAL_NS and not has_saved:
            continue
        if (ids := tuple(one.id for one in writers if one)) not in roles_of:
            roles_of[ids] = lock_roles(set(writes))
        if role_in_job(file.key) in roles_of[ids]:
            keys.add(file.key)
    return keys


def _is_by_user(files: list[SavedFile], series: KeptSeries, book: SeriesBook, now_ns: int) -> bool:
    """Returns whether some files were deleted, and not to make room for a save."""
    files = files[-SAMPLED_FILES:]
    deletions = list(filter(None, (book.writers.deletion_of(file.ino) for file in files)))
    if deletions and _has_gone_on(
        max(deletions, key=lambda one: one.began_ns), series, book, now_ns
    ):
        return True
    deleters = list(filter(None, (book.writers.deleter_of(file.ino) for file in files)))
    authors = book.writers.authors(files)
    deletes_itself = any(one.kind is Kind.DELETE for author in authors for one in author.writes)
    if any(one.habit.deletes_first for one in series.record.checkpoints()) and not deletes_itself:
        # A script runs `rm -r step_4` before each save.
        return False
    return bool(deleters) and all(_is_user(deleter, authors, book, now_ns) for deleter in deleters)


def _has_gone_on(deletion: Write, series: KeptSeries, book: SeriesBook, now_ns: int) -> bool:
    """Returns whether a job has turned to other work after a deletion, as Keras does when a fold ends."""
    process, kept = book.writers.get(deletion.writer), series.record.checkpoints()
    if process is None or series.deaths:
        return False
    family = filter(None, (process, book.writers.get(process.parent)))
    later = [one for writer in family for one in writer.writes if one.began_ns > deletion.began_ns]
    later = [one for one in later if one.kind in (Kind.FILE, Kind.DIRECTORY)]
    parts = itertools.chain(*(one.files for one in kept), *series.record.companions.values())
    roles = {role_in_job(file.key) for file in parts if not file.key.endswith("/")}
    if any(one.role in roles or is_staged(one.key) or book.group_of(one.key) for one in later):
        return False  # the next save has begun
    finished = [one for one in later if one.kind is Kind.FILE and not one.is_open]
    if any(one.habit.deletes_first for one in kept):
        return any(one.is_data and not one.is_by_product for one in finished)
    is_idle = not (later or process.has_died) and now_ns - deletion.began_ns > SUCCESSOR_NS
    # The store must not show fold_1.keras beside the backup that was deleted before it.
    return is_idle or any(one.replaced_ns is None for one in finished)


def _is_user(process: Writer, authors: list[Writer], book: SeriesBook, now_ns: int) -> bool:
    parent = book.writers.get(process.parent)
    if _has_saved(process) or (parent is not None and (parent.loaded or _has_saved(parent))):
        # The job deletes step_4/, or runs `rm` for that.
        return False
    if process.ended_ns:
        return not process.has_died
    # A file browser lives on. A resumed job has loaded the files, and a launcher has started their writers.
    is_job = process.loaded or any(author.parent == process.id for author in authors)
    only_deletes = all(write.kind is Kind.DELETE for write in process.writes)
    return only_deletes and not is_job and now_ns - process.active_ns > DUE_NS


def _has_saved(process: Writer) -> bool:
    return any(write.is_data for write in process.writes)


def _has_started_over(series: KeptSeries, old: WholeSave, book: SeriesBook, names: Names) -> bool:
    """Returns whether the directory of step_300 was removed, and a new one under its name has only step_10."""
    homes = [directory for directory in old.directories if directory.key in series.record.homes]
    saves = series.history.current.values()
    if not all(save.listing.has_replaced(homes) for save in saves):
        return False
    group = book.group_of(old.files[0].key)
    is_lower = group is not None and all(
        () < save.listing.numbers < group.numbers for save in saves
    )
    return is_lower and not any(names.names_of(home.ino) for home in homes)
