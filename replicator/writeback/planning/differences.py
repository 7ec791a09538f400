"""Compares the filesystem with the object store, and keeps the differences.

Invariants:
- Each transaction that changes a name, a version or attributes also writes the inode to the table `changed`. The row
  stays until the object store matches the filesystem. So the differences can be computed again after a crash.
- A renamed directory is one row, until the files below it are examined in the background.
- An object that stays after its file was deleted is not a difference (replicator.writeback.planning.retention).
- An object whose path another user has taken is always a difference, and is listed in `displaced`.
- After `update`, the differences are those of one moment: nothing was changed between the last comparison and its
  return.
"""

import heapq
import itertools
import posixpath
import sqlite3
import stat
import time
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from typing import NamedTuple

from fs.checkpoints.aside import is_aside
from fs.checkpoints.kinds import BESIDE_SAVES, LOG, WEIGHTS, Suffix, kind_of
from fs.checkpoints.names import Group
from fs.metadata.database import Index
from fs.metadata.object_table import ObjectTable, StoredObject
from fs.metadata.paths import ObjectKeys, paths_above
from fs.metadata.usage import FileUse, is_preview, is_unclosed, usage_of
from fs.policy.pointer_files import PointerFiles
from fs.policy.series import UploadAction, UploadDecision
from fs.storage.base import SPARE
from fs.threads import SLICE_S, in_slices, let_others_run
from fs.types import ROOT_INO, Attr
from replicator.saves.book import SeriesBook
from replicator.writeback.planning.retained_folders import folder_of
from replicator.writeback.planning.retention import Retention

PAGE_ENTRIES = 200
BACKLOG_NS = 3 * 10**9
TOP = ""
_STEPWISE = FileUse.STEPWISE | FileUse.OUTPUT
RECORDED = 0  # the number of a difference that comes from the record of a checkpoint
_SQL_CHANGE_RANGE = f"""
INSERT OR IGNORE INTO changed SELECT *,0,0 FROM (
  SELECT ino,mtime_ns FROM inode WHERE ino>?1 AND ino<=?2 AND nlink>0 AND ino!={ROOT_INO}
  UNION SELECT ino,at_ns FROM object WHERE ino>?1 AND ino<=?2)"""


class Version(NamedTuple):
    """One version of a file, a symlink or a directory. *names*: the keys that its text names, if it is a pointer.

    *text*: the target of a symlink, or the contents of a file if the record of a checkpoint has them.
    """

    attr: Attr
    names: tuple[str, ...] = ()
    text: bytes | None = None
    usage: FileUse = FileUse.NONE

    @classmethod
    def of_object(cls, found: StoredObject) -> Version:
        """Returns the version for a copy of an object."""
        mode, times = found.mode or stat.S_IFREG | 0o600, (found.mtime_ns,) * 3
        owner = found.uid, found.gid
        return cls(Attr(found.ino, mode, 1, *owner, 0, found.size, 0, *times, found.version))


