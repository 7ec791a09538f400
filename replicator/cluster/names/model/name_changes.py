"""Changes of the namespace, each as a function of a View. Pure.

Invariants:
- A change records all keys on which the decision is based (names.model.records.View). It is applied only
  if they have not changed; otherwise it is decided again. So there are no locks, and each function reads as on a single
  machine.
- Two renames cannot create a loop of directories: moving one requires every directory up to the root to stay where it
  is.
- The transaction that changes or deletes a file also notifies the nodes that store it.
"""

import errno
import stat
from collections.abc import Callable, Iterable

from fs.errors import FsError, exists, not_found
from fs.types import RENAME_EXCHANGE, RENAME_NOREPLACE, ROOT_NUMBER, InodeNumber
from replicator.cluster.names.model.content_versions import version_above
from replicator.cluster.names.model.records import (
    ROOT_PLACE,
    Place,
    Record,
    Unknown,
    View,
    copy_key,
    inbox_key,
    name_key,
    replace,
    sub_key,
    successor_mark,
    time_key,
    where_key,
)
from replicator.cluster.names.model.version_origins import Origin, pack_origin
from replicator.cluster.schema import NodeId

MAX_LINKS = 40  # each costs two of the 128 operations that a transaction may have
MAX_DEPTH = 100
FREE_NAME_ATTEMPTS = 100


