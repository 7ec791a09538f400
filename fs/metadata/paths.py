"""Maps inodes to object keys; caches directory paths in memory.

Invariant: a key is the current path in the database. Code that moves a directory must call `moved`.
"""

import posixpath
import stat
from collections.abc import Iterator

from fs.metadata.database import Index
from fs.storage.object_metadata import key_part, name_of_part
from fs.types import ROOT_INO, ROOT_NUMBER, Attr, InodeNumber

MAX_CACHED = 1 << 16


def directory_of(key: str) -> str:
    """Returns the key of the directory that a file or directory lies in."""
    parent = posixpath.dirname(key.rstrip("/"))
    return parent + "/" if parent else ""


def paths_above(key: str) -> Iterator[str]:
    """Yields a path, then each directory above it, without "/" at the end; last ""."""
    path = key.rstrip("/")
    while path:
        yield path
        path = path.rpartition("/")[0]
    yield ""


class ObjectKeys:
    """Returns the object keys of the inodes in *index*."""

    def __init__(self, index: Index) -> None:
        self._index = index
        self._prefixes: dict[InodeNumber, str] = {}

    def invalidate(self) -> None:
        """Clears the cache after a directory was moved."""
        self._prefixes.clear()

    def prefix(self, directory: int) -> str | None:
        """Returns the common prefix of all keys in a directory ("" for the root), or None if it was deleted."""
        return self._prefix(self._index.node_ids.ino(directory))

    def _prefix(self, directory: InodeNumber) -> str | None:
        if directory == ROOT_NUMBER:
            return ""
        known = self._prefixes.get(directory)
        if known is not None:
            return known
        names = self._index.names(self._index.node_ids.node(directory))
        if not names:
            return None
        above = self._prefix(names[0][0])
        if above is None:
            return None
        if len(self._prefixes) >= MAX_CACHED:
            self._prefixes.clear()
        prefix = self._prefixes[directory] = f"{above}{key_part(names[0][1])}/"
        return prefix

    def key(self, parent: int, name: bytes) -> str | None:
        """Returns the key of a name in a directory. The key of a directory's own object has an additional "/"."""
        return self._key(*self._index.place(parent, name))

    def _key(self, parent: InodeNumber, name: bytes) -> str | None:
        prefix = self._prefix(parent)
        return None if prefix is None else prefix + key_part(name)

    def keys(self, ino: int) -> list[str]:
        """Returns the keys of all names of a file."""
        found = (self._key(parent, name) for parent, name in self._index.names(ino))
        return [key for key in found if key is not None]

    def current_keys(self, ino: int) -> list[str]:
        """Like `keys`, for any node id of a file: another node's version may have the names now."""
        return self.keys(self._index.node_ids.current(ino))

    def entries_in(self, directory: str) -> Iterator[tuple[str, Attr]]:
        """Yields the keys and attributes in a directory, whose key is "" or ends in "/"."""
        parent = self.find(directory) if directory else self._index.attr(ROOT_INO)
        for entry in self._index.children(parent.ino, 0, -1) if parent else ():
            yield directory + key_part(entry.name) + "/" * stat.S_ISDIR(entry.attr.mode), entry.attr

    def find(self, path: str) -> Attr | None:
        """Returns the attributes of the file or directory at a path, or None."""
        attr, directory = None, ROOT_INO
        for part in path.rstrip("/").split("/"):
            attr = self._index.child(directory, name_of_part(part))
            if attr is None:
                return None
            directory = attr.ino
        return attr