class Difference(NamedTuple):
    """A key whose object in the object store (*old*) differs from the file in the filesystem (*new*).

    *checkpoint*: the checkpoint that the key belongs to, or "". *number* grows with each difference. *forced*: a user
    wants it uploaded whatever the rules say.
    """

    key: str
    checkpoint: str
    unit: str
    old: StoredObject | None
    new: Version | None
    since_ns: int
    number: int
    forced: bool

    @property
    def group(self) -> str:
        """The name of the checkpoint, which is uploaded as a whole or not at all, or the key of a single file."""
        goes_on = self.new is not None and FileUse.OUTPUT in self.new.usage
        return self.checkpoint if self.checkpoint and not goes_on else self.key

    @property
    def is_recorded(self) -> bool:
        """Whether *new* is a target's version (writeback.planning.targets) that the filesystem may no longer have."""
        return self.number == RECORDED

    @property
    def has_new_contents(self) -> bool:
        """Whether more than attributes differ."""
        return self.new is not None and (
            self.old is None or not self.old.has_contents_of(self.new.attr)
        )

    @property
    def is_synced(self) -> bool:
        """Whether it has new contents of a file that a program has synced."""
        return self.new is not None and FileUse.SYNCED in self.new.usage and self.has_new_contents

    @property
    def is_stepwise(self) -> bool:
        """Whether any other change of its cut may rely on a part of its new contents."""
        return self.is_synced and self.new is not None and bool(self.new.usage & _STEPWISE)

    @property
    def is_output(self) -> bool:
        """Whether it has new contents of a log, or of another file that goes on beside the saves."""
        if self.new is None or not stat.S_ISREG(self.new.attr.mode) or not self.has_new_contents:
            return False
        return kind_of(self.key, use=self.new.usage) in BESIDE_SAVES

    @property
    def is_data(self) -> bool:
        """Whether it may hold weights, however it is used."""
        return kind_of(self.key, self.size, in_save=bool(self.checkpoint)) is WEIGHTS

    @property
    def is_of_save(self) -> bool:
        """Whether its name shows that it belongs to a save. A file of a data set can look like weights too."""
        return bool(self.checkpoint) or Suffix.WRITTEN_WHOLE.fits(self.key)

    @property
    def unstored_since_ns(self) -> int:
        """Since when the store lacks a change, as users are told.

        A log that grows during each of its uploads never stops differing, so *since_ns* stays at its first line.
        """
        old = self.old
        if self.is_output and old and self.new and old.ino == self.new.attr.ino:
            return max(self.since_ns, min(old.mtime_ns, old.at_ns))
        return self.since_ns

    @property
    def old_names(self) -> tuple[str, ...]:
        """The keys that the pointer in the object store names."""
        return () if self.old is None else self.old.named_keys

    @property
    def new_names(self) -> tuple[str, ...]:
        """The keys that the pointer in the filesystem names."""
        return () if self.new is None else self.new.names

    @property
    def problem(self) -> str:
        """A description of the difference for users."""
        if self.new is None:
            return "not deleted from the store yet"
        return "not uploaded yet" if self.has_new_contents else "attributes not uploaded yet"

    @property
    def size(self) -> int:
        """The number of bytes to upload."""
        return self.new.attr.size if self.new is not None and self.has_new_contents else 0


