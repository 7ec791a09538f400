"""Decides which deleted checkpoints stay in the object store: retained ones, and the last safe one.

Invariants:
- The answer follows from the objects, the names in the filesystem, the rules (also earlier ones:
  replicator.writeback.planning.promises), the keeper's records and the time. So it is the same on all nodes of a
  cluster.
- A checkpoint stays or is deleted as a whole.
- A rule keeps a checkpoint under its keys only beside a later one of its series, so that no job resumes from it on a
  new mount. Otherwise it moves to the trash (replicator.writeback.transfer.trash), and the rule keeps it there.
- If a checkpoint is saved again under the same path, nothing of the earlier one stays. A checkpoint that was renamed
  was not deleted. Equal numbers alone (resnet_step_5.pt, vit_step_5.pt) do not show that it was saved again.
- A directory's object stays while objects lie below it, unless a new mount would show the directory alike without it.
- The saves of one user never end the retention of another user's checkpoint. If they take its path, it moves to the
  trash as well (replicator.writeback.planning.displacement).
"""

import itertools
import stat
import time
from collections.abc import Collection, Iterator
from typing import NamedTuple, Protocol

from fs.checkpoints.aside import original_key
from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.names import Group, guess, may_be_of_one_rank, recognise
from fs.metadata.bucket_entries import DIRECTORY_MODE
from fs.metadata.database import Index
from fs.metadata.object_table import UNKNOWN_MTIME_NS, ObjectTable, StoredObject
from fs.metadata.paths import ObjectKeys, directory_of
from fs.policy.rules import NumberedRule, Retain, RetainMode
from fs.storage.base import SPARE
from fs.storage.manifests import spare_key
from fs.storage.nested_stores import prefixes_above
from fs.storage.object_metadata import name_of_part
from fs.types import ROOT_INO
from replicator.saves.book import SeriesBook
from replicator.writeback.planning.deleted_files import DeletedFiles
from replicator.writeback.planning.promises import Promises
from replicator.writeback.planning.retained_folders import folder_of

REVIEW_S = 1.0
SLICE_S = 0.004  # of each review; the next one continues
PAGE_OBJECTS = 100
CACHE_FACTOR = 50  # a directory is read again after this multiple of the time that it took

LAST = "\U0010ffff"  # sorts after all names


class _StoredCheckpoint(NamedTuple):
    """A checkpoint in the object store. *at_ns*: time of its upload."""

    series: str
    at_ns: int
    saved_ns: int


_StoredCheckpoints = dict[str, dict[int, _StoredCheckpoint]]  # by name, then by owner


class PendingChanges(Protocol):
    """The changes of the object store that have not been made yet."""

    def savers(self, checkpoint: str) -> Collection[int]:
        """Returns the owners of a checkpoint's files that are to be uploaded."""

    def is_pending(self, key: str) -> bool:
        """Returns whether an object is to be changed."""


