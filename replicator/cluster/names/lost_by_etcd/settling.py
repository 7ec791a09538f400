"""Settles the changes that this node has and etcd lacks, as after a restore. Compares states, not operations.

Two nodes that both saved through a temporary name `tmp` would otherwise lose one of the files: the second replay would
rename the file that the first had saved.

Rules, each for one inode and in one transaction that can be repeated without harm:
- Of two versions of a file, or two new files with the same name, the one closed later stays. A symlink counts from
  the time at which it got its name.
- A file removed here is removed only if no other node has written it since. A file removed elsewhere but written here
  stays, with its directories.
- Two directories with the same name become one. If two nodes moved the same file or directory, the first to return
  decides.
- Anything else that cannot have its name is kept as NAME~NODE.
"""

import errno
import logging
import time
from typing import NamedTuple

from fs.errors import FsError
from fs.types import NO_INODE, ROOT_NUMBER, InodeNumber, Op
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.model.content_versions import closed_ns, version_above
from replicator.cluster.names.model.name_changes import Namespace
from replicator.cluster.names.model.records import (
    Found,
    Known,
    Place,
    Record,
    View,
    decode,
    ino_of,
    is_head,
    name_key,
    replace,
    time_key,
    where_key,
)
from replicator.cluster.names.model.version_origins import RIGHT_BIT, Origin
from replicator.cluster.names.old_versions.lost_lines import TWO_EDITORS
from replicator.cluster.names.requests.log_recalls import HolderIsSilent
from replicator.cluster.names.requests.transactions import Transactions

log = logging.getLogger("ckptfs.cluster")

MAX_GROUP = 12  # files in one transaction; etcd accepts 128 operations
_ATTRIBUTES = ("mode", "uid", "gid", "mtime_ns", "ctime_ns", "xattrs")
_CONTENTS = ("version", "size", "mtime_ns", "writer", "holders", "target", "rdev")


class OfflineChange(NamedTuple):
    """An inode that was changed here.

    *old_names*, *old*: its earlier names and record in etcd. *names*, *record*: as they are here (None: deleted).
    """

    old_names: list[Place]
    old: Record | None
    names: list[Place]
    record: Record | None

    @property
    def is_dir(self) -> bool:
        record = self.record or self.old
        return record is not None and record.is_dir

    @property
    def is_written(self) -> bool:
        if self.record is None:
            return False
        return self.old is None or self.record.version != self.old.version


def merge(in_etcd: Record, change: OfflineChange) -> Record:
    """Returns the record *in_etcd* with the changes made here. Of the contents, the later version stays."""
    old, mine = change.old, change.record
    if mine is None:
        return in_etcd
    changed = {
        field: getattr(mine, field)
        for field in _ATTRIBUTES
        if old is None or getattr(mine, field) != getattr(old, field)
    }
    if change.is_written and in_etcd.stands_in_for(mine.version):
        mine = replace(mine, version=version_above(mine.writer, in_etcd.version))
    if change.is_written and mine.version > in_etcd.version:
        changed |= {field: getattr(mine, field) for field in _CONTENTS}
    elif change.is_written:
        changed.pop("mtime_ns", None)
    return replace(in_etcd, **changed)


def is_later(one: Record, other: Record) -> bool:
    """Returns whether *one* was saved after *other*. Only regular files that were closed have a version."""
    if one.version and other.version:
        return one.version > other.version
    return _saved_ns(one) > _saved_ns(other)


def _saved_ns(record: Record) -> int:
    return closed_ns(record.version) if record.is_file else record.ctime_ns


class EtcdAnswers:
    """Keys as etcd has them, without the changes made here. Implements cluster.names.requests.transactions.Learner."""

    def __init__(self) -> None:
        self._known: dict[bytes, Known] = {}
        self.get = self._known.get

    def learn(self, found: list[Found]) -> None:
        for key, value, revision, _ in found:
            if key.startswith((b"name/", b"where/")):
                decoded = None if value is None else True if is_head(key) else decode(key, value)
                self._known[key] = Known(decoded, revision)

    def applied(self, view: View, revision: int, op: Op) -> None:
        """Does nothing: the answers are not used for another change."""