class PathCounts:
    """Counts keys, or their bytes, at and below each path."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()

    def add(self, key: str, change: int) -> None:
        """Adds a key (*change* 1) or removes it (-1)."""
        for path in paths_above(key):
            self._counts[path] += change
            if not self._counts[path]:
                del self._counts[path]

    def at_or_below(self, path: str) -> int:
        """Returns how many keys are at or below a path."""
        return self._counts[path.rstrip("/")]


def is_stored(mode: int) -> bool:
    """Returns whether inodes of this type become objects. Pipes, sockets and devices do not."""
    return stat.S_IFMT(mode) in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)


def _has_same_contents(one: Version | None, other: Version | None) -> bool:
    if one is None or other is None:
        return False
    return (one.attr.ino, one.attr.version) == (other.attr.ino, other.attr.version)


def _inodes(found: Difference) -> set[int]:
    inos = {found.old.ino} if found.old is not None else set()
    return inos | ({found.new.attr.ino} if found.new is not None else set())


class Differences:
    """The differences between *index* and *objects*, by unit: a top-level directory, or everything at the top."""

    def __init__(
        self,
        index: Index,
        objects: ObjectTable,
        paths: ObjectKeys,
        book: SeriesBook,
        pointers: PointerFiles,
    ) -> None:
        self._index = index
        self._db = index.db
        self._objects = objects
        self._paths = paths
        self.book = book
        self._grouping = book.grouping
        self._pointers = pointers
        self._queue: OrderedDict[int, None] = OrderedDict()
        self._moved: dict[int, int] = {}  # moved directory -> cookie of the last examined entry
        self._unscanned: Iterator[tuple[int, int]] | None = None  # the rest of `recheck_all`
        self._scanned: list[tuple[int, int]] = []  # a heap of its times and inodes
        self._unit_of: dict[str, str] = {}
        self._keys_of: dict[int, set[str]] = {}  # inode -> keys that differ
        self._counts = PathCounts()
        self._skipped = PathCounts()
        self._number = 0
        self._noted: set[int] = set()  # inodes that programs have changed since their comparison
        self._joined: dict[
            str, str
        ] = {}  # unit -> the one that it is a part of (replicator.writeback.cutting.scopes)
        self.is_one_unit = False
        self.apart: set[str] = set()  # directories below the top level that are units
        self.on_difference: Callable[[Difference], None] = lambda found: None
        self.on_change: Callable[[str, Attr | None], None] = lambda key, written: None
        self.units: dict[str, dict[str, Difference]] = {}
        self.changes: Counter[str] = Counter()  # how often each unit has changed
        self.pointers: dict[str, Difference] = {}
        self.forced: set[str] = set()  # files that a user wants uploaded
        self.outputs: set[str] = set()  # with new bytes; logs only outside of checkpoints
        self.synced: set[str] = set()
        self.touched: set[str] = set()  # directories that differ only in their time
        self.decisions: dict[str, UploadDecision] = {}  # of differences that are not uploaded now
        self.saving: Counter[str] = Counter()  # files with new contents, by checkpoint
        self._savers: dict[str, Counter[int]] = {}  # the same without directories, by owner
        self.displaced: dict[str, str] = {}  # key -> its Retention.taken_directory
        self._deleting: Counter[str] = Counter()  # deletions that are not forced, by checkpoint
        self.retention = Retention(index, objects, paths, book, self)
        self.removed_at_ns: dict[str, int] = {}  # when a checkpoint last lost a file
        self._dismissed: dict[int, int] = {}  # inode -> version
        self._previews: set[int] = set()  # inodes that wait for their close
        self.has_lost_writer: Callable[[Attr], bool] = lambda attr: False
        self.saved: list[str] = []  # one key of each checkpoint whose first file was saved
        self._bytes = PathCounts()  # by directory
        self.skipped_files = self.skipped_bytes = 0
        self.load()

    # changes of the filesystem

    def load(self) -> None:
        """Queues all inodes in the table `changed`."""
        for ino, moved in self._db.execute("SELECT ino,moved FROM changed ORDER BY at_ns,ino"):
            self._enqueue(ino, moved=bool(moved))

    def clear(self) -> None:
        """Forgets all differences. Call it inside a transaction.

        The table `changed` keeps the inodes that a user wants uploaded.
        """
        self._db.execute("DELETE FROM changed WHERE NOT forced")
        self._unscanned = None
        for table in (
            self._queue, self._moved, self._scanned, self._unit_of, self._keys_of, self.units,
            self.changes, self.pointers, self.forced, self.decisions, self.saving, self._savers,
            self.displaced, self._deleting, self.outputs, self.synced, self.touched, self._noted,
        ):  # fmt: skip
            table.clear()
        self._counts, self._skipped, self._bytes = PathCounts(), PathCounts(), PathCounts()
        self.skipped_files = self.skipped_bytes = 0

    def note(self, ino: int, now_ns: int, *, moved: bool = False) -> None:
        """Records, inside a transaction, that an inode has changed. *moved*: a directory with everything below it."""
        self._db.execute(
            "INSERT INTO changed VALUES(?,?,?,0) ON CONFLICT(ino) DO UPDATE SET moved=max(moved,excluded.moved)",
            (ino, now_ns, moved),
        )
        self._noted.add(ino)
        self.retention.deleted.note_change()
        self._enqueue(ino, moved=moved)

    def _enqueue(self, ino: int, *, moved: bool = False) -> None:
        self._queue[ino] = None
        if moved:
            self._moved[ino] = 0

    def recheck(self, *inos: int) -> None:
        """Queues inodes for another comparison, because an object has changed.

        Call it inside the transaction that records the object: the file may have been deleted during its upload.
        """
        for ino in inos:
            self._db.execute("INSERT OR IGNORE INTO changed VALUES(?,?,0,0)", (ino, time.time_ns()))
            self._queue[ino] = None

    def recheck_all(self) -> None:
        """Lets `update` compare all inodes and objects, the oldest first, because the changes are unknown."""
        self._unscanned = self._index.ino_ranges("inode", "object", "changed")
        self._scanned = []

    def recheck_above(self, key: str) -> None:
        """Like `recheck`, for the directory that has stayed for a deleted object."""
        for path in paths_above(key):
            if path and path != key.rstrip("/"):
                if self._objects.has_entries(path + "/"):
                    return
                if (directory := self._objects.get(path + "/")) is not None:
                    self.recheck(directory.ino)

    # comparison

    @property
    def is_current(self) -> bool:
        """Whether every change has been examined."""
        return not (self._queue or self._moved or self._unscanned or self._scanned)

    def is_examined(self, ino: int) -> bool:
        """Returns whether the differences of an inode are known."""
        return not (self._moved or self._unscanned or self._scanned or ino in self._queue)

    async def update(self) -> None:
        """Examines all changes."""
        for found in self.retention.expired():
            self._queue[found.ino] = None
        self._queue.update(dict.fromkeys(self._index.new_xattrs.keys() & self._keys_of.keys()))
        self._index.new_xattrs.clear()
        while not self.is_current:
            self.update_slice(SLICE_S)
            if not self.is_current:
                await let_others_run()
            else:
                self._queue.update(dict.fromkeys(found.ino for found in self.retention.orphans()))

    def update_slice(self, seconds: float) -> None:
        """Examines changes for up to *seconds*."""
        end_s = time.perf_counter() + seconds
        with self._index.transaction():
            while not self.is_current and time.perf_counter() < end_s:
                if self._unscanned:
                    self._scan(next(self._unscanned, None))
                elif self._scanned:
                    self._examine(heapq.heappop(self._scanned)[1])
                elif self._queue:
                    self._examine(next(iter(self._queue)))
                else:
                    self._descend(next(iter(self._moved)))

    def _scan(self, inos: tuple[int, int] | None) -> None:
        """Records that a range of inodes may have changed. None: all are recorded."""
        if inos is None:
            self._unscanned = None
            return
        try:
            self._db.execute(_SQL_CHANGE_RANGE, inos)
        except sqlite3.Error:  # the index is full
            self.recheck_all()
            raise
        query = "SELECT at_ns,ino,moved FROM changed WHERE ino>? AND ino<=?"
        for at_ns, ino, moved in self._db.execute(query, inos):
            heapq.heappush(self._scanned, (at_ns, ino))
            if moved:
                self._moved[ino] = 0

    def _descend(self, directory: int) -> None:
        """Queues a page of the entries of a moved directory."""
        entries = self._db.execute(
            "SELECT d.cookie,d.ino,i.mode FROM dentry d JOIN inode i ON i.ino=d.ino"
            " WHERE d.parent=? AND d.cookie>? ORDER BY d.cookie LIMIT ?",
            (self._index.node_ids.ino(directory), self._moved[directory], PAGE_ENTRIES),
        ).fetchall()
        query = "SELECT at_ns FROM changed WHERE ino=?"
        row = self._db.execute(query, (directory,)).fetchone()
        at_ns = time.time_ns() if row is None else row[0]
        for _, ino, mode in entries:
            self.note(ino, at_ns, moved=stat.S_ISDIR(mode))
        if len(entries) == PAGE_ENTRIES:
            self._moved[directory] = entries[-1][0]
            return
        del self._moved[directory]
        self._db.execute("UPDATE changed SET moved=0 WHERE ino=?", (directory,))
        self._enqueue(directory)

    def _examine(self, ino: int) -> None:
        """Compares all names and objects of an inode."""
        self._queue.pop(ino, None)
        attr = self._index.attr(ino)
        keys = {}
        if attr is not None and attr.nlink and is_stored(attr.mode):
            suffix = "/" if stat.S_ISDIR(attr.mode) else ""
            keys = dict.fromkeys(key + suffix for key in self._paths.keys(ino))
        stored = {found.key: found for found in self._objects.of(ino)}
        row = self._db.execute("SELECT at_ns,forced FROM changed WHERE ino=?", (ino,)).fetchone()
        since_ns, forced = row or (0, 0)
        since_ns = since_ns or time.time_ns()
        differs = False
        if ino in self._noted:
            self._noted.remove(ino)
            for key in () if self.is_one_unit else keys:
                self._pass_data_set(key)
            self._report(ino, attr, keys, stored)
        for key in {*keys, *stored, *self._keys_of.get(ino, ())}:
            now = attr if key in keys else self._find(key)
            if now is None and not keys:
                self.retention.note_removal(key)
            if now is None and (attr is None or not attr.nlink):
                self._note_removal(key, since_ns if key in stored else time.time_ns())
            old = stored.get(key) or self._objects.get(key)
            differs |= self._compare(key, old, now, since_ns, bool(forced))
        if not keys and not stored and ino not in self._keys_of:
            differs = False  # another inode has taken its key
        if row is not None and not differs and ino not in self._moved:
            if not keys and any(map(self.retention.is_spared, stored.values())):
                # the next worker has to delete it in the end; until then, it does not count as waiting
                self._db.execute("UPDATE changed SET at_ns=0 WHERE ino=?", (ino,))
            else:
                self._db.execute("DELETE FROM changed WHERE ino=?", (ino,))
        if not keys and not stored:
            self._db.execute("DELETE FROM digest WHERE ino=?", (ino,))
            self._dismissed.pop(ino, None)

    def _report(
        self, ino: int, attr: Attr | None, keys: Collection[str], stored: dict[str, StoredObject]
    ) -> None:
        """Calls `on_change` for new contents, and for each name that an inode has gained or lost."""
        pending = {
            one.key: one.new.attr for one in self.of(ino) if one.new and one.new.attr.ino == ino
        }
        known = pending.keys() | {key for key in stored if not self.is_pending(key)}
        for key in known - {*keys}:
            self.on_change(key, None)
        if attr is None or (stat.S_ISREG(attr.mode) and is_unclosed(self._index, attr)):
            return
        earlier: list[Attr | StoredObject] = [*pending.values(), *stored.values()]
        # a close after fsync can give the same bytes a new version
        is_written = stat.S_ISREG(attr.mode) and not any(
            one.size == attr.size and (one.version == attr.version or one.mtime_ns == attr.mtime_ns)
            for one in earlier
        )
        for key in keys:
            if is_written or key not in known:
                self.on_change(key, attr if is_written else None)
                is_written = False

    def _note_removal(self, key: str, at_ns: int) -> None:
        _, group = self._grouping.place(key)
        if group is not None and self._paths.find(group.entry) is not None:
            if len(self.removed_at_ns) > PAGE_ENTRIES:
                del self.removed_at_ns[next(iter(self.removed_at_ns))]
            self.removed_at_ns[group.name] = max(at_ns, self.removed_at_ns.get(group.name, 0))

    def dismiss(self, attr: Attr) -> None:
        """Gives up the upload of a lost file that a recovery has set aside, until `recall` or an object has it."""
        self._dismissed[attr.ino] = attr.version
        self._queue[attr.ino] = None

    def recall(self, has_copy: Callable[[Attr], bool]) -> None:
        """Queues the dismissed files that are no longer lost, and the previews, whose writers may be."""
        self._queue.update(dict.fromkeys(sorted(self._previews)))
        self._previews.clear()
        for attr in filter(None, map(self._index.attr, list(self._dismissed))):
            if has_copy(attr):
                del self._dismissed[attr.ino]
                self._queue[attr.ino] = None

    def _is_dismissed(self, attr: Attr) -> bool:
        return self._dismissed.get(attr.ino) == attr.version and self._objects.copy_of(attr) is None

    def _find(self, key: str) -> Attr | None:
        """Returns the attributes of the file or directory under a key, or None."""
        if key.startswith(SPARE):
            return None
        attr = self._paths.find(key)
        if attr is None or stat.S_ISDIR(attr.mode) != key.endswith("/"):
            return None
        return attr if is_stored(attr.mode) else None

    def _compare(
        self, key: str, old: StoredObject | None, attr: Attr | None, since_ns: int, forced: bool
    ) -> bool:
        """Records or removes the difference of a key. Returns whether there is one."""
        self.retention.deleted.note(key, old, attr)
        if attr is not None and old is None and stat.S_ISREG(attr.mode) and not attr.version:
            attr = None  # its first version is not complete yet
        is_new = attr is not None and (old is None or old.ino != attr.ino)
        if attr and is_new and is_preview(self._index, attr) and not self.has_lost_writer(attr):
            self._previews.add(attr.ino)
            attr = None  # half of a new file must not take the place of a deleted one
        if attr is not None and self._is_dismissed(attr) and is_aside(key):
            attr = None
        is_same = attr is not None and old is not None and old.has_contents_of(attr)
        if (attr is None and old is None) or (
            is_same and attr is not None and old is not None and old.has_attributes_of(attr)
        ):
            if attr is not None and old is not None and attr.mtime_ns != old.mtime_ns:
                self.touched.add(key)
            self._remove(key)
            return False
        before = self.at(key)
        if before is not None:
            since_ns, forced = min(since_ns, before.since_ns), forced or before.forced
        if attr is None and old is not None:
            is_of_other = before and before.new and before.new.attr.uid != old.uid
            if is_of_other or folder_of(key) or key.startswith(SPARE):
                forced = False  # the request was for another user's file, or for the original
            if self.retention.is_needed_directory(old) if forced else self.retention.keeps(old):
                self._remove(key)
                return False
        new = None
        if attr is not None:
            if is_same and old is not None:
                names = old.named_keys
            else:
                names = self._pointers.names_of(key, attr) or self._moved_names(key, attr)
            target = self._index.target(attr.ino) if stat.S_ISLNK(attr.mode) else None
            new = Version(attr, names, target, usage_of(self._index, attr.ino))
        if before is None or (before.old, before.new, before.forced) != (old, new, forced):
            self._remove(key)
            _, group = self._grouping.place(key)
            self._number += 1
            name = "" if group is None else group.name
            if attr is not None and not self.is_one_unit:
                self._set_apart(key, attr.uid, group)
            unit = self.unit_of(key)
            found = Difference(key, name, unit, old, new, since_ns, self._number, forced)
            is_known = before is not None and _has_same_contents(before.new, found.new)
            self._add(found, is_known=is_known)
            self.on_difference(found)
        is_obsolete = old is not None and (attr is None or attr.ino != old.ino)
        self.displaced.pop(key, None)
        if old and is_obsolete and (taken := self.retention.taken_directory(old)) is not None:
            self.displaced[key] = taken
        return True

    # the differences

    def unit_of(self, key: str) -> str:
        """Returns the unit that a key is published with."""
        if self.is_one_unit and not is_aside(key):
            return TOP
        unit, slash, _ = key.partition("/")
        _, group = self._grouping.place(key)
        is_at_top = not slash or (group is not None and not group.directory)
        if self.apart:
            unit = next(filter(self.apart.__contains__, paths_above(key.rpartition("/")[0])), unit)
        return TOP if is_at_top or key.startswith(SPARE) else self._joined.get(unit, unit)

    def _set_apart(self, key: str, uid: int, group: Group | None) -> None:
        """Makes runs/bob a unit of its own if its first change would wait for those of runs/alice."""
        changes = self.units.get(self.unit_of(key), {}).values()
        ends = (*itertools.islice(changes, 1), *itertools.islice(reversed(changes), 1))
        if is_aside(key) or all(one.new is None or one.new.attr.uid == uid for one in ends):
            return
        *directories, _ = paths_above(group.directory if group else key.rpartition("/")[0])
        for path in reversed(directories):
            attr = self._paths.find(path)
            if "/" in path and attr is not None and attr.uid == uid:
                if not self.count(path):
                    self.apart.add(path)
                return
            if self.is_pending(path + "/"):
                return

    def _pass_data_set(self, key: str) -> None:
        """Makes alice/run a unit of its own if a save there would wait for a copy into alice/data."""
        unit, group = self.unit_of(key), self._grouping.place(key)[1]
        changes = self.units.get(unit, {})
        if not (unit and changes and (group or Suffix.WRITTEN_WHOLE.fits(key))) or is_aside(key):
            return
        files = (one for one in itertools.islice(changes.values(), PAGE_ENTRIES) if one.size)
        copied = max(files, key=lambda one: one.size, default=None)
        if copied is None or not self._is_of_data_set(copied):
            return
        # the highest directory of the save that has none of the data set
        above = paths_above(group.directory if group else key.rpartition("/")[0])
        paths = [path for path in above if "/" in path and not copied.key.startswith(path + "/")]
        if not paths or self.count(paths[-1]) > PAGE_ENTRIES:
            return
        own = [one for one in changes.values() if one.key.startswith(paths[-1] + "/")]
        if not any(one.size and one.is_data for one in own):  # else a round may have half a save
            self.apart.add(paths[-1])
            for one in own:
                self._remove(one.key)
                self._queue.update(dict.fromkeys(_inodes(one)))

    def _is_of_data_set(self, found: Difference) -> bool:
        """Returns whether a file has long waited for its upload, and nothing suggests that it is part of a save."""
        if found.new is None or found.old or found.is_of_save or found.key in self.decisions:
            return False
        writers = self.book.writers
        write = writers.last_write(self._index.node_ids.ino(found.new.attr.ino))
        writer = writers.get(write.writer) if write else None
        is_of_job = writer is not None and bool(writer.launchers or writer.loaded)
        return not (is_of_job or found.is_output) and time.time_ns() > found.since_ns + BACKLOG_NS

    def units_below(self, path: str) -> set[str]:
        """Returns the units that can have keys at or below a path."""
        below = (one + "/" for one in self.apart if one.startswith(path + "/"))
        return set(map(self.unit_of, (path, path + "/", *below)))

    def join(self, first: str, units: set[str]) -> None:
        """Makes some units parts of one of them."""
        parts = {part for part, whole in self._joined.items() if whole in units}
        self._joined |= dict.fromkeys(parts | units, first)
        changes = (self.units.pop(unit).values() for unit in units & self.units.keys())
        for found in list(heapq.merge(*changes, key=lambda found: found.number)):
            self.units.setdefault(first, {})[found.key] = joined = (
                found if found.unit == first else found._replace(unit=first)
            )
            self._unit_of[found.key] = first
            if found.key in self.pointers:
                self.pointers[found.key] = joined
        self.changes[first] += 1

    def divide(self, unit: str) -> None:
        """Undoes the joins of a unit without differences."""
        self._joined = {part: whole for part, whole in self._joined.items() if whole != unit}

    def at(self, key: str) -> Difference | None:
        """Returns the difference of a key, or None. The key of a directory ends in "/"."""
        unit = self._unit_of.get(key)
        return None if unit is None else self.units[unit][key]

    def _add(self, found: Difference, *, is_known: bool) -> None:
        """Adds a difference. *is_known*: there was one with the same new contents."""
        self.units.setdefault(found.unit, {})[found.key] = found
        self._unit_of[found.key] = found.unit
        for ino in _inodes(found):
            self._keys_of.setdefault(ino, set()).add(found.key)
        if found.old_names or found.new_names:
            self.pointers[found.key] = found
        if found.forced and found.new is not None:
            self.forced.add(found.key)
        if found.is_output and not (found.checkpoint and kind_of(found.key) is LOG):
            self.outputs.add(found.key)
        if found.is_synced:
            self.synced.add(found.key)
        self._count(found, 1)
        name, new = found.checkpoint, found.new
        if new is not None and (found.old is None or found.old.ino != new.attr.ino):
            self.retention.deleted.note_name(found.key, is_removed=False)
            # they may be displaced now
            for ino in self._objects.inodes_of_others(found.key.rstrip("/"), new.attr.uid):
                self._queue[ino] = None
        if name and found.has_new_contents and not is_known:
            if self.saving[name] == 1:
                self.saved.append(found.key)
            if self._savers[name].total() == 1:
                # retained objects of an earlier checkpoint under the same path are now to be deleted
                for earlier in self.retention.objects_beside(found.key):
                    self._queue[earlier.ino] = None

    def _count(self, found: Difference, change: int) -> None:
        """Adds a difference to the totals (*change* 1) or removes it (-1)."""
        self.changes[found.unit] += 1
        self._counts.add(found.key, change)
        self._bytes.add(found.key.rpartition("/")[0], change * found.size)
        self._count_deletion(found, change)
        if found.checkpoint and found.new is not None and found.has_new_contents:
            self.saving[found.checkpoint] += change
            savers = self._savers.setdefault(found.checkpoint, Counter())
            savers[found.new.attr.uid] += change * (not found.key.endswith("/"))

    def _count_deletion(self, found: Difference, change: int) -> None:
        if found.new is None and not found.forced:
            self._deleting[found.checkpoint] += change
            if not self._deleting[found.checkpoint]:
                del self._deleting[found.checkpoint]

    def _moved_names(self, key: str, attr: Attr) -> tuple[str, ...]:
        """Returns the keys that a renamed pointer names, from its old object, because its text is not in RAM."""
        copies = () if attr.cached else self._objects.of(attr.ino)
        copy = next((each for each in copies if each.has_contents_of(attr)), None)
        if copy is None:
            return ()
        before, after = posixpath.dirname(copy.key), posixpath.dirname(key)
        moved = {
            name: posixpath.normpath(posixpath.join(after, posixpath.relpath(name, before or ".")))
            for name in copy.named_keys
        }
        return tuple(path if self._paths.find(path) else name for name, path in moved.items())

    def _remove(self, key: str) -> None:
        found = self.at(key)
        if found is None:
            return
        self.decide(found, None)
        del self._unit_of[key]
        for ino in _inodes(found):
            self._keys_of[ino].discard(key)
            if not self._keys_of[ino]:
                del self._keys_of[ino]
        del self.units[found.unit][key]
        if not self.units[found.unit]:
            del self.units[found.unit]
        self.forced.discard(key)
        self.outputs.discard(key)
        self.synced.discard(key)
        self.pointers.pop(key, None)
        self.displaced.pop(key, None)
        self._count(found, -1)
        if not self.saving[found.checkpoint]:
            del self.saving[found.checkpoint]
            self._savers.pop(found.checkpoint, None)

    def __iter__(self) -> Iterator[Difference]:
        """Returns all differences, sorted by number."""
        units = [list(unit.values()) for unit in self.units.values()]  # each of them is sorted
        return heapq.merge(*units, key=lambda found: found.number)

    def of(self, ino: int) -> list[Difference]:
        """Returns the differences that concern an inode."""
        found = map(self.at, self._keys_of.get(ino, ()))
        return [each for each in found if each is not None]

    def is_clean(self, ino: int) -> bool:
        """Returns whether all changes of an inode are uploaded."""
        query = "SELECT 1 FROM changed WHERE ino=?"
        return not self._unscanned and self._db.execute(query, (ino,)).fetchone() is None

    def is_blocking(self, key: str) -> bool:
        """Returns whether an object must be deleted before a new one can appear.

        This is so if a new file gets the path of a directory above *key*, or a new directory the path *key* itself.
        """
        above = (self.at(path) for path in paths_above(key) if path != key)
        if any(found is not None and found.new is not None for found in above):
            return True
        if self.count(key) < 2 or key.endswith("/"):
            return False
        return any(found.new is not None and found.key.startswith(key + "/") for found in self)

    def savers(self, checkpoint: str) -> Collection[int]:
        """Returns the owners of a checkpoint's files that are to be uploaded."""
        return [uid for uid, files in self._savers.get(checkpoint, {}).items() if files]

    def is_pending(self, key: str) -> bool:
        """Returns whether a key has a difference."""
        return key in self._unit_of

    def is_changing(self, key: str) -> bool:
        """Returns whether the object under a key is about to change."""
        return self.at(key) is not None or self._objects.is_unsure(key)

    def count(self, prefix: str = "") -> int:
        """Returns how many keys at or below a path differ ("": all)."""
        return self._counts.at_or_below(prefix)

    def size_bytes(self, prefix: str = "") -> int:
        """Returns how many bytes are to be uploaded at or below a path."""
        file = self.at(prefix.rstrip("/"))
        return self._bytes.at_or_below(prefix) + (0 if file is None else file.size)

    def count_skipped(self, prefix: str = "") -> int:
        """Returns how many keys at or below a path a rule keeps out of the object store."""
        return self._skipped.at_or_below(prefix)

    async def page(self, prefix: str, after: int, limit: int) -> list[Difference]:
        """Returns up to *limit* differences at or below a path, sorted by number, after the number *after*."""
        found = [each async for each in self.below(prefix) if each.number > after]
        return found[:limit]

    async def below(self, prefix: str) -> AsyncIterator[Difference]:
        """Yields the differences at or below a path."""
        path = prefix.rstrip("/")
        if self.count(path):
            async for found in in_slices(self):
                key = found.key
                if not path or key.rstrip("/") == path or key.startswith(path + "/"):
                    yield found

    async def force(self, keys: list[str]) -> dict[str, str]:
        """Marks differences as wanted by a user. Returns one key of each checkpoint."""
        checkpoints: dict[str, str] = {}
        for start in range(0, len(keys), PAGE_ENTRIES):
            with self._index.transaction():
                for found in filter(None, map(self.at, keys[start : start + PAGE_ENTRIES])):
                    if found.new is not None:
                        query = "UPDATE changed SET forced=1 WHERE ino=?"
                        self._db.execute(query, (found.new.attr.ino,))
                    if found.checkpoint:
                        checkpoints[found.checkpoint] = found.key
                    if found.new is not None:  # no request overrides the protection of an object
                        self._mark_forced(found)
                    self.decide(found, None)
            await let_others_run()
        return checkpoints

    def set_text(self, found: Difference, text: str) -> Difference:
        """Sets the text of a small file that is on another node. Returns the difference with the keys that it names."""
        assert found.new is not None
        names = self._pointers.names_of(found.key, found.new.attr, text)
        known = found._replace(new=found.new._replace(names=names))
        if self.at(found.key) is found:
            self.units[found.unit][found.key] = known
            if names:
                self.pointers[found.key] = known
        return known

    def _mark_forced(self, found: Difference) -> None:
        self._count_deletion(found, -1)
        self.units[found.unit][found.key] = found._replace(forced=True)
        if found.new is not None:
            self.forced.add(found.key)

    def replace_checkpoint(self, key: str) -> None:
        """Notes that a file of a checkpoint is in the object store. Call it inside a transaction.

        If the checkpoint was saved again under the same path, the remaining objects of the earlier one are deleted,
        even if a rule would retain them.
        """
        written = self.at(key)
        if written is None or not written.has_new_contents:
            return
        if not self._deleting[written.checkpoint] or not written.checkpoint:
            return
        for found in list(self.units[written.unit].values()):
            if found.new is None and found.checkpoint == written.checkpoint and not found.forced:
                assert found.old is not None
                row = found.old.ino, found.since_ns
                self._db.execute("INSERT OR REPLACE INTO changed VALUES(?,?,0,1)", row)
                self._mark_forced(found)

    # decisions

    def decide(self, found: Difference, decision: UploadDecision | None) -> None:
        """Records why a difference stays for now. None: it is uploaded."""
        before = self.decisions.get(found.key)
        if before == decision:
            return
        is_skipped = decision is not None and decision.action is UploadAction.SKIP
        was_skipped = before is not None and before.action is UploadAction.SKIP
        if decision is None:
            del self.decisions[found.key]
        else:
            self.decisions[found.key] = decision
        if is_skipped != was_skipped:
            change = 1 if is_skipped else -1
            self._skipped.add(found.key, change)
            if found.new is not None and not found.key.endswith("/"):
                self.skipped_files += change
                self.skipped_bytes += change * found.size
