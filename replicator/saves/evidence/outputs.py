"""Keeps the outputs of a job out of its saves: a trajectory, a table of results, an array or a database.

Invariants:
- The way a file was written decides (fs.metadata.usage, and the record of writers).
- An output is in no series of fixed names, so it delays no save. No recovery replaces it, or sets it aside.
- Files in a numbered checkpoint belong to that, however they were written.
"""

import posixpath
from collections.abc import Callable

from fs.checkpoints.kinds import LOG, STATE, WEIGHTS, Suffix, kind_of
from fs.checkpoints.learning import is_named_like_state
from fs.checkpoints.names import is_staged, without_ranks
from fs.checkpoints.records import Restoration, SavedFile, replace
from fs.checkpoints.vocabulary import is_named_like_marker
from fs.metadata.paths import directory_of
from fs.metadata.usage import FileUse
from fs.policy.rules import is_commit
from fs.threads import in_slices
from fs.writers.bursts import outlasts_saves
from fs.writers.writes import SECOND_NS, Kind
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.recovery_rules.last_save import Decision
from replicator.saves.recovery_rules.undo import UndoRefusal
from replicator.saves.site import Names


def is_output(book: SeriesBook, names: Names, file: SavedFile) -> bool:
    """Returns whether a file stays open across saves, or its job goes on with it without emptying it."""
    key = file.key
    if key.endswith("/") or book.group_of(key):
        return False
    write = book.writers.last_write(file.ino)
    if write is not None and (write.has_made(file) or (write.is_open and not file.version)):
        if not write.is_open and write.ended_ns - write.began_ns < SECOND_NS:
            return False
        writer = book.writers.get(write.writer)
        if writer is not None and outlasts_saves(write, writer.writes, book.group_of):
            return True
        # A slow save can look like an output too, but it replaces its predecessor.
        is_new = write.is_open and write.replaced_ns is None and not _may_be_loaded(key)
        if not is_new or is_staged(key) or is_staged(write.key):  # the record can lag the rename
            return False
        usage, writes = names.usage_of(file), writer.writes if writer else ()
        is_alone = all(one.is_open for one in writes if one.role == write.role)
        return FileUse.OUTPUT in usage or (FileUse.SYNCED in usage and is_alone)
    usage = names.usage_of(file)
    if FileUse.CONTINUED not in usage:
        return write is None and FileUse.OUTPUT in usage
    if _may_be_loaded(key) and (usage == FileUse.CONTINUED or _is_of_rank(key)):
        return False  # ranks overwrite optim_3.pt in place, and go back together
    if write is None or (writer := book.writers.get(write.writer)) is None:
        return True
    earlier = (one for one in writer.writes if one.began_ns < write.began_ns)
    if write.replaced_ns is None and write.key == key and all(one.key != key for one in earlier):
        return file.mtime_ns - write.ended_ns >= SECOND_NS
    # Each save may begin last.h5 anew, and then add to it in several opens.
    lasting = replace(write, ended_ns=file.mtime_ns, is_open=False)
    return outlasts_saves(lasting, writer.writes, book.group_of)


def _may_be_loaded(key: str) -> bool:
    if Suffix.WRITTEN_WHOLE.fits(key) or kind_of(key) is STATE:  # such as .metadata
        return True
    return kind_of(key) is WEIGHTS and is_named_like_state(key)


def _is_of_rank(key: str) -> bool:
    return without_ranks(key) != key or posixpath.splitext(key)[0][-1:].isdigit()


async def sparing_outputs(
    book: SeriesBook,
    names: Names,
    series: KeptSeries,
    decision: Decision,
    plan: Restoration,
    is_lost: Callable[[SavedFile], bool],
) -> Restoration | UndoRefusal:
    """Takes the outputs out of a plan. Refuses it if a change that stays may rely on synced bytes that it undoes."""
    outputs, synced = set(), []
    keys = dict.fromkeys(file.key for file in (*plan.aside, *dict(plan.restored)))
    async for key in in_slices(keys):
        if key.endswith("/") or book.group_of(key) or (now := names.find(key)) is None:
            continue
        if is_output(book, names, now):
            outputs.add(key)
        elif FileUse.SYNCED in names.usage_of(now) and not book.writers.was_closed_by_death(now):
            synced.append(now)
    if any(book.group_of(one.key) or (one.is_data and one.replaced_ns) for one in decision.writes):
        # frames_4.h5 is finished work beside step_4/, and a line in a log may say so.
        new = {entry.key for entry in plan.aside}
        outputs.update(
            one.key
            for one in synced
            if one.key in new and _is_result(book, one) and not is_lost(one)
        )
        synced = [file for file in synced if file.key not in outputs]
    if synced and not plan.is_only_lost:
        first = min(synced, key=lambda file: file.mtime_ns)
        if len(synced) == len(keys) and not any(one.is_data or is_lost(one) for one in synced):
            return UndoRefusal(f"{first.key} was synced, and no weights have followed it")
        directories = tuple(key for key in keys if key.endswith("/"))
        # progress.json may go back by several versions.
        back_ns = next((old.mtime_ns for old, _ in plan.restored if old.key == first.key), 0)
        times_ns = (one.replaced_ns or 0 for one in decision.writes if one.key == first.key)
        since_ns = min((at_ns for at_ns in times_ns if at_ns > back_ns), default=first.mtime_ns)
        for key in await _changed_since(book, names, series, first, since_ns):
            if key in outputs or not (key in keys or key.startswith(directories)):
                return UndoRefusal(f"{first.key} was synced before {key} changed, which would stay")
    restored = tuple(one for one in plan.restored if one[0].key not in outputs)
    aside = tuple(entry for entry in plan.aside if entry.key not in outputs)
    if not (restored or aside):
        return UndoRefusal("that file is an output, and no part of a save", is_harmless=True)
    return replace(plan, restored=restored, aside=aside)


def _is_result(book: SeriesBook, file: SavedFile) -> bool:
    """Returns False for a new file that may make a job look for the save that is undone."""
    commit = book.grouping.policy.commit_for([file.key])
    is_marker = is_named_like_marker(file.key) or (commit and is_commit(commit, file.key))
    is_part = is_named_like_state(file.key) or without_ranks(file.key) != file.key
    return file.size > 0 and not (is_marker or is_part)


async def _changed_since(
    book: SeriesBook, names: Names, series: KeptSeries, synced: SavedFile, since_ns: int
) -> list[str]:
    """Returns the files that the writer of a file has finished after a time, and the later synced outputs beside it."""
    keys = {
        write.key
        for author in book.writers.authors([synced])
        for write in author.writes
        if write.kind is not Kind.DELETE and not write.is_open and not is_staged(write.key)
    }
    homes = directory_of(synced.key), *series.record.homes
    async for ino in in_slices(names.changed_since(since_ns)):
        for file in names.names_of(ino):
            is_near = directory_of(file.key) in homes and FileUse.SYNCED in names.usage_of(file)
            if is_near and (kind_of(file.key) is LOG or is_output(book, names, file)):
                keys.add(file.key)
    files = filter(None, map(names.find, sorted(keys)))
    later = (one for one in files if one.mtime_ns > since_ns and not one.key.endswith("/"))
    return [file.key for file in later]
