"""Records changes of the filesystem, so that they are published in the object store.

Invariants:
- Each change is recorded in the transaction that makes it.
"""

import stat
from collections.abc import Callable

from fs.cache.open_files import OpenFiles
from fs.metadata.catalog import ChangeRecorder, Place
from fs.metadata.database import Index
from fs.metadata.object_table import StoredObject
from fs.metadata.paths import ObjectKeys
from fs.metadata.store_identity import forget_untracked_mount
from fs.storage.checksums import Digests
from fs.types import ROOT_INO, Attr
from replicator.saves.book import SeriesBook
from replicator.writeback.planning.differences import Differences, is_stored
from replicator.writeback.publisher import Publisher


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
        # by inode: objects whose names are about to be imported
        self.imports: dict[int, tuple[StoredObject, Digests | None]] = {}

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

    def record_import(self, ino: int) -> StoredObject | None:
        """Moves the object of an inode from `imports` to the table of objects, and returns it."""
        if ino not in self.imports or self._publisher is None:
            return None
        (row, digests), objects = self.imports.pop(ino), self._publisher.transfer.objects
        objects.put(row)
        if digests is not None:
            objects.set_digests(ino, row.version, digests)
        if not self._is_paused:
            self._publisher.differences.recheck(ino)
            self._publisher.wake()
        return row

    def note_name(self, attr: Attr) -> None:
        row = self.record_import(attr.ino)
        if (
            row
            and row.has_contents_of(attr)
            and self._paths.keys(attr.ino) == [row.key.rstrip("/")]
        ):
            return  # no job has changed it, so the keeper must not take it for a save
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
        cursor = index.db.execute(f"INSERT OR IGNORE INTO changed SELECT *,0,0 FROM ({query})")
        differences.load()
        return cursor.rowcount
