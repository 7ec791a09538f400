"""Locked files in the namespace. Implements fs.posix.locked_files.SharedFiles.

A new file is hidden until its first close, so two nodes that create one name have two inodes. They must lock the same.

Invariant: the first lock publishes the name of a new file, as O_EXCL does, and none of its bytes. If another node was
first, the new file becomes an older version of that node's file, provided that its creator could have opened that.
"""

import errno
import stat
from weakref import WeakValueDictionary

import trio

from fs.errors import FsError
from fs.types import Attr
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.inode_writer import record_of
from replicator.cluster.names.records import Place, Record, View, name_key, replace

_READ_WRITE = 0o6
_LENDS_GROUP = stat.S_ISGID | stat.S_IWOTH  # anybody can create a file of the directory's group


def may_join(new: Attr, directory_mode: int, existing: Record) -> bool:
    """Returns whether the creator of *new* may read and write *existing*."""
    if new.uid in (0, existing.uid):
        return True
    is_member = new.gid == existing.gid and directory_mode & _LENDS_GROUP != _LENDS_GROUP
    return (existing.mode >> 3 if is_member else existing.mode) & _READ_WRITE == _READ_WRITE


class ClusterFiles:
    """The files in *metadata*, by node id."""

    def __init__(self, metadata: ClusterMetadata) -> None:
        self._metadata = metadata
        self._catalog = metadata.catalog
        self._inodes = metadata.inodes
        self._index = metadata.index
        self._sharing: WeakValueDictionary[int, trio.Lock] = WeakValueDictionary()

    def is_truncated(self, node: int) -> bool:
        return node in self._inodes.ahead()

    def note_copy(self, source: Attr, node: int) -> None:
        self._inodes.bases.note_copy(source, node)
        self._inodes.note_published(node)

    async def read_record(self, node: int) -> None:
        if not self._catalog.is_offline:
            with self._catalog.access.noticing_outage():
                await self._catalog.read_inode(self._inodes.ino(node), recalls=True)

    async def is_newest(self, node: int) -> bool:
        if not self._inodes.is_unpublished(node):
            await self.read_record(node)
            return self._index.node_ids.current(node) == node
        for place in self._index.names(node):
            if not self._catalog.is_offline:
                await self._read_name(place)
            other = self._inodes.cache.name(place)
            if other is not None and other.size:
                return False
        return True

    async def share(self, node: int) -> None:
        if not self._inodes.is_unpublished(node):
            return
        async with self._sharing.setdefault(node, trio.Lock()):
            attr, places = self._index.attr(node), self._index.names(node)
            if attr is not None and places and self._inodes.is_unpublished(node):
                await self._publish_name(attr, places[0])

    async def _publish_name(self, attr: Attr, place: Place) -> None:
        node, namespace = attr.ino, self._metadata.namespace
        names = self._index.xattr_names(node)
        record = replace(
            record_of(attr._replace(version=0, size=0), self._metadata.me.arena),
            xattrs={name: self._index.xattr(node, name) or b"" for name in names},
        )

        def decide(view: View) -> Record | None:
            found = view.name(place)
            if found is not None or not view.is_new(record.ino) or not self._index.names(node):
                return found
            now_ns = self._metadata.now_ns()
            namespace.restore_directory(view, place[0], now_ns)
            return namespace.make(view, place, record, now_ns)

        while True:
            found = await self._catalog.change(decide)
            if found is None or found.ino == record.ino or self._catalog.is_offline:
                break
            await self._read_name(place)  # a decision that changes nothing comes from the cache
            if self._inodes.cache.name(place) == found:
                break
        now = self._index.attr(node)
        if found is None or now is None or not self._inodes.is_unpublished(node):
            return  # closed, renamed or deleted meanwhile
        if found.ino != record.ino:
            self._join(now, place, found)
            return
        with self._inodes.transaction(0):
            self._inodes.note_published(node)
            if now.version != found.version:
                self._note_truncated(now)
            self._inodes.note_name(now)

    def _note_truncated(self, new: Attr) -> None:
        """Notes that a new file is an edit of an empty one, whatever etcd has by now."""
        self._catalog.edits.note_truncation(new._replace(size=0, version=0))
        self._inodes.note_ahead(new.ino, 0)

    async def _read_name(self, place: Place) -> None:
        with self._catalog.access.noticing_outage():
            self._inodes.learn(await self._metadata.transactions.read([name_key(place)]))

    def _join(self, new: Attr, place: Place, existing: Record) -> None:
        """Makes a new file an older version of the one that has its name. Raises FsError EACCES."""
        directory = self._index.attr_by_number(place[0])
        if not existing.is_file or not may_join(new, directory.mode if directory else 0, existing):
            raise FsError(errno.EACCES, f"another node has created {place[1]!r} first")
        node_ids = self._index.node_ids
        with self._inodes.transaction(1):
            self._index.delete_dentry(*place)
            self._index.set_attr(new._replace(nlink=0))
            self._inodes.note_published(new.ino)
            current = node_ids.node(existing.ino)
            node_ids.replace(existing.ino, new.ino)
            node_ids.replace(existing.ino, current)
            self._inodes.apply([(name_key(place), existing)])
            if new.size:  # it was truncated to that size, which the next close publishes
                self._note_truncated(new)
                self._inodes.open_files.note_change(new.ino)
            elif not existing.size and not self._inodes.open_files.is_open(
                node_ids.node(existing.ino)
            ):
                self._adopt_empty(new, existing)

    def _adopt_empty(self, new: Attr, existing: Record) -> None:
        """Makes a new file the current version of an empty one, so that later opens share its backing file."""
        open_files = self._inodes.open_files
        if not open_files.observe(new).size:
            open_files.set_times(new.ino, new.atime_ns, existing.mtime_ns)
        joined = self._index.attr(new.ino) or new
        self._index.set_attr(joined._replace(version=existing.version, mtime_ns=existing.mtime_ns))
        self._inodes.make_current(new.ino, existing.links)
