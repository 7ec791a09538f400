"""Locked files in the namespace. Implements fs.posix.locked_files.SharedFiles.

A new file is hidden until its first close, so two nodes that create one name have two inodes. They must lock the same.

Invariant: the first lock publishes the name of a new file, as O_EXCL does, and none of its bytes. If another node was
first, the new file becomes an older version of that node's file, provided that its creator could have opened that.
"""

import errno
import os
import stat
from weakref import WeakValueDictionary

import trio

from fs.errors import FsError
from fs.posix.slices import copy_sparse
from fs.types import Attr, InodeNumber
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.records import (
    ROOT_PLACE,
    Place,
    Record,
    View,
    name_key,
    replace,
)
from replicator.cluster.names.writing.inode_writer import record_of

LOCK_LOST = (
    "this node counted as dead, and another may have taken over the file (close and fsync give EIO); "
    "look for this version below .ckptfs-aside"
)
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
        number = self._inodes.ino(node)
        await self._catalog.access.ask(lambda: self._catalog.read_inode(number, recalls=True))

    async def is_newest(self, node: int) -> bool:
        if not self._inodes.is_unpublished(node):
            await self.read_record(node)
            return self._index.node_ids.current(node) == node
        for place in self._index.names(node):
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
            if found is None or found.ino == record.ino:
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
        read = self._metadata.transactions.read
        self._inodes.learn(await self._catalog.access.ask(read, [name_key(place)]))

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

    # fences

    def name_of(self, number: InodeNumber) -> str:
        places = self._index.names(self._inodes.node(number))
        return os.fsdecode(places[0][1]) if places else f"inode {number}"

    def fence(self, number: InodeNumber) -> set[int]:
        inodes, writing = self._inodes, self._inodes.open_files.writing_inodes()
        numbers = {
            inodes.ino(node) for node in writing if number in inodes.changes.locked_with(node)
        }
        return {node for each in numbers for node in self._fence_writers(each)}

    def _fence_writers(self, number: InodeNumber) -> list[int]:
        inodes, current = self._inodes, self._inodes.node(number)
        nodes, places = [current, *self._index.node_ids.older(number)], self._index.names(current)
        writers = list(filter(inodes.open_files.has_writers, nodes))
        inodes.lost_lines.report_changes(number, LOCK_LOST)
        if current in writers:
            self._detach(current, places)
        for node in (*writers, *filter(inodes.unions.is_running, nodes)):
            self._catalog.edits.refuse(node, places[0] if places else ROOT_PLACE)
        return writers

    def _detach(self, node: int, places: list[Place]) -> None:
        """Lets the names of an open file lead to its published version, under a new node id."""
        inodes, number, own = self._inodes, self._inodes.ino(node), self._index.attr(node)
        if own is None or not places:
            return
        self._catalog.save_version(own)
        with inodes.transaction(2):
            if not inodes.is_unpublished(node):
                self._index.node_ids.replace(number, self._index.next_ino())
            for place in places:
                self._index.delete_dentry(*place)
            self._index.set_attr(own._replace(nlink=0))
            inodes.note_published(node)
            keys = map(name_key, places)
            inodes.apply([(key, known.value) for key in keys if (known := inodes.get(key))])
        published = self._index.attr_by_number(number)
        if published is None or published.cached:
            return
        # There may be no replica. A small version was kept, and of a large one the release keeps these bytes aside.
        if (kept_fd := inodes.kept.open(node, published.version)) is None:
            inodes.open_files.note_change(node)
            return
        arena = inodes.open_files.arena
        with open(kept_fd, "rb", 0):
            arena.create(published.ino)
            with arena.opened(published.ino) as fd:
                copy_sparse(kept_fd, fd, published.size)
        arena.set_times(published.ino, published.atime_ns, published.mtime_ns)
        with self._index.transaction():
            self._index.set_cached(published.ino, 1, arena.stat(published.ino).st_blocks)
