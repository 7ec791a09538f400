"""Catalog: the interface to the namespace, and its implementation for a single node.

Invariants:
- Each change is one transaction that also records the kernel's request. If the kernel resends the request after a crash
  of the worker, it gets the first result, and the change is not made twice.
- Rules that the kernel or the vfs has checked (names, permissions, type of the parent) are not checked again. Rules
  that depend on the namespace (name exists, directory is empty, no move into itself) are checked in the transaction.

Changes are coroutines because a catalog that several nodes share needs the network for them. `LocalCatalog` never
suspends.
"""

import errno
import stat
from collections.abc import Callable
from typing import Protocol

from fs.errors import FsError, exists, not_found
from fs.metadata.database import Index
from fs.metadata.usage import USAGE_XATTR
from fs.types import RENAME_EXCHANGE, RENAME_NOREPLACE, Attr, DirEntry, Fault, Op

Inserted = Callable[[int], int]
Place = tuple[int, bytes]  # a directory and a name


def no_fault(point: str) -> None:
    """Does nothing. Crash tests inject a function that kills the process at the named point of a change."""


class ChangeRecorder:
    """Records changes of a LocalCatalog in the same transaction. This base class records nothing.

    `made` is called after the change, the others before it. `on_commit` is called after the commit.
    """

    def made(self, parent: int, name: bytes, attr: Attr) -> None:
        """Records a new name of an inode, perhaps its first."""

    def removed(self, parent: int, name: bytes, attr: Attr) -> None:
        """Records that a name is removed."""

    def renaming(self, source: Place, destination: Place, moved: Attr, old: Attr | None) -> None:
        """Records that a name moves, and replaces that of *old*. An exchange calls this for both names."""

    def changing(self, attr: Attr) -> None:
        """Records that attributes or contents are replaced."""

    def on_commit(self) -> None:
        """Announces that changes have been recorded."""


NO_RECORDER = ChangeRecorder()


class Catalog(Protocol):
    """The namespace as the vfs uses it. `LocalCatalog` describes the methods.

    Raises FsError with the errno of the system call.

    *cache_timeout_s*: how long the kernel may cache names and attributes.
    *is_shared*: whether other nodes change the namespace too. *request*: the kernel's number for a lookup.
    """

    cache_timeout_s: float
    is_shared: bool

    async def lookup(self, parent: int, name: bytes, request: int = 0) -> Attr | None: ...

    async def listed(self, ino: int, after_cookie: int = 0, limit: int | None = None) -> None: ...

    async def prepare_name(self, parent: int, name: bytes, op: Op) -> None: ...

    async def prepare_rename(
        self, source: Place, destination: Place, flags: int, op: Op
    ) -> None: ...

    async def make(
        self, parent: int, name: bytes, new: Attr, target: bytes | None, inserted: Inserted, op: Op
    ) -> Attr: ...

    async def link(self, ino: int, parent: int, name: bytes, now_ns: int, op: Op) -> Attr: ...

    async def unlink(self, parent: int, name: bytes, now_ns: int, op: Op) -> Attr | None: ...

    async def rmdir(self, parent: int, name: bytes, now_ns: int, op: Op) -> Attr | None: ...

    async def rename(
        self, source: Place, destination: Place, flags: int, now_ns: int, op: Op
    ) -> Attr | None: ...

    async def set_attr(self, attr: Attr) -> None: ...

    def is_published(self, attr: Attr) -> bool: ...

    async def load_op_result(self, op: Op) -> None: ...

    async def set_xattr(
        self, ino: int, name: bytes, value: bytes | None, now_ns: int, op: Op
    ) -> None: ...

    def scan(self, parent: int, after_cookie: int, limit: int) -> list[DirEntry]: ...

    async def entries(self, parent: int, after_cookie: int, limit: int) -> list[DirEntry]: ...


class EditOvertaken(FsError):
    """Another node has published a file since its writers on this node have read it."""

    def __init__(self) -> None:
        super().__init__(errno.ESTALE, "another node has changed the file since it was opened")


class EditRefused(FsError):
    """The changes of a file's writers conflict with those of another node, and are not published."""

    def __init__(self) -> None:
        super().__init__(errno.ESTALE, "another node has changed the file since it was opened")


class LockLost(EditRefused):
    """Another node may have had the lock under which a file was written."""

    def __init__(self) -> None:
        FsError.__init__(self, errno.EIO, "the lock on the file was lost with this node's lease")