class Namespace:
    """Decides the changes that this node makes.

    *me*: this node. *remembered* returns a directory as this node saw it last, also if others have removed it since.
    """

    def __init__(
        self, me: NodeId, remembered: Callable[[InodeNumber], tuple[Place, Record] | None]
    ) -> None:
        self._node, self._arena = me
        self._remembered = remembered

    # steps of changes

    def names(self, view: View, place: Place, record: Record) -> list[Place]:
        """Returns all names of an inode that was found at *place*."""
        if record.links == 1:
            return [place]
        names = view.where(record.ino)
        if place not in names:  # read at different times
            raise Unknown([name_key(place), where_key(record.ino)])
        # this node may know that another file got a name after `where` was read
        return [
            each
            for each in names
            if name_key(each) in view.writes
            or ((found := view.name(each)) and found.ino == record.ino)
        ]

    def find(self, view: View, place: Place, ino: InodeNumber) -> tuple[Record | None, list[Place]]:
        """Returns an inode and its names. It was last seen at *place*; other nodes may have moved it since."""
        found = view.name(place)
        if found is not None and found.ino == ino:
            return found, self.names(view, place, found)
        found = self.locate(view, [ino]).get(ino)
        return found, [] if found is None else view.where(ino)

    def locate(self, view: View, inos: list[InodeNumber]) -> dict[InodeNumber, Record]:
        """Returns the records of those inodes that exist."""
        view.need(*map(where_key, inos))
        places = {ino: names[0] for ino in inos if (names := view.where(ino))}
        view.need(*map(name_key, places.values()))
        found, outdated = {}, []
        for ino, place in places.items():
            record = view.name(place)
            if record is None or record.ino != ino:  # read at different times
                outdated += [name_key(place), where_key(ino)]
            else:
                found[ino] = record
        if outdated:
            raise Unknown(outdated)
        return found

    def write(
        self, view: View, record: Record, before: list[Place], names: list[Place], now_ns: int
    ) -> Record:
        """Writes a record with its names. *before*: its names until now. Without names it is deleted."""
        record = replace(record, links=len(names))
        view.ino = record.ino
        for place in {*before} - {*names}:
            written = view.writes.get(name_key(place))
            if written is None or written.ino == record.ino:  # else another inode has the name now
                view.put(name_key(place), None)
        for place in names:
            view.put(name_key(place), record)
        if {*names} != {*before}:
            view.put(where_key(record.ino), names or None)
            for directory, _ in {*names} ^ {*before}:
                view.put(time_key(directory), now_ns)
            if record.is_dir:
                old, new = ({directory for directory, _ in each} for each in (before, names))
                for directory in old ^ new:
                    marker = 1 if directory in new else None
                    view.put(sub_key(directory, record.ino), marker)
        if not names and record.is_dir:
            view.put(time_key(record.ino), None)
        elif not names and record.is_file:
            view.cleared.append(copy_key(record.ino))
            self.notify_holders(view, record)
        return record

    def notify_holders(self, view: View, record: Record, others: Iterable[int] = ()) -> None:
        """Sends a file's current record to the inboxes of the other nodes that store it, and of *others*."""
        for arena in {*record.holders, *others} - {self._arena}:
            view.put(inbox_key(arena, record.ino), record)

    def move(self, view: View, record: Record, source: Place, place: Place, now_ns: int) -> None:
        """Replaces one name by another."""
        if record.has_unlisted:  # the kernel looks up the path again, and the catalog imports it
            raise FsError(errno.ESTALE, "the store may have further files in the directory")
        names = self.names(view, source, record)
        after = [place if each == source else each for each in names]
        self.write(view, replace(record, ctime_ns=now_ns), names, after, now_ns)

    def drop(self, view: View, place: Place, record: Record, now_ns: int) -> None:
        if record.is_unlisted or (record.is_dir and not view.is_empty(record.ino)):
            raise FsError(errno.ENOTEMPTY)
        names = self.names(view, place, record)
        left = [each for each in names if each != place]
        self.write(view, replace(record, ctime_ns=now_ns), names, left, now_ns)

    def require_directory(self, view: View, directory: InodeNumber) -> None:
        """Raises FsError ENOENT if a directory was removed."""
        if directory != ROOT_NUMBER and not view.exists(directory):
            raise not_found("the directory has been removed")

    def require_outside(self, view: View, directory: InodeNumber, moved: InodeNumber) -> None:
        """Raises FsError EINVAL if *directory* is, or lies in, the directory *moved*."""
        for _ in range(MAX_DEPTH):
            if directory == moved:
                raise FsError(errno.EINVAL, "a directory cannot be moved into itself")
            above = view.where(directory) if directory != ROOT_NUMBER else []
            if not above:
                return
            directory = above[0][0]
        raise FsError(errno.ELOOP, f"the directory is more than {MAX_DEPTH} levels deep")

    def restore_directory(self, view: View, directory: InodeNumber, now_ns: int) -> None:
        """Creates a directory again that others have removed, because a file in it was closed."""
        if directory == ROOT_NUMBER or view.exists(directory):
            return
        remembered = self._remembered(directory)
        if remembered is None:
            raise not_found("the directory has been removed")
        place, record = remembered[0], replace(remembered[1], target=None)
        self.restore_directory(view, place[0], now_ns)
        self.write(view, record, [], [self.free_place(view, place, directory)], now_ns)

    def free_place(self, view: View, place: Place, ino: InodeNumber) -> Place:
        """Returns the place, or NAME~NODE if something else has that name."""
        trial = place
        for number in range(FREE_NAME_ATTEMPTS):
            found = view.name(trial)
            if found is None or found.ino == ino:
                return trial
            suffix = b"~%s" % self._node.encode() + (b".%d" % number if number else b"")
            trial = place[0], place[1][: 255 - len(suffix)] + suffix
        raise FsError(errno.EEXIST, f"{place[1]!r} and all names like it are taken")

    # changes

    def make(self, view: View, place: Place, record: Record, now_ns: int) -> Record:
        """Creates an inode that must be new: a directory, a symlink, or a file with O_EXCL."""
        view.ino = record.ino
        self.require_directory(view, place[0])
        if (found := view.name(place)) is None:
            return self.write(view, record, [], [place], now_ns)
        if found.ino != record.ino:  # otherwise the answer to an attempt before an outage was lost
            raise exists()
        return found

    def publish(self, view: View, place: Place, record: Record, now_ns: int) -> Record:
        """Publishes a file that only this node knew, because it was created here. The later close wins the name."""
        found = view.name(place)
        if not view.is_new(record.ino):
            # a rename has published it meanwhile, or the answer to an earlier attempt was lost
            return self.update(view, place, record.ino, lambda old: record, now_ns) or record
        self.restore_directory(view, place[0], now_ns)
        if found is not None and found.is_dir:
            place = self.free_place(view, place, record.ino)
        elif found is not None:
            self.drop(view, place, found, now_ns)  # as if the new file had been renamed over it
        record = self.write(view, record, [], [place], now_ns)
        self.notify_holders(view, record)
        return record

    def update(
        self,
        view: View,
        place: Place,
        ino: InodeNumber,
        change: Callable[[Record], Record],
        now_ns: int,
    ) -> Record | None:
        """Changes attributes or, with another version, the contents. Returns None if the inode was unlinked."""
        view.ino = ino
        old, names = self.find(view, place, ino)
        if old is None:
            return None
        new = change(old)
        if new.version != old.version:  # the clock of the other node may be ahead
            version = max(new.version, version_above(self._arena, old.version))
            new = replace(new, version=version)
        new = self.write(view, new, names, names, now_ns)
        if new.version != old.version:
            self.notify_holders(view, new, old.holders)
        return new

    def remove(self, view: View, place: Place, now_ns: int, *, is_dir: bool) -> Record:
        record = view.name(place)
        if record is None:
            raise not_found()
        if record.is_dir != is_dir:
            raise FsError(errno.ENOTDIR if is_dir else errno.EISDIR)
        self.drop(view, place, record, now_ns)
        return record

    def link(
        self, view: View, source: Place, ino: InodeNumber, place: Place, now_ns: int
    ) -> Record:
        """Adds a name to an inode that was last seen at *source*."""
        view.need(name_key(source), name_key(place))
        self.require_directory(view, place[0])
        if view.name(place) is not None:
            raise exists()
        record, names = self.find(view, source, ino)
        if record is None:
            # the kernel looks up the path again, which may lead to another file now
            raise FsError(errno.ESTALE, "removed by another node")
        if record.links >= MAX_LINKS:
            raise FsError(errno.EMLINK, f"a file has at most {MAX_LINKS} names")
        return self.write(view, replace(record, ctime_ns=now_ns), names, [*names, place], now_ns)

    def rename(
        self, view: View, source: Place, place: Place, flags: int, now_ns: int
    ) -> Record | None:
        """Renames a file or directory; returns the inode whose name was replaced, if any."""
        view.need(name_key(source), name_key(place))
        moved, old = view.name(source), view.name(place)
        if moved is None:
            raise not_found()
        if flags & RENAME_EXCHANGE:
            if old is None:
                raise not_found()
            if old.ino != moved.ino:
                for record, to in ((moved, place), (old, source)):
                    if record.is_dir:
                        self.require_outside(view, to[0], record.ino)
                self.move(view, moved, source, place, now_ns)
                self.move(view, old, place, source, now_ns)
            return None
        self.require_directory(view, place[0])
        if old is not None and flags & RENAME_NOREPLACE:
            raise exists()
        if old is not None and old.ino == moved.ino:
            view.put(name_key(source), moved)  # so that etcd checks that this is still so
            return None  # two names of one inode: POSIX keeps both
        if moved.is_dir and source[0] != place[0]:
            self.require_outside(view, place[0], moved.ino)
        if old is not None:
            if old.is_dir != moved.is_dir:
                raise FsError(errno.EISDIR if old.is_dir else errno.ENOTDIR)
            self.drop(view, place, old, now_ns)
        if old is not None and old.is_file and moved.is_file:
            moved = self._succeed(view, place, old, moved, now_ns)
        elif Origin.CONTINUED in moved.origin:  # this name never had the first part alone
            moved = replace(moved, rdev=0)
        self.move(view, moved, source, place, now_ns)
        if old is not None:
            view.ino = old.ino
        return old

    def _succeed(self, view: View, place: Place, old: Record, new: Record, now_ns: int) -> Record:
        """Lets the holders of a replaced file keep it until the *new* one is safe. Returns the record of that."""
        if old.links > 1 or old.uid != new.uid:  # its owner may not be allowed to read the old file
            return replace(new, rdev=0)
        note = replace(old, links=0, ctime_ns=now_ns, target=successor_mark(new.ino, place))
        # the holders of the new file must forget what it contained under its temporary name
        self.notify_holders(view, note, new.holders if new.origin else ())
        return replace(new, rdev=pack_origin(Origin.REPLACED, new.version, old.version))

    # copies

    def set_holders(
        self, view: View, ino: InodeNumber, holders: tuple[int, ...], now_ns: int
    ) -> None:
        """Changes which arenas store a file. Notifies the old holders and the new ones."""
        names = view.where(ino)
        record = view.name(names[0]) if names else None
        if record is None or record.ino != ino or holders == record.holders:
            return
        new = self.write(view, replace(record, holders=holders), names, names, now_ns)
        self.notify_holders(view, new, record.holders)
        for arena in {*record.holders} - {*holders}:  # it may evict the file at any time
            view.put(copy_key(ino, arena), None)

    def resign(self, view: View, record: Record, now_ns: int) -> None:
        """Removes this node, and the proof of its copy, from the holders of a file that was read through *view*."""
        holders = tuple(arena for arena in record.holders if arena != self._arena)
        # a writer that became a holder again would count as a complete copy before it has one
        writer = 0 if record.writer == self._arena else record.writer
        names = view.where(record.ino)
        new = self.write(
            view, replace(record, holders=holders, writer=writer), names, names, now_ns
        )
        self.notify_holders(view, new)
        view.put(copy_key(record.ino, self._arena), None)


def root_record(uid: int, gid: int, now_ns: int) -> dict[bytes, object]:
    """Returns the keys of an empty namespace."""
    record = Record(ROOT_NUMBER, stat.S_IFDIR | 0o755, uid, gid, ctime_ns=now_ns, mtime_ns=now_ns)
    return {
        name_key(ROOT_PLACE): record,
        where_key(ROOT_NUMBER): [ROOT_PLACE],
        time_key(ROOT_NUMBER): now_ns,
    }