class Retention:
    """Applies the rules and the records of *book* to *objects* without a file."""

    def __init__(
        self,
        index: Index,
        objects: ObjectTable,
        paths: ObjectKeys,
        book: SeriesBook,
        changes: PendingChanges,
    ) -> None:
        self._index = index
        self._objects = objects
        self._paths = paths
        self._book = book
        self._grouping = book.grouping
        self.promises = Promises(book.grouping)
        self._changes = changes
        self._shortened: set[str] = set()  # directories that have lost a file of a checkpoint
        self.deleted = DeletedFiles(index, objects, paths, book)
        self.being_read: set[str] = set()  # spare keys that stay for an open file
        self._cache: dict[str, tuple[float, _StoredCheckpoints]] = {}  # by directory
        self._position = ""  # of the review
        self._next_s = 0.0
        self._has_reviewed_all = False

    @property
    def is_used(self) -> bool:
        """Whether any rule keeps deleted checkpoints."""
        return self._grouping.policy.retains

    def keeps(self, found: StoredObject) -> bool:
        """Returns whether an object stays although the filesystem has no file under its key."""
        version = self._index.version_id(found.ino, found.version)
        if found.key in self.being_read:
            return True
        if found.key.startswith(SPARE):
            return self._book.is_kept(version) and not self._is_back_in_place(found)
        if self.is_needed_directory(found):
            return True
        if folder := folder_of(found.key):
            return self._stays_aside(found, folder)
        if self.taken_directory(found) is not None or self._is_path_taken(found.key):
            return False
        group = self.group_of(found)
        if group is None:  # an index must not stay while the files that it names are replaced
            may_stay = not found.names and self._book.spares(found.key, version)
            return may_stay and not self._paths.keys(found.ino)
        if self._is_saved_again(group) or self._is_moved(found, group):
            return False
        if self._has_rule(found, group) and self._is_superseded(found, group):
            self.deleted.note_retained(found)
            return True
        return self._book.spares(found.key, version) and not self._is_former_link(found)

    def _is_former_link(self, found: StoredObject) -> bool:
        """Returns whether the keeper needs step_1/base.bin only under the name of its hard link, step_2/base.bin."""
        series, keys = self._book.series_of(found.key), self._paths.keys(found.ino)
        if not (keys and series and series.is_loaded and series.record.store.safe):
            return False
        needed = {file.key for file in series.record.files()}
        return found.key not in needed and not needed.isdisjoint(keys)

    def is_retained(self, found: StoredObject) -> bool:
        """Returns whether a rule retains an object, whatever has its path now."""
        group = self.group_of(found)
        return bool(group and not self._is_moved(found, group) and self._has_rule(found, group))

    def is_rotated(self, found: StoredObject, due_ns: int) -> bool:
        """Returns whether a rule keeps an object under its key, or did so until another deletion at *due_ns*."""
        if (group := self.group_of(found)) is None or not self.is_retained(found):
            return False
        return self.deleted.was_retained(found, group, due_ns) or self._is_superseded(found, group)

    def _is_superseded(self, found: StoredObject, group: Group) -> bool:
        """Returns whether a new mount would show a later checkpoint beside a deleted one."""
        # A slow store gets a milestone before its successor, like the last safe checkpoint.
        is_nth = bool(self._grouping.policy.rule_for(found.key).retain.nth)
        if self.deleted.is_rotated(found, group, in_store=not is_nth):
            return True
        # The job deletes its only checkpoint before it saves the next. The keeper has that one meanwhile.
        series = self._book.named(group.series)
        safe = series and series.record.store.safe
        newest = self._book.group_of(safe.files[0].key) if safe and safe.files else None
        is_later = newest is not None and newest.numbers > group.numbers
        return is_later and not self.deleted.has_lost_run(found, group)

    def note_removal(self, key: str) -> None:
        """Notes that a file has lost its name."""
        self.deleted.note_name(key, is_removed=True)
        if self.promises.may_exist and (group := self._grouping.place(key)[1] or self._guess(key)):
            self._shortened.add(directory_of(group.entry))

    def orphans(self) -> Iterator[StoredObject]:
        """Yields the objects of the retained checkpoints that have lost their last successor."""
        while self._shortened:
            for first in self._objects.first_files(self._shortened.pop()):
                if self._changes.is_pending(first.key) or self._paths.find(first.key):
                    continue
                if (group := self.group_of(first)) and not self.keeps(first):
                    yield from self._objects.at_or_below(group.entry)

    def _has_rule(self, found: StoredObject, group: Group) -> bool:
        """Returns whether the rule of an object retains it, or an earlier rule has."""
        rule, placed = self._place(found.key)
        if placed is None or rule.retain.mode is RetainMode.MIRROR:
            return self._promised(found) is not None
        return self._is_wanted(rule.retain, group, found)

    # owners

    def _default_owner(self) -> int:
        """Returns the owner that a new mount gives to a directory at the top without an object."""
        root = self._index.attr(ROOT_INO)
        return 0 if root is None else root.uid

    def is_needed_directory(self, found: StoredObject) -> bool:
        """Returns whether an object has the owner and mode of a directory in which other objects lie."""
        if not found.key.endswith("/"):
            return False
        # without its object, a directory inherits from the one above it
        root = self._index.attr(ROOT_INO)
        rows = (found, *filter(None, map(self._objects.get, prefixes_above(found.key))))
        is_default = root is not None and all(
            row.mode == root.mode == DIRECTORY_MODE and row.uid == root.uid for row in rows
        )
        is_needed = not is_default and self._objects.has_entries(found.key)
        return is_needed and not self._is_path_taken(found.key)

    def taken_directory(self, found: StoredObject) -> str | None:
        """Returns the path of another user's new directory that a new mount would show an object in.

        "": the object conflicts with another user's file or save instead. None: it is not displaced.
        """
        if not found.ino or found.key.startswith(SPARE) or folder_of(found.key):
            return None
        path, parent = "", ROOT_INO
        for part in found.key.rstrip("/").split("/"):
            path += part
            now = self._index.child(parent, name_of_part(part))
            if now is None:
                break
            if now.uid != found.uid:
                if not stat.S_ISDIR(now.mode) or path == found.key:
                    return None if self._is_same_inode(now.ino, found.ino) else ""
                before = self._objects.get(path + "/")
                is_same = before is not None and self._is_same_inode(now.ino, before.ino)
                if not is_same and now.uid != (before.uid if before else self._default_owner()):
                    return path
            path, parent = path + "/", now.ino
        _, group = self._grouping.place(found.key)
        if group is None or found.uid in self._changes.savers(group.name):
            return None
        return "" if self._is_saved_again(group) else None

    def _is_same_inode(self, node: int, other: int) -> bool:
        return self._index.node_ids.ino(node) == self._index.node_ids.ino(other)

    def _stays_aside(self, found: StoredObject, folder: str) -> bool:
        """Returns whether an object stays that release 0.9.0 has moved out of another user's way."""
        group, top = self.group_of(found), self._objects.get(folder)
        if self._is_moved(found, group) if group else found.key.endswith("/"):
            return False
        retain = self._grouping.place(found.key)[0].retain
        end_ns = (top or found).at_ns + retain.for_ns
        return retain.mode is not RetainMode.DURATION or time.time_ns() < end_ns

    # checkpoints

    def is_spared(self, found: StoredObject) -> bool:
        """Returns whether `keeps` has left it to the keeper to say when an object can be deleted."""
        place = self._book.locate(found.key)
        series = None if place is None else self._book.series.get(place.series)
        return series is not None and self._index.node_ids.ino(found.ino) in series.spared

    def may_keep_soon(self, found: StoredObject) -> bool:
        """Returns whether an object would stay if the directory with an unknown name above it were deleted too."""
        rule, group = self._grouping.place(found.key)
        rules = (rule, *self.promises.rules_of(found))
        is_retained = any(
            each.pattern is None and each.retain.mode is not RetainMode.MIRROR for each in rules
        )
        if group is not None or not is_retained:
            return False
        likely = self._guess(found.key)
        return likely is not None and self._paths.find(likely.entry) is not None

    def _is_saved_again(self, group: Group) -> bool:
        """Returns whether a new save replaces the entry of a group."""
        if not self._changes.savers(group.name):
            return False
        return may_be_of_one_rank(group) or self._paths.find(group.entry) is not None

    def _is_back_in_place(self, spare: StoredObject) -> bool:
        """Returns whether the version of a spare object is also under the key of its file.

        Any other copy does not count: the original of a new spare is about to be replaced.
        """
        attr = self._index.attr(spare.ino)
        if attr is None or not spare.has_contents_of(attr):
            return False
        stored = filter(None, map(self._objects.get, self._paths.keys(spare.ino)))
        return any(
            each.has_contents_of(attr) and not self.is_backup(each, spare) for each in stored
        )

    def is_backup(self, copy: StoredObject, found: StoredObject) -> bool:
        """Returns whether *copy* is a small file of a safe checkpoint under a new name, such as state.json.bak.

        It cannot replace *found*, the object that the manifest names. The keeper reports when that may have ended.
        """
        is_near = found.key.startswith(SPARE) or directory_of(found.key) == directory_of(copy.key)
        series = self._book.series_of(copy.key) if is_near else None
        if series is None or not series.record.is_fixed or series.record.store.safe is None:
            return False
        version = self._index.version_id(found.ino, found.version)
        for file in series.record.store.safe.files:
            if file.id != version or file.is_data or file.key == copy.key:
                continue
            if found.key in (file.key, spare_key(file.size, file.mtime_ns, file.key)):
                series.spare(file.ino)
                return True
        return False

    def _place(self, key: str) -> tuple[NumberedRule, Group | None]:
        """Like Grouping.place. With `retain`, deleted weights under an unknown numbered name count as a checkpoint.

        The keeper recognises such a series only after the job has deleted its first checkpoints.
        """
        rule, group = self._grouping.place(key)
        if group is None and rule.pattern is None and rule.retain.mode is not RetainMode.MIRROR:
            return rule, self._guess_deleted(key)
        return rule, group

    def _guess_deleted(self, key: str) -> Group | None:
        likely = guess(key)
        if likely is None:
            return None
        if self._paths.find(likely.entry) is not None:
            found = self._objects.get(key)
            if found is None or self.taken_directory(found) is None:
                return None
        return self._guess(key)

    def _guess(self, key: str) -> Group | None:
        """Returns the group of an unknown numbered name, if the object store has weights under that name."""
        likely = guess(key)
        if likely is None:
            return None
        below = itertools.islice(self._objects.below(likely.entry + "/"), PAGE_OBJECTS)
        keys = key, *(each.key for each in below)
        weights = (each for each in keys if kind_of(each) is WEIGHTS)
        return likely if any(self._grouping.place(each)[1] is None for each in weights) else None

    def _promised(self, found: StoredObject) -> Group | None:
        """Returns the checkpoint of an object if an earlier rule has retained it."""
        for rule in self.promises.rules_of(found):
            group = recognise(found.key, rule.pattern, self._grouping.lessons)
            if group is None and rule.pattern is None:
                group = self._guess_deleted(found.key)
            if group is not None:
                return group
        return None

    def _is_wanted(self, retain: Retain, group: Group, found: StoredObject) -> bool:
        """Returns whether the setting *retain* keeps the checkpoint of an object."""
        stored = self._stored(group)
        owners = stored.get(group.name, {})
        owner = found.uid if found.uid in owners else next(iter(owners), found.uid)
        own = owners.get(owner)
        if own is None:
            return False  # it has no files
        if retain.mode is RetainMode.DURATION:
            return time.time_ns() < own.at_ns + retain.for_ns
        if retain.mode is RetainMode.NTH:
            return self._is_nth(group, retain.nth)
        newer = (
            name
            for name, by_owner in stored.items()
            if (seen := by_owner.get(owner)) is not None
            and seen.series == own.series
            and seen.saved_ns > own.saved_ns
            and not self._changes.savers(name)
        )
        return retain.mode is RetainMode.ALL or sum(1 for _ in newer) < retain.newest

    def is_milestone(self, key: str) -> bool:
        """Counts the save of a key, unless it was counted. Returns whether a rule like `every 10th` retains it."""
        rule, group = self._grouping.place(key)
        return bool(group and rule.retain.nth and self._is_nth(group, rule.retain.nth))

    def _is_nth(self, group: Group, nth: int) -> bool:
        def stored_names() -> list[str]:
            saved_ns = {
                name: one.saved_ns
                for name, by_owner in self._stored(group).items()
                for one in by_owner.values()
                if one.series == group.series
            }
            return sorted(saved_ns, key=saved_ns.__getitem__)

        return self.promises.is_milestone(group.series, group.name, stored_names, nth)

    def _stored(self, group: Group) -> _StoredCheckpoints:
        """Returns the checkpoints that the object store has in the same directory."""
        now_s = time.perf_counter()
        home = directory_of(group.entry)
        until_s, stored = self._cache.get(home, (0.0, {}))
        if now_s < until_s and group.name in stored:
            return stored
        stored = {}
        for found in self._objects.first_files(home):
            _, each = self._place(found.key)
            if each is not None:
                before = stored.setdefault(each.name, {}).get(found.uid)
                at_ns = max(found.at_ns, 0 if before is None else before.at_ns)
                saved_ns = found.at_ns if found.mtime_ns == UNKNOWN_MTIME_NS else found.mtime_ns
                stored[each.name][found.uid] = _StoredCheckpoint(each.series, at_ns, saved_ns)
        end_s = time.perf_counter()
        self._cache[home] = end_s + CACHE_FACTOR * (end_s - now_s), stored
        return stored

    def _is_path_taken(self, key: str) -> bool:
        """Returns whether the filesystem has a file where the key needs a directory, or the reverse."""
        path, is_directory = key.rstrip("/"), key.endswith("/")
        while path:
            attr = self._paths.find(path)
            if attr is not None:
                return stat.S_ISDIR(attr.mode) != is_directory
            path, is_directory = path.rpartition("/")[0], True
        return False

    def _is_moved(self, found: StoredObject, group: Group) -> bool:
        """Returns whether the checkpoint has another name now. Other names of single files do not count."""
        top = self._objects.get(group.entry + "/") or found
        attr = self._index.current_attr(top.ino)
        # after an unlink on another node, the name is removed here before the link count changes
        keys = self._paths.keys(attr.ino) if attr is not None and attr.nlink else []
        return bool(keys) and top.key.rstrip("/") not in keys

    # objects without a file

    def objects_beside(self, key: str) -> Iterator[StoredObject]:
        """Yields all objects of the checkpoint that a key belongs to."""
        _, group = self._grouping.place(key)
        if group is None:
            return
        if not self.is_used and group.entry != key:
            yield from self._objects.at_or_below(group.entry)
            return
        for first in self._objects.first_files(directory_of(group.entry)):
            _, other = self._grouping.place(first.key)
            if other is not None and other.name == group.name:
                yield from self._objects.at_or_below(other.entry)

    def expired(self) -> Iterator[StoredObject]:
        """Examines some deleted files, and yields the objects of checkpoints that do not stay any longer.

        Without `retain` rules, all objects are examined once: there may have been some at the last mount.
        """
        now_s = time.perf_counter()
        if now_s < self._next_s or (self._has_reviewed_all and not self.is_used):
            return
        self._next_s = now_s + REVIEW_S
        while time.perf_counter() < now_s + SLICE_S:
            self._position, deleted = self._objects.deleted_page(self._position, PAGE_OBJECTS)
            for found in deleted:
                _, group = self._grouping.place(found.key)
                if self._changes.is_pending(found.key) or self.is_needed_directory(found):
                    continue
                if group is None:
                    if found.ino and not self.keeps(found):
                        yield found
                    continue
                if not self.keeps(found) or (not self._has_reviewed_all and self.is_spared(found)):
                    yield from self.objects_beside(found.key)
                entry = group.entry
                if entry != found.key:
                    self._position = f"{entry}/{LAST}"  # the rest of the checkpoint is no different
                    break
            if not self._position:
                self._has_reviewed_all = True
                return

    def group_of(self, found: StoredObject) -> Group | None:
        """Returns the checkpoint of an object, also under a name that only `retain` takes for one."""
        if not (folder := folder_of(found.key)):
            return self._place(found.key)[1] or self._promised(found)
        key = original_key(found.key)
        group = None if key == folder else self._grouping.place(key)[1] or guess(key)
        return group and group._replace(name=folder + group.name, entry=folder + group.entry)