class SharedCatalog(Catalog, Protocol):
    """A catalog whose names and files other nodes change too."""

    def listing_timeout_s(self) -> float:
        """Returns how long the kernel may cache the files of a listing that is sent now."""
        ...

    async def create(self, parent: int, name: bytes, new: Attr, inserted: Inserted, op: Op) -> Attr:
        """Creates a regular file that other nodes see after its first close."""
        ...

    async def set_contents(self, attr: Attr) -> None:
        """Like `set_attr` with a new version, but raises EditOvertaken instead of deciding a conflict."""
        ...

    def unchanged_s(self, node: int) -> float:
        """Returns for how long no other node can move an inode, nor change it if it is a file. Usually 0."""
        ...

    def note_append(self, node: int) -> bool:
        """Notes the close of a log that was only appended to. Returns whether that may be published later."""
        ...

    async def note_base(self, attr: Attr) -> None:
        """Notes that a file has just got the bytes of its version, which writers may change next."""
        ...

    def next_version(self, version: int) -> int:
        """Returns a new version of a file's contents, which no other node can use."""
        ...

    def save_version(self, attr: Attr) -> None:
        """Saves the contents of a file that is about to be overwritten in place: other nodes may be reading them."""
        ...

    def hold_for_readers(self, ino: int) -> None:
        """Holds the versions of a file that other nodes have open, before its contents are changed or freed."""
        ...

    def note_listing(self, ino: int, entries: list[DirEntry]) -> None:
        """Notes entries of a directory that are about to be sent to the kernel."""
        ...

    async def open_file(self, attr: Attr, request: int = 0) -> None:
        """Checks a file that is being opened. Raises FsError ESTALE if the path leads elsewhere now.

        *request*: the kernel's number.
        """
        ...

    async def open_directory(self, ino: int, request: int = 0) -> None:
        """Checks a directory that is being opened, like `open_file`. *request*: the kernel's number."""
        ...

    def directory_to_change(self, parent: int) -> object:
        """Checks a directory that is to get a new name. Raises FsError ESTALE if the path leads elsewhere now."""
        ...

    def is_unlisted(self, ino: int) -> bool:
        """Returns whether the store may have names in a directory that no node has imported."""
        ...

    async def import_entries(self, ino: int) -> None:
        """Imports these names."""
        ...

    async def read_names(self, ino: int) -> None:
        """Like `listed`, but imports nothing."""
        ...

    async def refresh(self, ino: int) -> None:
        """Reads the attributes of an inode again if they may be outdated."""
        ...

    def attributes_s(self, node: int) -> float:
        """Returns for how long no other node can change a file that was just looked up. Usually 0."""
        ...

    def valid_s(self, node: int) -> float:
        """Returns how long `refresh` would still accept the attributes of an inode."""
        ...

    async def refresh_listed(self, node: int) -> None:
        """Reads the attributes of an inode again if the kernel knows it only from a listing."""
        ...


