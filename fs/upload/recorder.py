"""Records changes of the filesystem, so that they are published in the object store.

Invariants:
- Each change is recorded in the transaction that makes it.
- A name that cannot be an object key is refused, so nothing is acknowledged that could never be uploaded.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Callable

from fs.cache.open_files import OpenFiles
from fs.errors import FsError
from fs.metadata.catalog import ChangeRecorder, Place
from fs.metadata.database import IS_DIRECTORY, Index
from fs.metadata.paths import ObjectKeys
from fs.metadata.store_identity import forget_untracked_mount
from fs.policy.keeping.book import SeriesBook
from fs.storage.base import HIDDEN
from fs.storage.object_metadata import key_bytes
from fs.types import ROOT_INO, Attr
from fs.upload.differences import Differences, is_stored
from fs.upload.publisher import Publisher

# A rename must not hold up other operations: this visits directories one by one, but not files.
_LONGEST_PATH = f"""
WITH RECURSIVE directory(ino,length) AS (VALUES(?,0) UNION ALL
  SELECT i.ino,t.length+length(d.name)+1 FROM directory t JOIN inode i ON i.parent=t.ino JOIN dentry d ON d.ino=i.ino
  WHERE i.{IS_DIRECTORY})
SELECT ifnull(max(t.length+length(d.name)+1),0) FROM directory t JOIN dentry d ON d.parent=t.ino"""


class Recorder(ChangeRecorder):
    """Records the changes that must be published. *on_change* is called after each transaction."""

    def __init__(
        self,
        index: Index,
        differences: Differences,
        paths: ObjectKeys,
        now_ns: Callable[[], int],
        max_key_bytes: int,
        on_change: Callable[[], None],
    ) -> None:
        self._on_change = on_change
        self._index = index
        self._differences = differences
        self._paths = paths
        self._now_ns = now_ns
        self._max_key_bytes = max_key_bytes

    def on_commit(self) -> None:
        self._on_change()

    def note(self, attr: Attr, *, moved: bool = False) -> None:
        """Records that an inode has changed. *moved*: it has another name."""
        if is_stored(attr.mode):
            is_tree = moved and stat.S_ISDIR(attr.mode)
            self._differences.note(attr.ino, self._now_ns(), moved=is_tree)
            has_moved = moved or not stat.S_ISDIR(attr.mode)
            self._differences.book.note(self._index.node_ids.ino(attr.ino), moved=has_moved)

    def made(self, parent: int, name: bytes, attr: Attr) -> None:
        """Records a new name of an inode. Raises FsError if it cannot be a key."""
        self.check_name((parent, name), is_directory=stat.S_ISDIR(attr.mode))
        self.note(attr)

    def removed(self, parent: int, name: bytes, attr: Attr) -> None:
        self.note(attr, moved=True)

    def renaming(self, source: Place, destination: Place, moved: Attr, old: Attr | None) -> None:
        self.check_rename(source, destination, moved)
        self.note(moved, moved=True)
        if old is not None:
            self.note(old)
        if stat.S_ISDIR(moved.mode):
            self._paths.invalidate()

    def changing(self, attr: Attr) -> None:
        before = self._index.attr(attr.ino)
        if before is not None:
            self.compare(before, attr)

    def compare(self, before: Attr, now: Attr) -> None:
        """Records that an inode has changed, if its object must change."""
        if now.nlink and _object_attributes(before) != _object_attributes(now):
            self.note(now)

    # names that cannot be object keys

    def check_name(self, place: Place, *, is_directory: bool) -> None:
        """Raises FsError ENAMETOOLONG or EPERM if a name cannot be a key."""
        key = self._paths.key(*place)
        if key is not None:
            self._check_key(key + "/" if is_directory else key, 0)

    def check_rename(self, source: Place, destination: Place, moved: Attr) -> None:
        """Raises FsError ENAMETOOLONG or EPERM if a path could not be a key after a rename."""
        before, after = self._paths.key(*source), self._paths.key(*destination)
        if before is None or after is None:
            return
        below = 0
        if stat.S_ISDIR(moved.mode) and key_bytes(after) > key_bytes(before):
            below = self._index.db.execute(
                _LONGEST_PATH, (self._index.node_ids.ino(moved.ino),)
            ).fetchone()[0]
        self._check_key(after, below)

    def _check_key(self, key: str, below_bytes: int) -> None:
        if key.partition("/")[0] == HIDDEN:
            raise FsError(errno.EPERM, f"{HIDDEN} is reserved for the object store")
        size = key_bytes(key) + below_bytes
        if size > self._max_key_bytes:
            raise FsError(
                errno.ENAMETOOLONG,
                f"{key}: the object store allows keys of {self._max_key_bytes} bytes, this would need {size}",
            )


class ChangeNotices(ChangeRecorder):
    """Passes the changes of any catalog on to *paths*, the keeper's *book* and, with an object store, *publisher*."""

    def __init__(
        self,
        index: Index,
        paths: ObjectKeys,
        book: SeriesBook,
        now_ns: Callable[[], int],
        publisher: Publisher | None = None,
    ) -> None:
        self._index = index
        self._paths = paths
        self._book = book
        self._now_ns = now_ns
        self._publisher = publisher
        self._is_paused = False

    def pause(self) -> None:
        """Keeps only the paths current from now on, because another node publishes."""
        self._is_paused = True

    def resume(self) -> None:
        self._is_paused = False

    def note(self, attr: Attr, *, moved: bool = False) -> None:
        """Records that an inode has changed. *moved*: it has another name."""
        if self._is_paused:
            return
        if self._publisher is not None:
            self._publisher.wake()
            if not is_stored(attr.mode):
                return
            is_directory = stat.S_ISDIR(attr.mode)
            self._publisher.differences.note(attr.ino, self._now_ns(), moved=moved and is_directory)
            moved = moved or not is_directory
        self._book.note(self._index.node_ids.ino(attr.ino), moved=moved)

    def made(self, parent: int, name: bytes, attr: Attr) -> None:
        self.note(attr)

    def removed(self, parent: int, name: bytes, attr: Attr) -> None:
        self.note(attr, moved=True)

    def renaming(self, source: Place, destination: Place, moved: Attr, old: Attr | None) -> None:
        self.note_name(moved)
        if old is not None:
            self.note(old)

    def changing(self, attr: Attr) -> None:
        if (before := self._index.attr(attr.ino)) is not None:
            self.note_attributes(before, attr)

    def note_name(self, attr: Attr) -> None:
        if stat.S_ISDIR(attr.mode):
            self._paths.invalidate()
        self.note(attr, moved=True)

    def note_attributes(self, before: Attr, now: Attr) -> None:
        if self._is_paused:
            return
        if self._publisher is None or (
            now.nlink and _object_attributes(before) != _object_attributes(now)
        ):
            self.note(now)
        else:
            self._publisher.wake()


