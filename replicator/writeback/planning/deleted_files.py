"""Remembers when stored files were deleted, and tells the routine deletions of a job from all others.

Invariants:
- A checkpoint was *rotated* only if its run has not been removed since, and still has a later one of the same user.
- In doubt, a deletion is no routine. That costs a copy in the trash, and the opposite would cost the file.
- The times are those at which this node has seen the changes, so no two clocks are compared.
"""

import itertools
import os
import stat
import time
from collections.abc import Callable
from typing import NamedTuple

from fs.checkpoints.kinds import NOTE_BYTES
from fs.checkpoints.names import Group, guess, is_staged
from fs.metadata.database import Index
from fs.metadata.object_table import ObjectTable, StoredObject
from fs.metadata.paths import ObjectKeys, directory_of
from fs.metadata.sidecars import database_of
from fs.storage.nested_stores import prefixes_above
from fs.types import Attr
from fs.writers.writes import Write, Writer, role_in_job
from replicator.saves.book import SeriesBook
from replicator.writeback.planning.trash_contents import PAUSE_NS

MAX_REMEMBERED = 200_000
SECOND_NS = 10**9
# `rm -r` may go on if it has removed a name this recently; the second time applies if its process is known to run
REMOVING_NS, RUNNING_NS = SECOND_NS // 5, 2 * SECOND_NS
SCRIPT_NS = 10 * SECOND_NS  # between the end of a save and the `rm` of its script
_Series = tuple[str, str, int, bool]  # directory, name, owner, and whether only stored saves count


class _Deletion(NamedTuple):
    ino: int
    at_ns: int
    was_retained: bool = False  # a rule has kept it beside a later checkpoint