class LocalCatalog:
    """The namespace of a single node, stored in *index*. *fault* is for crash tests.

    With a *recorder*, each transaction also records the changes that the object store needs.
    """

    # no other node changes this namespace, so the kernel can cache it
    cache_timeout_s = 86400.0
    is_shared = False

    def __init__(
        self, index: Index, fault: Fault = no_fault, recorder: ChangeRecorder = NO_RECORDER
    ) -> None:
        self.index = index
        self._fault = fault
        self._recorder = recorder

    async def lookup(self, parent: int, name: bytes, request: int = 0) -> Attr | None:
        return self.index.child(parent, name)

    async def listed(self, ino: int, after_cookie: int = 0, limit: int | None = None) -> None:
        """Waits until `scan` can return the next *limit* entries after a cookie: here, returns at once."""

    async def entries(self, parent: int, after_cookie: int, limit: int) -> list[DirEntry]:
        """Returns up to *limit* entries after a cookie; [] at the end."""
        return self.index.children(parent, after_cookie, limit)

    def scan(self, parent: int, after_cookie: int, limit: int) -> list[DirEntry]:
        return self.index.children(parent, after_cookie, limit)

    async def prepare_name(self, parent: int, name: bytes, op: Op) -> None:
        """Reads everything that `make` or `link` and their checks depend on: here, nothing."""

    async def prepare_rename(self, source: Place, destination: Place, flags: int, op: Op) -> None:
        """Reads everything that `rename` and its checks depend on: here, nothing."""

    def _executed(self, op: Op) -> int | None:
        """Returns the inode that a resent request changed (0: none), or None if it was not executed yet."""
        return self.index.recorded_op(op.op_id) if op.resent else None

    def _require_inode(self, ino: int) -> Attr:
        """Returns the attributes of an inode that a resent request has changed. Raises FsError ENOENT."""
        attr = self.index.attr(ino)
        if attr is None:
            raise not_found("deleted since the request was first executed")
        return attr

    async def make(
        self, parent: int, name: bytes, new: Attr, target: bytes | None, inserted: Inserted, op: Op
    ) -> Attr:
        """Creates an inode of any type and its name. Raises FsError EEXIST, ENOSPC, EDQUOT.

        Sets the link count, the times and, if *new* has none, the inode number. *inserted* is called with the number
        inside the transaction and returns the timestamp to record. A name that begins with "/" (never sent by the
        kernel) creates an inode without a name. The caller ensures that *parent* is a directory that still exists.
        """
        if (done := self._executed(op)) is not None:
            return self._require_inode(done)
        index = self.index
        index.require_space(new.uid)
        self._fault("make:before_commit")
        with index.transaction():
            ino = new.ino or index.next_ino()
            nameless = name.startswith(b"/")
            if not nameless:
                index.insert_dentry(*index.place(parent, name), ino)
            now_ns = inserted(ino)
            is_dir = stat.S_ISDIR(new.mode)
            attr = new._replace(
                ino=ino,
                nlink=0 if nameless else 2 if is_dir else 1,
                atime_ns=now_ns,
                mtime_ns=now_ns,
                ctime_ns=now_ns,
            )
            index.insert_inode(attr, parent, target)
            if not nameless:
                index.touch_directory(parent, now_ns, int(is_dir))
                self._recorder.made(parent, name, attr)
            index.record_op(op.op_id, ino)
        self._fault("make:after_commit")
        self._recorder.on_commit()
        return attr

    def _require_directory(self, ino: int) -> Attr:
        attr = self.index.attr(ino)
        if attr is None or attr.nlink == 0:
            raise not_found("the directory has been removed")
        if not stat.S_ISDIR(attr.mode):
            raise FsError(errno.ENOTDIR)
        return attr

    async def link(self, ino: int, parent: int, name: bytes, now_ns: int, op: Op) -> Attr:
        if (done := self._executed(op)) is not None:
            return self._require_inode(done)
        index = self.index
        known = index.attr(ino)
        if known is not None:
            index.require_link_space(known)
        self._fault("link:before_commit")
        with index.transaction():
            self._require_directory(parent)
            attr = index.attr(ino)
            if attr is None:
                raise not_found()
            index.insert_dentry(*index.place(parent, name), ino)
            index.add_links(ino, 1, now_ns)
            index.touch_directory(parent, now_ns)
            self._recorder.made(parent, name, attr)
            index.record_op(op.op_id, ino)
        self._fault("link:after_commit")
        self._recorder.on_commit()
        return attr._replace(nlink=attr.nlink + 1, ctime_ns=now_ns)

    async def unlink(self, parent: int, name: bytes, now_ns: int, op: Op) -> Attr | None:
        """Removes a name; returns the inode's new attributes, with ``nlink`` 0 after the last name.

        Returns None if the request is resent and the inode has been freed since.
        """
        return self._remove("unlink", parent, name, now_ns, op)

    async def rmdir(self, parent: int, name: bytes, now_ns: int, op: Op) -> Attr | None:
        return self._remove("rmdir", parent, name, now_ns, op)

    def _remove(self, operation: str, parent: int, name: bytes, now_ns: int, op: Op) -> Attr | None:
        if (done := self._executed(op)) is not None:
            return self.index.attr(done)
        index = self.index
        self._fault(f"{operation}:before_commit")
        with index.transaction():
            attr = index.child(parent, name)
            if attr is None:
                raise not_found()
            is_directory = stat.S_ISDIR(attr.mode)
            if is_directory != (operation == "rmdir"):
                raise FsError(errno.EISDIR if is_directory else errno.ENOTDIR)
            self._recorder.removed(parent, name, attr)
            drop = self._remove_directory if is_directory else self._drop_name
            drop(parent, name, attr, now_ns)
            index.record_op(op.op_id, attr.ino)
        self._fault(f"{operation}:after_commit")
        self._recorder.on_commit()
        return attr._replace(nlink=0 if is_directory else attr.nlink - 1, ctime_ns=now_ns)

    def _drop_name(self, parent: int, name: bytes, attr: Attr, now_ns: int) -> None:
        self.index.delete_dentry(*self.index.place(parent, name))
        self.index.add_links(attr.ino, -1, now_ns)
        self.index.touch_directory(parent, now_ns)

    def _remove_directory(self, parent: int, name: bytes, attr: Attr, now_ns: int) -> None:
        if not self.index.is_empty(attr.ino):
            raise FsError(errno.ENOTEMPTY)
        self.index.delete_dentry(*self.index.place(parent, name))
        self.index.add_links(attr.ino, -attr.nlink, now_ns)
        self.index.touch_directory(parent, now_ns, -1)

    async def rename(
        self, source: Place, destination: Place, flags: int, now_ns: int, op: Op
    ) -> Attr | None:
        """Renames a file or directory; returns the new attributes of the inode whose name was replaced, or None.

        Raises FsError ENOENT, EEXIST (NOREPLACE), EINVAL (into itself), EISDIR, ENOTDIR, ENOTEMPTY.
        """
        if (done := self._executed(op)) is not None:
            return self.index.attr(done)
        self._fault("rename:before_commit")
        with self.index.transaction():
            replaced = None
            if flags & RENAME_EXCHANGE:
                self._exchange(source, destination, now_ns)
            else:
                replaced = self._move(source, destination, flags, now_ns)
            self.index.record_op(op.op_id, replaced.ino if replaced else 0)
        self._fault("rename:after_commit")
        self._recorder.on_commit()
        return replaced

    def _move(self, source: Place, destination: Place, flags: int, now_ns: int) -> Attr | None:
        index = self.index
        moved, old = index.child(*source), index.child(*destination)
        if moved is None:
            raise not_found()
        if source[0] != destination[0]:
            self._require_directory(destination[0])
        if old is not None and flags & RENAME_NOREPLACE:
            raise exists()
        if old is not None and old.ino == moved.ino:
            return None  # two names of one inode: POSIX keeps both
        is_dir = stat.S_ISDIR(moved.mode)
        if is_dir:
            self._require_outside(destination[0], moved.ino)
        self._recorder.renaming(source, destination, moved, old)
        if old is not None:
            self._replace(destination, old, is_dir, now_ns)
        crosses = int(is_dir and source[0] != destination[0])
        index.move_dentry(index.place(*source), index.place(*destination))
        index.set_ctime(moved.ino, now_ns)
        index.touch_directory(source[0], now_ns, -crosses)
        if source[0] != destination[0]:
            index.touch_directory(destination[0], now_ns, crosses)
        if crosses:
            index.set_parent(moved.ino, destination[0])
        return None if old is None else index.attr(old.ino)

    def _replace(self, destination: Place, old: Attr, by_directory: bool, now_ns: int) -> None:
        if stat.S_ISDIR(old.mode):
            if not by_directory:
                raise FsError(errno.EISDIR)
            self._remove_directory(*destination, old, now_ns)
        elif by_directory:
            raise FsError(errno.ENOTDIR)
        else:
            self._drop_name(*destination, old, now_ns)

    def _require_outside(self, directory: int, moved: int) -> None:
        # the kernel checks this too, but its cached tree may be older than that of the cluster
        while directory != self.index.parent(directory):
            if directory == moved:
                raise FsError(errno.EINVAL, "a directory cannot be moved into itself")
            directory = self.index.parent(directory)

    def _exchange(self, one: Place, two: Place, now_ns: int) -> None:
        index = self.index
        first, second = index.child(*one), index.child(*two)
        if first is None or second is None:
            raise not_found()
        if first.ino == second.ino:
            return
        for attr, place in ((first, two), (second, one)):
            if stat.S_ISDIR(attr.mode):
                self._require_outside(place[0], attr.ino)
        self._recorder.renaming(one, two, first, None)
        self._recorder.renaming(two, one, second, None)
        links = int(stat.S_ISDIR(second.mode)) - int(stat.S_ISDIR(first.mode))
        crosses = one[0] != two[0]
        index.point_dentry(*index.place(*one), second.ino)
        index.point_dentry(*index.place(*two), first.ino)
        index.touch_directory(one[0], now_ns, links if crosses else 0)
        index.touch_directory(two[0], now_ns, -links if crosses else 0)
        for attr, place in ((first, two), (second, one)):
            index.set_ctime(attr.ino, now_ns)
            if crosses and stat.S_ISDIR(attr.mode):
                index.set_parent(attr.ino, place[0])

    async def set_attr(self, attr: Attr) -> None:
        """Replaces an inode's attributes. Idempotent, so resent requests need no check."""
        self._fault("setattr:before_commit")
        with self.index.transaction():
            self._recorder.changing(attr)
            self.index.set_attr(attr)
        self._fault("setattr:after_commit")
        self._recorder.on_commit()

    def is_published(self, attr: Attr) -> bool:
        """Returns whether a file's version is published to all nodes. Always true on a single node."""
        return True

    async def load_op_result(self, op: Op) -> None:
        """Waits until the database shows whether a resent request was executed. A single node always knows."""

    async def set_xattr(
        self, ino: int, name: bytes, value: bytes | None, now_ns: int, op: Op
    ) -> None:
        """Sets an extended attribute, or removes it if *value* is None (FsError ENODATA if it does not exist)."""
        if self._executed(op) is not None:
            return
        index = self.index
        attr = index.attr(ino)
        if value is not None and attr is not None:
            index.require_xattr_space(attr, name, value)
        self._fault("setxattr:before_commit")
        with index.transaction():
            created = value is not None and index.xattr(ino, name) is None
            if value is not None:
                index.set_xattr(ino, name, value)
            elif not index.delete_xattr(ino, name):
                raise FsError(errno.ENODATA)
            index.set_ctime(ino, now_ns)
            if name != USAGE_XATTR:
                index.record_op(op.op_id, -ino if created else ino)
        self._fault("setxattr:after_commit")