class Deferred(Exception):
    """An inode cannot be settled before another one that waits."""


class SettledInode(NamedTuple):
    """An inode that is settled in a transaction. *record*: to be written; None: there is nothing to write.

    *before*: its names in etcd. *stay*: those that it keeps. *new*: names to add, as this node has them.
    """

    change: OfflineChange
    record: Record | None
    before: list[Place]
    stay: list[Place]
    new: list[Place]


class Settler:
    """Sends the changes that wait in the record cache of *inodes*."""

    def __init__(self, inodes: Inodes, namespace: Namespace, transactions: Transactions) -> None:
        self._cache = inodes.cache
        self._inodes = inodes
        self._namespace = namespace
        self._transactions = transactions
        # directories of this node, and those that replace them
        self._merged: dict[InodeNumber, InodeNumber] = {}
        self._waiting: set[InodeNumber] = set()
        self._mtimes_ns: dict[InodeNumber, int] = {}  # before this run changes them
        self._is_last_try = False
        self.conflicts = 0
        # the transaction that is decided on now
        self._now_ns = 0
        self._group: dict[InodeNumber, SettledInode] = {}
        self._created: set[InodeNumber] = set()  # directories

    async def run(self) -> None:
        """Settles all changes that wait. No further one can arise meanwhile, because calls wait.

        Raises EtcdError, HolderIsSilent, and FsError EAGAIN if other nodes keep changing the same names. All changes
        then still wait.
        """
        keys, self._merged = self._cache.changed_keys(), {}
        waiting = self._changed_inodes(keys)
        self._waiting = set(waiting)
        attrs = ((ino, self._inodes.index.attr_by_number(ino)) for ino in waiting)
        self._mtimes_ns = {ino: attr.mtime_ns for ino, attr in attrs if attr is not None}
        self._is_last_try = False
        while waiting:
            deferred = [ino for ino in waiting if not await self._try(ino)]
            self._is_last_try = len(deferred) == len(waiting)
            waiting = deferred
        await self._accept_results(keys)

    async def _try(self, ino: InodeNumber) -> bool:
        """Settles one inode; returns whether that is done."""
        if ino not in self._waiting:
            return True  # it was settled with another one
        try:
            done = await self._transactions.change(
                EtcdAnswers(), lambda view: self._settle(view, ino)
            )
            self._waiting -= done
        except Deferred:
            return False
        except FsError as error:
            if error.errno == errno.EAGAIN or isinstance(error, HolderIsSilent):
                raise
            log.error("discarding an offline change of inode %d: %s", ino, error)
        self._waiting.discard(ino)
        return True

    def _changed_inodes(self, keys: list[bytes]) -> list[InodeNumber]:
        """Returns the inodes that changed, in the order of their last changes."""
        found: dict[InodeNumber, None] = {}
        for key in keys:
            if key.startswith(b"where/"):
                found[ino_of(key)] = None
                continue
            known = self._cache.get(key)
            for record in (self._cache.before(key), None if known is None else known.value):
                if record is not None:
                    found[record.ino] = None
        return list(found)

    def _offline_change(self, ino: InodeNumber) -> OfflineChange:
        """Returns how an inode was changed here."""
        cache, where = self._cache, where_key(ino)
        before, places = cache.names_before(ino), cache.places(ino)
        kept = [place for place in places if not cache.has_changed(name_key(place))]
        record = cache.published(ino) if places else None
        if record is not None and record.right_holder:  # no right outlasts an outage
            record = replace(record, rdev=record.rdev & ~RIGHT_BIT)
        old = next(iter(before.values()), cache.name(kept[0]) if kept else None)
        names = cache.where(ino) or places
        old_names = names
        if cache.has_changed(where):
            old_names = list(cache.before(where) or [*before, *kept])
        elif record is not None and len(places) == (1 if record.is_dir else record.links):
            # These are all its names. If one is being restored, the row `where` may be older.
            old_names, names = [*before, *kept], places
        return OfflineChange(old_names, old, names if record is not None else [], record)

    def _defer(self, ino: InodeNumber) -> None:
        """Raises Deferred if the inode that has a wanted name waits itself."""
        if not self._is_last_try and ino in self._waiting:
            raise Deferred

    def _settle(self, view: View, ino: InodeNumber) -> set[InodeNumber]:
        """Settles an inode together with those whose names it has taken here, and those that have taken its names.

        So no name is ever missing. Returns the settled inodes.
        """
        self._now_ns, self._created, self._group = time.time_ns(), set(), {}
        waiting = [ino]
        while waiting:
            each = waiting.pop()
            if each in self._group or len(self._group) == MAX_GROUP:
                continue
            member = self._group[each] = self._remove_lost_names(view, each)
            for parent, name in member.new:
                in_etcd = view.name((self._directory(view, parent), name))
                if in_etcd is not None and in_etcd.ino != each and in_etcd.ino in self._waiting:
                    waiting.append(in_etcd.ino)
            waiting += self._successors(member)
        for member in self._group.values():
            if member.record is not None:
                self._put(view, member, member.record)
        return self._created | self._group.keys()

    def _successors(self, member: SettledInode) -> list[InodeNumber]:
        """Returns the files that have replaced a file here."""
        found: list[InodeNumber] = []
        for place in () if member.change.is_dir else member.before:
            if place in member.stay or not self._cache.has_changed(name_key(place)):
                continue
            record = self._cache.name(place)
            if record is not None and not record.is_dir:
                found.append(record.ino)
        return found

    def _is_own(self, view: View, key: bytes) -> bool:
        """Returns whether this node was the last to change a key in etcd."""
        return view.read.get(key) in self._transactions.own_revisions

    def _remove_lost_names(self, view: View, ino: InodeNumber) -> SettledInode:
        """Removes the names that an inode lost here."""
        change = self._offline_change(ino)
        etcd_names = view.where(ino)
        in_etcd = view.name(etcd_names[0]) if etcd_names else None
        if in_etcd is not None:
            # The reply to a change may have been lost, so that it was made here again. Then it is no change of others.
            if change.old is None or self._is_own(view, where_key(ino)):
                change = change._replace(old_names=etcd_names)
            if change.old is not None and self._is_own(view, name_key(etcd_names[0])):
                change = change._replace(old=in_etcd)
        old_names, old, names, mine = change
        if in_etcd is None:
            # new, or removed by others. A removed directory is created again only if a file in it is
            is_kept = not old_names if change.is_dir else change.is_written
            return SettledInode(change, mine if is_kept else None, [], [], names if is_kept else [])
        if mine is not None and old is not None and change.is_written:
            self._report_two_writers(old, mine, in_etcd)
        lost = [place for place in old_names if place not in names]
        new = [place for place in names if place not in old_names]
        if change.is_dir and not names and not view.is_empty(ino):
            if not self._is_last_try:
                raise Deferred
            lost = []  # other nodes have added entries
        elif in_etcd.is_file and not new and old is not None and in_etcd.version != old.version:
            lost = []  # removed here, but others have written it since
        elif lost and not set(lost) & set(etcd_names):
            new = []  # others have moved it
        stay = [place for place in etcd_names if place not in lost]
        if change.is_written and in_etcd.is_file and not stay and not new:
            new = names  # others have given its name to another file: the later one has it
        for place in set(lost) & set(etcd_names):
            view.put(name_key(place), None)
        return SettledInode(change, merge(in_etcd, change), etcd_names, stay, new)

    def _report_two_writers(self, old: Record, mine: Record, in_etcd: Record) -> None:
        is_known = in_etcd.version == old.version or in_etcd.stands_in_for(old.version)
        if is_known or in_etcd.writer == mine.writer:
            return
        if mine.is_log:
            self._inodes.lost_lines.report(mine.ino)
        elif (mine.is_edit or Origin.EDITED in mine.origin) and in_etcd.size:
            self._inodes.lost_lines.report_changes(mine.ino, TWO_EDITORS)

    def _put(self, view: View, member: SettledInode, record: Record) -> None:
        """Writes an inode with its names."""
        # another member of the group may have moved it aside
        given = [place for place in view.where(record.ino) if place not in member.before]
        before = [*member.before, *given]
        names = [
            place
            for place in (*member.stay, *given)
            if (in_etcd := view.name(place)) and in_etcd.ino == record.ino
        ]
        for parent, name in member.new:
            place = self._directory(view, parent), name
            if record.is_dir and before and self._is_inside(view, place[0], record.ino):
                if not self._is_last_try:
                    raise Deferred
                names = before  # others have moved the directory into this one
                break
            free = self._make_room(view, place, record, member.change)
            if free is not None and free not in names:
                names.append(free)
        if not names and not before:
            return  # a newer file has its name, or it was merged with another directory
        written = self._namespace.write(view, record, before, names, self._now_ns)
        if names and record.is_file:
            self._namespace.notify_holders(view, written)
        mtime_ns = self._mtimes_ns.get(record.ino) if record.is_dir else None
        if names and mtime_ns is not None and member.change.old not in (None, member.change.record):
            view.put(time_key(record.ino), mtime_ns)

    def _make_room(
        self, view: View, place: Place, record: Record, change: OfflineChange
    ) -> Place | None:
        """Returns the place that an inode gets; None: none, because another inode keeps that name."""
        found = view.name(place)
        if found is None or found.ino == record.ino:
            return place
        if found.ino not in self._group:
            self._defer(found.ino)
        is_moved = change.old is not None and place not in change.old_names
        if found.is_dir and record.is_dir and change.old is None and view.is_empty(record.ino):
            self._merged[record.ino] = found.ino
            return None
        if record.is_dir and not found.is_dir:
            # the directory keeps the name: paths lead through it
            aside = self._namespace.free_place(view, place, NO_INODE)
            self._namespace.move(view, found, place, aside, self._now_ns)
            return place
        if found.is_dir or (is_later(found, record) and is_moved):
            return self._namespace.free_place(view, place, record.ino)
        self.conflicts += 1
        if record.is_log and found.is_log:
            self._inodes.lost_lines.report(record.ino)
        if is_later(found, record):
            log.warning("conflict: keeping the newer version of %r from another node", place[1])
            return None
        log.warning("conflict: keeping this node's newer version of %r", place[1])
        self._namespace.drop(view, place, found, self._now_ns)
        return place

    def _is_inside(self, view: View, directory: InodeNumber, ino: InodeNumber) -> bool:
        try:
            self._namespace.require_outside(view, directory, ino)
        except FsError:
            return True
        return False

    def _directory(self, view: View, ino: InodeNumber) -> InodeNumber:
        """Returns the directory of etcd that stands for one of this node: itself, or another one of that name.

        If there is neither, it is created again.
        """
        if ino == ROOT_NUMBER or view.where(ino):
            return ino
        remembered = self._cache.remembered(ino)
        if remembered is None:
            return ROOT_NUMBER
        place, record = remembered
        place = self._directory(view, place[0]), place[1]
        in_etcd = view.name(place)
        if in_etcd is not None:
            self._defer(in_etcd.ino)
        if in_etcd is not None and in_etcd.is_dir:
            self._merged[ino] = in_etcd.ino
            return in_etcd.ino
        free = self._namespace.free_place(view, place, ino)
        self._namespace.write(view, record, [], [free], self._now_ns)
        self._created.add(ino)
        return ino

    async def _accept_results(self, keys: list[bytes]) -> None:
        """Replaces the changed keys here by their values in etcd."""
        found = await self._transactions.read({*keys, *map(where_key, self._merged)})
        existing = {key for key, value, _, _ in found if value is not None}
        names = {
            name_key(place)
            for key, value, _, _ in found
            if key.startswith(b"where/") and value is not None
            for place in decode(key, value)
        }
        found += await self._transactions.read(names - {*keys})
        with self._inodes.transaction(2 * len(found)):
            for merged, ino in self._merged.items():
                if where_key(merged) not in existing:
                    self._inodes.merge_directory(merged, ino)
            self._inodes.apply(self._cache.settle(found))
            self._cache.forget_listings()
