"""Table of directories and files whose listing or attributes are still missing.

Invariants:
- The table `unlisted` contains a directory until all its names are read from the object store. Attributes are
  provisional until the object's metadata are read. Both survive a restart of the worker. Each step is one transaction.
- Existing names, and names that were removed here, are never changed by the contents of the store.
- Each file, symlink and directory found in the store has a row in the table of objects. If a directory has no object of
  its own, the row has an empty ETag, so that no missing object is uploaded for it.
- An inode inherits its owner when its metadata are read, after those of its directory.
- If there are both an object `a` and objects below `a/`, the directory is shown and the object `a` is hidden. A
  warning is logged, unless the object is empty: some tools mark directories that way.
"""

import math
import stat
import time
from collections.abc import Sequence

from fs.metadata.bucket_entries import (
    DIRECTORY_MODE,
    Entry,
    attr_from_listing,
    attr_from_metadata,
    has_recorded_owner,
    listed_directory,
    listed_object,
    stored_parent,
)
from fs.metadata.database import IS_DIRECTORY, Index
from fs.metadata.object_table import ObjectTable, StoredObject
from fs.metadata.paths import ObjectKeys
from fs.storage.base import ListedObject, ObjectInfo, ObjectStore, as_directory
from fs.storage.object_metadata import parse_metadata
from fs.types import PROVISIONAL, ROOT_INO, Attr

BEGUN_NOTE = "discovering"
ROWS_AT_ONCE = 500  # rows in one transaction, which takes 10 to 20 ms

_TREE = (
    "WITH RECURSIVE tree(ino) AS (VALUES(?) UNION ALL"
    " SELECT d.ino FROM dentry d JOIN tree t ON d.parent=t.ino)"
)