def _remember[T](table: dict[str, T], key: str, value: T) -> None:
    table.pop(key, None)
    table[key] = value
    if len(table) > MAX_REMEMBERED:
        for oldest in list(table)[: 1 + MAX_REMEMBERED // 10]:
            del table[oldest]


class DeletedFiles:
    """The deleted files among *objects*, as replicator.writeback.planning.differences reports them."""

    def __init__(
        self, index: Index, objects: ObjectTable, paths: ObjectKeys, book: SeriesBook
    ) -> None:
        self._index = index
        self._objects = objects
        self._paths = paths
        self._book = book
        self._last_ns = 0
        self._seen: dict[str, _Deletion] = {}  # while the object is under its key
        self._renamed: dict[str, int] = {}  # the inodes of objects under their former keys
        self._directories: dict[str, _Deletion] = {}  # also afterwards
        self._removing: dict[str, int] = {}  # directories whose last change below was a removal
        self._newest: dict[_Series, Group] = {}
        self._listed: set[str] = set()  # directories for which `_newest` is current

    # changes

    def note_change(self) -> None:
        self._listed.clear()

    def note_name(self, key: str, *, is_removed: bool) -> None:
        """Notes that a name has appeared or disappeared."""
        early_ns = time.time_ns() - RUNNING_NS
        while self._removing and next(iter(self._removing.values())) < early_ns:
            del self._removing[next(iter(self._removing))]
        # A removed directory matters only for the objects that were deleted before it.
        for oldest in itertools.islice(self._seen.values(), 1):
            early_ns = min(early_ns, oldest.at_ns - SECOND_NS)
        while self._directories and next(iter(self._directories.values())).at_ns < early_ns:
            del self._directories[next(iter(self._directories))]
        for directory in ("", *prefixes_above(directory_of(key))):
            if is_removed:
                _remember(self._removing, directory, time.time_ns())
            else:
                self._removing.pop(directory, None)

    def note(self, key: str, old: StoredObject | None, now: Attr | None) -> None:
        """Notes the object of a key, and the file that has this key now."""
        if old is None or not old.ino or (now is not None and now.ino == old.ino):
            self._seen.pop(key, None)
            self._renamed.pop(key, None)
            self._listed.clear()
        elif not self.is_deleted(old):
            # A renamed file is not deleted. A hard link is: the store has its other names already.
            names = self._paths.current_keys(old.ino)
            rows = map(self._objects.get, names)
            is_link = key not in names and all(row and row.ino == old.ino for row in rows)
            if names and (not is_link or self._renamed.get(key) == old.ino):
                _remember(self._renamed, key, old.ino)
            else:
                self._last_ns = max(self._last_ns + 1, time.time_ns())
                _remember(self._seen, key, _Deletion(old.ino, self._last_ns))
                if key.endswith("/"):
                    _remember(self._directories, key, self._seen[key])

    def note_retained(self, row: StoredObject) -> None:
        """Notes that a rule keeps a deleted checkpoint under its keys."""
        if self.is_deleted(row):
            self._seen[row.key] = self._seen[row.key]._replace(was_retained=True)

    # answers

    def is_deleted(self, row: StoredObject) -> bool:
        return (seen := self._seen.get(row.key)) is not None and seen.ino == row.ino

    def was_retained(self, row: StoredObject, group: Group, until_ns: int) -> bool:
        """Returns whether a rule has kept a checkpoint for longer than an `rm -r` of its run would."""
        if self.has_lost_run(row, group) and (
            removal := self._directories.get(directory_of(group.entry))
        ):
            until_ns = min(until_ns, removal.at_ns)  # the keeper may have held it since
        is_earlier = until_ns - self.deleted_ns(row) > PAUSE_NS
        return is_earlier and self.is_deleted(row) and self._seen[row.key].was_retained

    def deleted_ns(self, row: StoredObject) -> int:
        """Returns when a file was deleted; now, if that was before the start of this worker."""
        return self._seen[row.key].at_ns if self.is_deleted(row) else time.time_ns()

    def lost_ns(self, row: StoredObject) -> int:
        """Like `deleted_ns`. But a rotated save may be the only stored one, so it is lost with its run."""
        group = self._book.group_of(row.key)
        is_rotated = group and self.has_lost_run(row, group) and self._job_of(row.ino)
        removal = self._directories.get(directory_of(group.entry)) if group and is_rotated else None
        return max(self.deleted_ns(row), removal.at_ns - 1 if removal else 0)

    def removed_directory(self, row: StoredObject) -> str:
        """Returns the topmost directory that was removed with a file, or later; "" if there is none."""
        # A directory may be examined just before its files, but not before their upload.
        deleted_ns = self.deleted_ns(row)
        since_ns = min(deleted_ns, max(deleted_ns - SECOND_NS, row.at_ns))
        for directory in prefixes_above(row.key):
            removal = self._directories.get(directory)
            if (removal and removal.at_ns >= since_ns) or self._paths.find(directory) is None:
                return directory
        return ""

    def has_lost_run(self, row: StoredObject, group: Group) -> bool:
        """Returns whether the directory of a deleted checkpoint was removed, even if there is a new one."""
        removed = self.removed_directory(row)
        return bool(removed) and directory_of(group.entry).startswith(removed)

    def is_rotated(self, row: StoredObject, group: Group, *, in_store: bool = False) -> bool:
        """Returns whether the mount has a later checkpoint than a deleted one. *in_store*: the store has it too."""
        if self.has_lost_run(row, group):
            return False
        home = directory_of(group.entry)
        series = home, group.series, row.uid, in_store

        def has_successor() -> bool:
            newest = self._newest.get(series)
            return bool(newest and newest.numbers > group.numbers and self._is_filled(newest.entry))

        if not has_successor() and home not in self._listed:
            self._list(home)
        return has_successor()

    def _is_filled(self, path: str) -> bool:
        attr = self._paths.find(path)
        return attr is not None and not (stat.S_ISDIR(attr.mode) and self._is_empty(attr))

    def _is_empty(self, directory: Attr) -> bool:
        # On a new mount, the names in a stored directory may not have been read yet.
        return self._index.is_empty(directory.ino) and not directory.is_provisional

    def _list(self, home: str) -> None:
        self._listed.add(home)
        newest: dict[_Series, Group] = {}
        for key, attr in self._paths.entries_in(home):
            path = key.removesuffix("/")
            group = self._book.grouping.place(key)[1] or guess(key)
            if group is not None and not stat.S_ISLNK(attr.mode) and self._is_filled(path):
                files = (one for one in self._objects.below(path + "/") if one.key[-1] != "/")
                first = self._objects.get(path) or next(files, None)
                is_stored = first is not None and not self.is_deleted(first)
                for in_store in {False, is_stored}:
                    series = home, group.series, attr.uid, in_store
                    if series not in newest or group.numbers > newest[series].numbers:
                        newest[series] = group
        if len(self._newest) > MAX_REMEMBERED:
            self._newest, self._listed = {}, {home}
        self._newest |= newest

    def is_routine(self, row: StoredObject, *, is_retained: Callable[[], bool]) -> bool:
        """Returns whether a deleted file gets no trash."""
        key, group = row.key, self._book.group_of(row.key)
        removed = self.removed_directory(row)
        if group is not None and self.has_lost_run(row, group):
            return False  # rm -r run
        if removed and self._paths.find(removed) is not None:
            return self._is_saved_over(removed)  # rm -r ckpt; mkdir ckpt
        if not removed and self._paths.find(key) is not None:
            return True  # last.pt was overwritten
        if is_staged(removed or key):
            return True  # last.pt.tmp, or step_5.tmp/
        if group is not None:
            is_rotated = not self._is_filled(group.entry) and self.is_rotated(row, group)
            if is_rotated and not self._is_by_person(row, directory_of(group.entry)):
                return True  # step_1/ beside step_2/
        elif not removed and stat.S_ISREG(row.mode):
            if database := database_of(os.fsencode(key)):
                return self._paths.find(os.fsdecode(database)) is not None  # metrics.db-journal
            is_own = row.size < NOTE_BYTES and self._was_own(row)
            is_flag = is_own or not row.size or key.endswith((".lock", ".pid"))
            if is_flag and not self._is_by_person(row, directory_of(key)):
                return True  # STOP, or the job's RUNNING.txt
        # best_0.91.pt after best_0.93.pt, or the names of a series that ckptfs has yet to learn
        return row.is_data and self._was_saved_again(row, removed) and not is_retained()

    def _is_by_person(self, row: StoredObject, home: str) -> bool:
        """Returns whether the record shows that a file was deleted by no part of a job that saves in *home*."""
        writers = self._book.writers
        deleter = writers.deleter_of(self._index.node_ids.ino(row.ino))
        if deleter is None or self._job_of(row.ino):
            return False
        for saver in writers.of_user(deleter.uid):
            # a script runs `rm` after each save, or a driver such as Ray's rotates for its workers
            is_sibling = deleter.parent is not None and saver.parent == deleter.parent
            is_next = is_sibling and not 0 < saver.ended_ns < deleter.born_ns - SCRIPT_NS
            is_child = saver.parent == deleter.id  # of `rsync --delete`
            is_near = is_next or is_child or not (saver.ended_ns or deleter.ended_ns)
            if is_near and any(one.is_data and one.key.startswith(home) for one in saver.writes):
                return False
        return True

    def _is_saved_over(self, directory: str) -> bool:
        """Returns whether a job has removed the directory of its own save, for the next one."""
        if (removal := self._directories.get(directory)) is None:
            return False
        deletion = self._book.writers.deletion_of(self._index.node_ids.ino(removal.ino))
        return deletion is not None and any(
            write.is_data
            and write.began_ns < deletion.began_ns
            and (write.key.startswith(directory) or is_staged(write.key))
            for job in self._job_of(removal.ino)
            for write in job.writes
        )

    def _job_of(self, ino: int) -> list[Writer]:
        """Returns the process that has deleted an inode and its parent, as far as they have saved weights."""
        writers = self._book.writers
        deleter = writers.deleter_of(self._index.node_ids.ino(ino))
        family = filter(None, (deleter, writers.get(deleter.parent)) if deleter else ())
        return [one for one in family if any(write.is_data for write in one.writes)]

    def _was_own(self, row: StoredObject) -> bool:
        """Returns whether a job has deleted a file that it had written itself."""
        original = self._book.writers.last_write(self._index.node_ids.ino(row.ino))
        return original is not None and original.writer in (one.id for one in self._job_of(row.ino))

    def _was_saved_again(self, row: StoredObject, removed: str) -> bool:
        """Returns whether the job that has deleted weights has written later ones in their place, which still exist."""
        ids, is_own = self._index.node_ids, self._was_own(row)
        original = self._book.writers.last_write(ids.ino(row.ino))  # it may be ckpt.old/a.pt now

        def follows(write: Write) -> bool:
            if original is not None and write.key == original.key:
                return True
            is_beside = not removed and directory_of(write.key) == directory_of(row.key)
            return is_beside and (is_own or write.role == role_in_job(row.key))

        return any(
            write.is_data
            and write.began_ns > row.mtime_ns
            and follows(write)
            and self._paths.keys(ids.node(write.ino))
            for job in self._job_of(row.ino)
            for write in job.writes
        )

    def may_lose_more(self, row: StoredObject) -> bool:
        """Returns whether a deletion that looks like a routine may be the beginning of `rm -r` on its run."""
        group = self._book.group_of(row.key)
        at_ns = self._removing.get(directory_of(group.entry if group else row.key), 0)
        quiet_ns = time.time_ns() - at_ns
        if not 0 <= quiet_ns < RUNNING_NS or self._job_of(row.ino):
            return False
        deleter = self._book.writers.deleter_of(self._index.node_ids.ino(row.ino))
        return quiet_ns < REMOVING_NS or bool(deleter and not deleter.ended_ns)