def _object_attributes(attr: Attr) -> tuple[int, ...]:
    """Returns the attributes of a file that its object depends on."""
    return attr.version, attr.mode, attr.uid, attr.gid, attr.mtime_ns, attr.nlink > 0


_UNRECORDED = f"""
SELECT i.ino,i.mtime_ns FROM inode i WHERE i.nlink>0 AND i.cached=1 AND i.ino!={ROOT_INO}
  AND i.mode & {0o170000} IN ({stat.S_IFREG},{stat.S_IFDIR},{stat.S_IFLNK})
  AND NOT EXISTS(SELECT 1 FROM object o WHERE o.ino=i.ino AND o.version=i.version)"""
_EVERYTHING = f"""
SELECT ino,mtime_ns FROM inode WHERE nlink>0 AND ino!={ROOT_INO} UNION SELECT ino,at_ns FROM object"""


def find_unrecorded(index: Index, differences: Differences, open_files: OpenFiles) -> int:
    """Records changes that a crash, or a mount without the object store, left unrecorded. Returns how many."""
    with index.transaction():
        for attr in index.regular_files():
            if not attr.version and attr.nlink and not open_files.has_writers(attr.ino):
                # it was created, but close() never arrived
                index.set_attr(attr._replace(version=1))
        query = _EVERYTHING if forget_untracked_mount(index) else _UNRECORDED
        return _record(index, differences, query)


def record_everything(index: Index, differences: Differences) -> None:
    """Records all inodes and objects, because the changes are unknown."""
    with index.transaction():
        _record(index, differences, _EVERYTHING)


def _record(index: Index, differences: Differences, query: str) -> int:
    cursor = index.db.execute(f"INSERT OR IGNORE INTO changed SELECT *,0,0 FROM ({query})")
    differences.load()
    return cursor.rowcount