class BucketState:
    """Records in *index* which listings and metadata of *store* are still missing."""

    def __init__(
        self,
        index: Index,
        objects: ObjectTable,
        paths: ObjectKeys,
        store: ObjectStore,
    ) -> None:
        self._index = index
        self._db = index.db
        self._objects = objects
        self._paths = paths
        self._store = store
        self._began_ns = time.time_ns() if as_directory(store) is None else math.inf
        index.index_names()

    def _has(self, query: str, *values: object) -> bool:
        return self._db.execute(query, values).fetchone() is not None

    def begin(self, described: str, *, remounted: bool = False) -> bool:
        """Marks all directories as unlisted if the store *described* is new to this mount; returns whether it is.

        Existing directories are merged with those in the store. If both have a file of the same name, the local one
        wins. If a *remounted* arena has no record of any object, the store counts as new, because another mount may
        have filled it in the meantime.
        """
        is_new = self._index.note(BEGUN_NOTE) != described.encode()
        if not (is_new or (remounted and self._objects.is_empty())):
            return False
        query = (
            f"INSERT OR IGNORE INTO unlisted SELECT ino FROM inode WHERE nlink>0 AND {IS_DIRECTORY}"
        )
        with self._index.transaction():
            self._db.execute(query)
            self._objects.mark_unchecked()
            self._index.set_note(BEGUN_NOTE, described.encode())
        return True

    # queries

    def is_listing_pending(self, ino: int) -> bool:
        """Returns whether the store may contain unknown names in a directory."""
        return self._has("SELECT 1 FROM unlisted WHERE ino=?", ino)

    def metadata_pending_in(self, parent: int, after_cookie: int, limit: int) -> list[int]:
        """Returns the inodes without metadata among the entries that a scan would return (*limit* -1: all)."""
        rows = self._db.execute(
            "SELECT ino FROM (SELECT ino FROM dentry WHERE parent=? AND cookie>? ORDER BY cookie LIMIT ?)"
            " CROSS JOIN inode USING(ino) WHERE version=?",
            (parent, after_cookie, limit, PROVISIONAL),
        )
        return [row[0] for row in rows]

    def cookie(self, parent: int, name: bytes) -> int:
        """Returns the cookie of an existing name."""
        query = "SELECT cookie FROM dentry WHERE parent=? AND name=?"
        return int(self._db.execute(query, (parent, name)).fetchone()[0])

    def listing_pending_below(self, ino: int) -> list[int]:
        """Returns the unlisted directories at or below an inode."""
        if not self._has("SELECT 1 FROM unlisted LIMIT 1"):
            return []  # the usual case; the query below visits the whole subtree
        query = _TREE + " SELECT ino FROM tree WHERE ino IN (SELECT ino FROM unlisted)"
        return [row[0] for row in self._db.execute(query, (ino,))]

    def metadata_pending_below(self, ino: int) -> list[int]:
        """Returns the inodes without metadata at or below an inode."""
        query = _TREE + " SELECT ino FROM tree CROSS JOIN inode USING(ino) WHERE version=?"
        return [row[0] for row in self._db.execute(query, (ino, PROVISIONAL))]

    def is_removed(self, key: str) -> bool:
        """Returns whether an object without a name here is known: it was deleted or renamed, and will disappear."""
        path = key.rstrip("/")
        return self._objects.get(path) is not None or self._objects.has_below(path + "/")

    def object_of(self, ino: int) -> StoredObject | None:
        """Returns the object whose metadata contain an inode's attributes."""
        return next(iter(self._objects.of(ino)), None)

    def unread_parent(self, ino: int) -> int | None:
        """Returns the directory of an inode if its metadata must be read first."""
        parents = (self._index.attr(parent) for parent, _ in self._index.parents(ino))
        return next((attr.ino for attr in parents if attr and attr.is_provisional), None)

    def _inheriting(self, before: Attr, listed: ListedObject) -> Attr:
        """Returns the provisional attributes *before* with those that the object inherits."""
        root = self._index.attr(ROOT_INO)
        assert root is not None
        parent = stored_parent(self._store, self._objects, root, listed.key)
        inherited = attr_from_listing(listed, parent, 0)
        return before._replace(mode=inherited.mode, uid=inherited.uid, gid=inherited.gid)

    # changes

    def insert(self, parent: int, entries: Sequence[Entry]) -> list[ListedObject]:
        """Creates the names that are still unknown in one transaction.

        Returns the objects whose contents are hidden by a directory of the same name. Raises FsError ENOSPC.
        """
        index = self._index
        index.require_space()
        index.reserve(len(entries))
        hidden = []
        directories = 0
        with index.transaction():
            for name, found in entries:
                is_directory = found.key.endswith("/")
                known = index.child(parent, name)
                if known is None and not self.is_removed(found.key):
                    self._insert(parent, name, found)
                    directories += is_directory
                elif (
                    known is not None
                    and stat.S_ISDIR(known.mode)
                    and found.size
                    and not is_directory
                ):
                    hidden.append(found)
            attr = index.attr(parent)
            if directories and attr is not None:
                index.add_links(parent, directories, attr.ctime_ns)
        return hidden

    def _insert(self, parent: int, name: bytes, found: ListedObject) -> None:
        root, now_ns, ino = self._index.attr(ROOT_INO), time.time_ns(), self._index.next_ino()
        assert root is not None
        # it inherits only when it is clear that its object has no owner
        attr = attr_from_listing(found, root._replace(mode=DIRECTORY_MODE), now_ns)._replace(
            ino=ino
        )
        self._index.insert_dentry(*self._index.place(parent, name), ino)
        self._index.insert_inode(attr, parent, None)
        stored = StoredObject.of_version(found.key, attr)
        self._objects.put(stored._replace(etag=found.etag, at_ns=found.modified_ns or now_ns))
        if found.key.endswith("/"):
            self._db.execute("INSERT INTO unlisted VALUES(?)", (ino,))

    def mark_listed(self, ino: int) -> None:
        """Records that all names of a directory are known."""
        with self._index.transaction():
            self._db.execute("DELETE FROM unlisted WHERE ino=?", (ino,))

    def set_metadata(self, ino: int, info: ObjectInfo, target: bytes | None) -> None:
        """Sets an inode's attributes from the metadata of its object. *target*: the target if it is a symlink."""
        index = self._index
        before = index.attr(ino)
        if before is None or not before.is_provisional:
            return
        if not has_recorded_owner(info) and self.unread_parent(ino) is not None:
            return  # its first use reads both
        inheriting = self._inheriting(before, listed_object(info.key, info))
        attr = attr_from_metadata(inheriting, info, target)
        digests = parse_metadata(info.meta, info.size).digests
        with index.transaction():
            index.set_attr(attr)
            if target is not None:
                index.set_target(ino, target)
            found = StoredObject.of_version(info.key, attr)
            is_added = stat.S_ISREG(attr.mode) and info.modified_ns > self._began_ns
            at_ns = attr.mtime_ns if is_added else info.modified_ns  # see StoredObject.is_foreign
            self._objects.put(found._replace(etag=info.etag, at_ns=at_ns))
            if digests is not None and stat.S_ISREG(attr.mode):
                self._objects.set_digests(ino, attr.version, digests)

    def resolve_missing_object(self, ino: int) -> None:
        """Handles an inode without an object in the store.

        A directory does not need an object of its own. A file was deleted from the store, so it is removed here too.
        """
        attr = self._index.attr(ino)
        if attr is None or not attr.is_provisional:
            return
        if stat.S_ISDIR(attr.mode) and self.unread_parent(ino) is not None:
            return  # its first use reads both
        with self._index.transaction():
            if stat.S_ISDIR(attr.mode):
                for found in self._objects.of(ino):
                    attr = self._inheriting(attr, listed_directory(found.key))
                    self._objects.put(
                        found._replace(version=0, mode=attr.mode, uid=attr.uid, gid=attr.gid)
                    )
                self._index.set_attr(attr._replace(version=0))
                return
            for parent, name in self._index.names(ino):
                self._index.delete_dentry(parent, name)
            for found in self._objects.of(ino):
                self._objects.drop(found.key)
            self._index.delete_inodes([ino])
