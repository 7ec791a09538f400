"""POSIX operations on inodes, on top of catalog, open files and arena.

Invariants:
- The kernel does permission checks, locks (but see fs.posix.locks), the page cache and path lookup. The rest (sgid
  inheritance, clearing suid on chown, times) works as on tmpfs.
- A method suspends only if the catalog has to ask another node, if contents must be downloaded, or while the memory
  of a large file is freed. Otherwise two requests never see each other half done. After a suspension, a method checks
  again what it had read before.
- A call that deletes contents returns when their memory is free. An open for writing waits for other deletions only
  if it may need their memory.
- Contents on the local disk are written back before they get a version, so close and fsync report its errors.
- Each new name is checked here (`admit_name`, `rename`), and not in the catalogs.
- An inode without links and opens is freed at unlink or at the last release. This can be repeated: recover() finds
  everything that a dead worker left.
"""

import contextlib
import errno
import logging
import os
import stat
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Protocol, cast

import trio

from fs.cache.arena import data_name
from fs.cache.manager import CacheManager
from fs.cache.open_files import OpenFiles, with_backing_status
from fs.cache.reclaimer import LARGE_BYTES
from fs.errors import FsError, not_found
from fs.metadata.catalog import (
    Catalog,
    EditOvertaken,
    EditRefused,
    LockLost,
    SharedCatalog,
    no_fault,
)
from fs.metadata.database import Index
from fs.metadata.logs import SMALL_LOG_BYTES
from fs.metadata.usage import PREVIEW_XATTR, USAGE_XATTR, FileUse, is_preview, is_unclosed, usage_of
from fs.posix.changes import Changes
from fs.posix.fences import Fences
from fs.posix.leaks import LeakedSaves
from fs.posix.moves import Callers, Moves
from fs.posix.names import KeyChecks, require_length, require_rename_flags, require_unreserved
from fs.posix.orphans import Orphans
from fs.posix.previews import Previews
from fs.posix.shared_memory import may_be_database
from fs.posix.slices import Step, StepKind
from fs.posix.snapshots import OpenSnapshots
from fs.posix.unclosed import UnclosedFiles
from fs.posix.writing import Merges, Writing
from fs.posix.written_files import WrittenFiles
from fs.posix.xattrs import PREFIX as VIRTUAL_XATTRS
from fs.posix.xattrs import VirtualXattrs
from fs.threads import for_each, in_slices
from fs.types import (
    BLOCK_BYTES,
    FH_CACHED,
    FH_INO_MASK,
    FH_WRITABLE,
    MODE_BITS,
    RENAME_EXCHANGE,
    SYMLINK_MAX_BYTES,
    Attr,
    Change,
    DirEntry,
    Fault,
    Op,
    SpaceUse,
)

log = logging.getLogger(__name__)

CAPABILITY_XATTR = b"security.capability"
SELINUX_XATTR = b"security.selinux"
XATTR_NAMESPACES = (b"user.", b"trusted.", b"security.")
LISTING_ENTRIES = 1024  # as many as fit into one readdir buffer
LISTINGS_KEPT = 64
SYNCS_AT_ONCE = 256


def _require_xattr_namespace(xattr: bytes) -> None:
    """Raises FsError if the namespace of an extended attribute is not supported.

    The kernel passes on every name. tmpfs supports these namespaces, and ACLs, which ckptfs does not.
    """
    if xattr in XATTR_NAMESPACES:
        raise FsError(errno.EINVAL, "the extended attribute has no name after its namespace")
    if not xattr.startswith(XATTR_NAMESPACES):
        raise FsError(errno.EOPNOTSUPP, "this namespace of extended attributes is not supported")


def _mode_without_privileges(mode: int) -> int:
    """Clears suid, and sgid if the group may execute, as a write by another user does."""
    mode &= ~stat.S_ISUID
    return mode & ~stat.S_ISGID if mode & stat.S_IXGRP else mode


def _only_appends(flags: int) -> bool:
    """Returns whether open(2) flags let a program add bytes to the end of a file, and neither map nor sync it."""
    relevant = os.O_ACCMODE | os.O_APPEND | os.O_TRUNC | os.O_DSYNC
    return flags & relevant == os.O_WRONLY | os.O_APPEND


class CopyChecks(Protocol):
    """Delays calls until the copies of a file, in the store or on other nodes, allow them. Raises FsError."""

    async def keep_order(self, ino: int, uid: int, destination: tuple[int, bytes] | None) -> None:
        """Waits until other nodes have the synced bytes that a user's change must not pass. *ino*: 0 if it is new."""

    async def check_contents(self, attr: Attr, flags: int) -> None:
        """Checks a file of a cluster, or on the local disk, before an open that keeps its contents."""

    async def before_change(self, attr: Attr) -> None:
        """Follows another program's edit in the store, before a change that keeps the contents."""

    def after_rename(self, source: tuple[int, bytes], destination: tuple[int, bytes]) -> None:
        """Looks in the background for files of other programs that a directory has left behind."""

    async def share(self, ino: int) -> None:
        """Gives a new file the inode number by which all nodes know it."""

    async def reconcile(self, ino: int) -> None:
        """Publishes an edit that another node has overtaken."""

    def note_written(self, ino: int) -> None:
        """Notes that the last writer of a file is done. Its last version may follow."""


class Syncs(Protocol):
    """Delays calls until a file survives this node. Raises FsError."""

    async def wait(self, ino: int, *, is_move: bool) -> None:
        """Waits for the current version, after an fsync(2) or at the end of a move."""

    async def wait_for_store(self, ino: int) -> None:
        """Waits until the store has the current version, unless a rule keeps it out."""

    async def after_naming(self, attr: Attr) -> None:
        """Waits for the new name of a file that was synced, or of a directory with such files."""

    async def after_unlink(self, parent: int, name: bytes) -> None:
        """Waits for a deletion that commits synced bytes."""

    async def wait_for_names(self) -> None:
        """Waits for the names that synced files have got later, after an fsync(2) of a directory."""

    def is_exposed(self, attr: Attr) -> bool:
        """Returns whether only this node has the version of a closed file, and another place is to get it."""

    @property
    def callers(self) -> Callers: ...


class _MergingCatalog(SharedCatalog, Merges, Protocol):
    changes: Changes


class Vfs:
    """The filesystem of one node. Errors are FsError with the errno of the system call.

    - *cache* loads contents that are not in the arena; None if all files are only here.
    - *virtual_xattrs* shows and controls the uploads; None if there are none.
    - *copies*: None if all files are only here.
    - *key_checks* refuses names that the object store cannot store; None without an object store.
    - *fences* refuses the changes of processes that another node has replaced; None without a cluster.
    - *syncs*: None if no file can survive this node.
    """

    def __init__(
        self,
        index: Index,
        catalog: Catalog,
        open_files: OpenFiles,
        fault: Fault = no_fault,
        cache: CacheManager | None = None,
        virtual_xattrs: VirtualXattrs | None = None,
        copies: CopyChecks | None = None,
        key_checks: KeyChecks | None = None,
        fences: Fences | None = None,
        syncs: Syncs | None = None,
    ) -> None:
        self._syncs = syncs
        self._moves = None if syncs is None else Moves(index, open_files, syncs.callers)
        self.fences = fences
        self.index = index
        self._key_checks = key_checks
        self.catalog = catalog
        # the same catalog if other nodes change it too
        self.shared = cast("_MergingCatalog", catalog) if catalog.is_shared else None
        # without a cluster it learns of no writer, and so records nothing
        self.changes = Changes(index, open_files) if self.shared is None else self.shared.changes
        self.open_files = open_files
        self.arena = open_files.arena
        self._cache = cache
        self.virtual_xattrs = virtual_xattrs or VirtualXattrs(index, open_files, None, None)
        self._copies = copies
        self._written = written = WrittenFiles(index, open_files, catalog)
        self.unclosed = UnclosedFiles(
            index, open_files, written, self, has_copies=cache is not None
        )
        self.previews = Previews(index, open_files, self)
        self.snapshots = OpenSnapshots(index, open_files, written, self)
        leaks = None if cache is None else LeakedSaves(index, open_files, catalog, written)
        self.writing = Writing(index, open_files, self, leaks, self.shared)
        self._orphans = Orphans(index, open_files, fault)
        self._listings: OrderedDict[tuple[int, int], tuple[int, list[DirEntry]]] = OrderedDict()
        self._finishing: dict[trio.Event, Attr] = {}  # new versions that are being recorded
        # files that a lock is filling with a newer version, and whether that has failed
        self.half_copied: dict[int, bool] = {}
        self.locked_by_writer: set[int] = set()  # the end of the lock publishes them

    # recovery

    def recover(self, handles: Iterable[tuple[int, int]], *, fresh_mount: bool) -> None:
        """Takes over from a dead worker. *handles*: the opens that are still granted, as (file handle, count).

        After a *fresh_mount* nothing is open and the kernel has no cached attributes. Descriptors that outlived the
        last mount may have written to backing files, so all of them are checked.
        """
        self.open_files.adopt(handles)
        self.unclosed.recover()
        self.writing.recover(fresh_mount=fresh_mount)
        if self.shared is not None:
            self.changes.recover()
            for ino in self.open_files.writing_inodes():
                if (attr := self.index.attr(ino)) and is_unclosed(self.index, attr):
                    self.previews.watch(ino)
        if self._moves is not None:
            for attr in filter(None, map(self.index.attr, self.open_files.writing_inodes())):
                self._moves.recover(attr)
        if fresh_mount:
            self.index.forget_ops()
            self._rescan_backing_files()
        self._orphans.recover()

    def _rescan_backing_files(self) -> None:
        """Updates the index from the backing files, and removes those that no inode needs."""
        known = set()
        changed = []
        for attr in self.index.regular_files():
            if not attr.cached:  # an existing backing file is an old, partial cache
                continue
            known.add(attr.ino)
            if attr.ino in self.changes.left:
                continue  # a merge needs the version that its writers have begun with
            try:
                now = self.open_files.observe(attr)
            except FileNotFoundError:
                if attr.nlink:
                    log.error(
                        "the backing file of inode %d is missing from the cache; reads fail with EIO",
                        attr.ino,
                    )
                continue
            if now != attr:
                bytes_changed = (now.size, now.mtime_ns) != (attr.size, attr.mtime_ns)
                changed.append(now._replace(version=attr.version + bytes_changed))
        with self.index.transaction():
            for attr in changed:
                self.index.set_attr(attr)
        for ino in self.arena.inodes():
            if ino not in known:
                self.arena.remove(ino)

    # attributes

    def getattr(self, ino: int) -> Attr:
        """Returns the current attributes, also while the file is being written."""
        attr = self.index.attr(ino)
        if attr is None or not attr.nlink:
            # a process may be in a directory that another node has moved
            moved = self.index.current_attr(ino)
            if moved is not None and stat.S_ISDIR(moved.mode):
                return moved._replace(ino=ino)
        if attr is None:
            raise FsError(errno.ESTALE)  # the kernel then looks up the path again
        return self._current(attr)

    def with_links(self, attr: Attr) -> Attr:
        """Gives an open file that another node has rewritten the link count of the new version: it was not deleted."""
        current = None if attr.nlink else self.index.current_attr(attr.ino)
        return attr if current is None else attr._replace(nlink=current.nlink)

    def _attr_with_contents(self, ino: int) -> Attr:
        """Returns the attributes like getattr, but raises ESTALE for a file whose contents were freed.

        The file was deleted or replaced between the kernel's path lookup and this request. On ESTALE the kernel
        looks up the path again and finds the new file.
        """
        attr = self.getattr(ino)
        if self.is_freed(attr):
            raise FsError(errno.ESTALE)
        return attr

    def _current(self, attr: Attr) -> Attr:
        may_change = self.open_files.has_writers(attr.ino) or attr.ino in self.open_files.outside
        if not attr.cached or not may_change:
            return attr
        now = self.open_files.observe(attr)
        written = (now.size, now.mtime_ns) != (attr.size, attr.mtime_ns)
        if written and self.open_files.drops_privileges(attr.ino):
            # the kernel caches this result, so clearing the bits at close would be too late
            return now._replace(mode=_mode_without_privileges(now.mode))
        return now

    async def lookup(self, parent: int, name: bytes, request: int = 0) -> Attr | None:
        """Returns the attributes of a directory entry, or None. *request*: the kernel's number of this request."""
        require_length(name)
        attr = await self.catalog.lookup(parent, name, request)
        return None if attr is None else self._current(attr)

    async def setattr(self, ino: int, change: Change, op: Op) -> Attr:
        """Implements chmod, chown, truncate and utimens, in any combination."""
        await self._keep_order(self.index.attr(ino), op)
        if change.size != 0:
            await self._before_change(self.index.attr(ino), op)
        attr = self._attr_with_contents(ino)
        if change.size and attr.cached and self._copies is not None:  # truncate(2) needs no open
            await self._copies.check_contents(attr, os.O_WRONLY)
            attr = self._attr_with_contents(ino)
        self._notice_change(before := attr)
        if change.size is not None:
            attr = await self._prepare_change(attr, truncates=change.size == 0)
            self._admit_writer(ino, op)
            queued = self.arena.reclaimer.queued
            self._save_version(attr, truncates=change.size == 0)
            old_size = attr.size
            if change.size > old_size:
                self._written.note_sized(ino)
            attr = await self._shrink(attr, change.size)
            attr = self._truncate(attr, change.size)
            self._note_writer(ino, None)
            kind = StepKind.RESIZE if change.size else StepKind.EMPTY
            self.changes.add(ino, Step(kind, old_size, change.size))
            if op.uid:
                attr = self._without_privileges(attr)
        if change.mode is not None:
            attr = attr._replace(mode=stat.S_IFMT(attr.mode) | change.mode & MODE_BITS)
        if change.uid is not None or change.gid is not None or change == Change():
            # an empty change is chown(-1, -1) or a request to drop suid; the filesystem has to implement both
            attr = self._chown(attr, change)
        if change.atime_ns is not None or change.mtime_ns is not None:
            attr = self._set_times(attr, change)
        attr = attr._replace(ctime_ns=self.arena.now_ns())
        if change.size is not None:
            self.open_files.note_truncate(ino)
        if change.size is None or self.shared is None:
            await self.catalog.set_attr(attr)
        else:
            await self._set_attr_as_writer(attr)
        if change.size is not None:
            self.open_files.note_new_version(attr)
            await self._wait_freed(queued, op)
        elif self._moves and await self._moves.ends_with_time(before, change.mtime_ns, op):
            await self._sync(ino, is_move=True)
        return attr

    async def _before_change(self, attr: Attr | None, op: Op) -> None:
        if self._copies is not None and attr is not None and not op.resent:
            await self._copies.before_change(attr)

    async def _keep_order(
        self, attr: Attr | None, op: Op | None = None, destination: tuple[int, bytes] | None = None
    ) -> None:
        """Precedes each change that other nodes see. Without *op*, the owner of the file makes it."""
        if self.shared is not None and self._copies is not None and (user := op or attr):
            await self.writing.publish_closed()
            await self._copies.keep_order(attr.ino if attr else 0, user.uid, destination)
        if self.fences is not None and op is not None:
            self.fences.require_unfenced(op)

    def _admit_writer(self, ino: int, op: Op) -> None:
        """Precedes the first change of a file's contents, without a suspension in between. Raises FsError EIO."""
        if self.fences is not None:
            self.fences.note_writer(ino, op)

    def _notice_change(self, current: Attr) -> None:
        """Notes that the contents have changed, before new attributes hide it.

        setattr stores the current size and times in the index. Without this note, the next close would see no
        difference and start no new version.
        """
        recorded = self.index.attr(current.ino)
        if (
            recorded is not None
            and recorded is not current
            and self.open_files.is_open(current.ino)
        ):
            before = recorded.size, recorded.mtime_ns, recorded.blocks
            if before != (current.size, current.mtime_ns, current.blocks):
                self.open_files.note_change(current.ino)
            is_written = before[:2] != (current.size, current.mtime_ns)
            if is_written and not self.changes.sees_writes(current.ino):
                self.changes.add(current.ino, Step(StepKind.NOTICE))

    def _note_writer(self, ino: int, flags: int | None) -> None:
        if self.shared is not None:
            self.changes.note_open(ino, flags)

    async def _set_attr_as_writer(self, attr: Attr) -> None:
        """Stores the attributes of a truncated file while it counts as open for writing.

        Its contents have already changed. Until the catalog has recorded that, no other node's version may replace
        them.
        """
        self.open_files.note_open(attr.ino, os.O_WRONLY)
        try:
            if attr.size:  # like a close, it must not undo the edit of another node
                self.open_files.note_truncate(attr.ino)
            if self.open_files.is_unfinished(attr.ino):
                await self.catalog.set_attr(attr)
            else:
                async with self.changes.publishing(attr.ino):
                    await self.catalog.set_attr(attr)
            await self._finish_truncation(attr.ino)
        finally:
            if self.open_files.note_release(attr.ino | FH_WRITABLE):
                self.handle_last_close(attr.ino)

    async def _prepare_change(self, attr: Attr, *, truncates: bool, appends: bool = False) -> Attr:
        """Waits until the contents can be changed: they are in the arena, and no held version shares them."""
        ino, held = attr.ino, self.open_files.pins.held
        while True:
            if not attr.cached and not truncates:
                attr = await self._download(ino)
            if self.shared is not None and (truncates or not appends):
                self.shared.hold_for_readers(ino)
            if truncates and not self.open_files.is_open(ino) and self._leaves_backing_file(ino):
                return attr
            if self.arena.places.is_lent(data_name(ino)):
                await self.arena.places.take_back(ino)
                attr = self._attr_with_contents(ino)
                continue
            if not held.of_file(ino):
                self.arena.note_change(ino)
                return attr
            await held.copy_away(ino)
            attr = self._attr_with_contents(ino)

    def _leaves_backing_file(self, ino: int) -> bool:
        """Returns whether a closed file that is emptied gets a new backing file."""
        return bool(self.open_files.pins.held.of_file(ino)) or self.arena.is_on_disk(ino)

    def _save_version(self, attr: Attr, *, truncates: bool, appends: bool = False) -> None:
        """Saves contents that are being uploaded, or read by other nodes, before the file is changed."""
        if self.shared is not None:
            self.shared.save_version(attr)
        if truncates:
            is_open = self.open_files.is_open(attr.ino)
            self.open_files.pins.before_truncate(attr.ino, is_open=is_open)
            self._written.note_emptied(attr)
        elif not appends:
            self.open_files.pins.before_write(attr.ino)

    async def _shrink(self, attr: Attr, size: int) -> Attr:
        """Does the slow part of `_truncate` in a thread, if there is one. Returns the attributes afterwards.

        Meanwhile the file counts as being written, so that its contents are not taken for the recorded version.
        """
        ino, reclaimer = attr.ino, self.arena.reclaimer
        if not stat.S_ISREG(attr.mode) or not attr.cached:
            return attr
        is_on_disk = self.arena.is_on_disk(ino)
        if not (is_on_disk or reclaimer.is_slow_to_truncate(self.arena.stat(ino), size)):
            return attr
        self.open_files.note_open(ino, os.O_WRONLY)
        try:
            self.open_files.note_truncate(ino)
            with self.arena.changing(ino), self.arena.opened(ino) as fd:
                await reclaimer.shrink(fd, size)
            self.open_files.pins.before_truncate(ino, is_open=True)  # those that began meanwhile
        finally:
            if self.open_files.is_left_unfinished(ino):  # no other writer will flush it
                self.open_files.note_flush(ino)
            if self.open_files.note_release(ino | FH_WRITABLE):
                self.handle_last_close(ino)
        return self._attr_with_contents(ino)

    async def _wait_freed(self, queued: int, op: Op) -> None:
        """Waits for the memory that an executed request has freed. *queued*: the reclaimer's count before it."""
        if self.arena.reclaimer.queued != queued:
            with self.index.keeping_op(op.op_id):
                await self.arena.reclaimer.wait()

    def _truncate(self, attr: Attr, size: int) -> Attr:
        if not stat.S_ISREG(attr.mode):
            raise FsError(errno.EINVAL)
        if attr.cached:
            status = self.arena.truncate(attr.ino, size)
        else:
            assert size == 0  # setattr has downloaded the file otherwise
            status = self._start_empty(attr.ino)
        return with_backing_status(attr, status)._replace(
            version=self._next_version(attr), cached=1
        )

    def _start_empty(self, ino: int) -> os.stat_result:
        """Gives a file that is not in the arena an empty backing file, in place of its downloaded blocks."""
        if self._cache is not None:
            self._cache.fetcher.drop(ino)
        self.arena.remove(ino)  # a dead worker may have left a partial backing file
        return self.arena.create(ino)

    def _next_version(self, attr: Attr) -> int:
        if self.shared is not None:
            unrecorded = (each.version for each in self._finishing.values() if each.ino == attr.ino)
            return self.shared.next_version(max([attr.version, *unrecorded]))
        return attr.version + 1

    def _chown(self, attr: Attr, change: Change) -> Attr:
        uid = attr.uid if change.uid is None else change.uid
        gid = attr.gid if change.gid is None else change.gid
        attr = attr._replace(uid=uid, gid=gid)
        if stat.S_ISDIR(attr.mode) or change.mode is not None:
            return attr
        return self._without_privileges(attr)

    def _without_privileges(self, attr: Attr) -> Attr:
        self.index.delete_xattr(attr.ino, CAPABILITY_XATTR)
        return attr._replace(mode=_mode_without_privileges(attr.mode))

    def _set_times(self, attr: Attr, change: Change) -> Attr:
        atime_ns = attr.atime_ns if change.atime_ns is None else change.atime_ns
        mtime_ns = attr.mtime_ns if change.mtime_ns is None else change.mtime_ns
        if stat.S_ISREG(attr.mode) and attr.cached:
            self.open_files.set_times(attr.ino, atime_ns, mtime_ns)
        return attr._replace(atime_ns=atime_ns, mtime_ns=mtime_ns)

    # names

    def _new_attr(self, parent: int, mode: int, op: Op, rdev: int = 0, size: int = 0) -> Attr:
        directory = self.index.current_attr(parent)
        if directory is None or directory.nlink == 0:
            if self.shared is not None:
                self.shared.directory_to_change(parent)  # another one may have its name by now
            raise not_found("the directory has been removed")
        gid = op.gid
        if directory.mode & stat.S_ISGID:
            gid = directory.gid
            if stat.S_ISDIR(mode):
                mode |= stat.S_ISGID
        return Attr(0, mode, 1, op.uid, gid, rdev, size, 0, 0, 0, 0, 0)

    def _create_backing_file(self, ino: int) -> int:
        return self.arena.create(ino).st_ctime_ns

    async def admit_name(
        self, parent: int, name: bytes, op: Op, *, is_directory: bool = False
    ) -> None:
        """Prepares the catalog for a new name, and checks it. Create the name next, without suspending in between."""
        require_length(name)
        require_unreserved((parent, name), op.uid)
        if name.startswith(b"/"):  # O_TMPFILE has no name
            return
        await self.catalog.prepare_name(parent, name, op)
        if self._key_checks is not None:
            try:
                self._key_checks.check_name(parent, name, is_directory=is_directory)
            except FsError:
                if not await self._was_executed(op):
                    raise

    async def _was_executed(self, op: Op) -> bool:
        """Returns whether an earlier worker has executed a request. Its result then stands."""
        await self.catalog.load_op_result(op)
        return op.resent and self.index.recorded_op(op.op_id) is not None

    async def _create_entry(
        self, parent: int, name: bytes, new: Attr, op: Op, target: bytes | None = None
    ) -> Attr:
        await self._keep_order(None, op)
        await self.admit_name(parent, name, op, is_directory=stat.S_ISDIR(new.mode))
        is_file = stat.S_ISREG(new.mode)
        inserted = self._create_backing_file if is_file else lambda ino: self.arena.now_ns()
        return await self.catalog.make(parent, name, new, target, inserted, op)

    async def mknod(self, parent: int, name: bytes, mode: int, rdev: int, op: Op) -> Attr:
        """Creates a regular file, FIFO, socket or (inert) device node."""
        new = self._new_attr(parent, mode, op, rdev)
        # no close will follow, so its first version is already complete
        return await self._create_entry(parent, name, new._replace(version=1), op)

    async def mkdir(self, parent: int, name: bytes, mode: int, op: Op) -> Attr:
        """Creates a directory. It inherits group and sgid from a parent that has sgid."""
        return await self._create_entry(
            parent, name, self._new_attr(parent, mode | stat.S_IFDIR, op), op
        )

    async def symlink(self, parent: int, name: bytes, target: bytes, op: Op) -> Attr:
        """Creates a symbolic link. *target* is stored byte for byte."""
        if len(target) > SYMLINK_MAX_BYTES:
            raise FsError(errno.ENAMETOOLONG)
        new = self._new_attr(parent, stat.S_IFLNK | 0o777, op, size=len(target))
        return await self._create_entry(parent, name, new, op, target)

    def readlink(self, ino: int) -> bytes:
        target = self.index.target(ino)
        if target is None:
            raise FsError(errno.EINVAL)
        return target

    async def link(self, ino: int, parent: int, name: bytes, op: Op) -> Attr:
        """Adds a name to an inode, also to an open one that has none (O_TMPFILE)."""
        await self._keep_order(self.index.attr(ino), op)
        await self._before_change(self.index.attr(ino), op)
        await self.admit_name(parent, name, op)
        attr = await self.catalog.link(ino, parent, name, self.arena.now_ns(), op)
        attr = self._current(attr)
        if self._syncs is not None and op.op_id:
            await self._syncs.after_naming(attr)
        return attr

    async def unlink(self, parent: int, name: bytes, op: Op) -> None:
        """Removes a name. If it was the last one and the file is not open, the memory is free on return."""
        await self._keep_order(self.index.child(parent, name), op)
        queued = self.arena.reclaimer.queued
        attr = await self.catalog.unlink(parent, name, self.arena.now_ns(), op)
        self.on_name_removed(attr)
        await self._wait_freed(queued, op)
        if self._syncs is not None and op.op_id:
            await self._syncs.after_unlink(parent, name)

    async def rmdir(self, parent: int, name: bytes, op: Op) -> None:
        await self._keep_order(None, op)
        attr = await self.catalog.rmdir(parent, name, self.arena.now_ns(), op)
        self.on_name_removed(attr)

    async def rename(
        self, source: tuple[int, bytes], destination: tuple[int, bytes], flags: int, op: Op
    ) -> None:
        """Moves a name atomically, with everything below it. Supports RENAME_NOREPLACE and RENAME_EXCHANGE."""
        require_length(destination[1])
        require_rename_flags(flags)
        require_unreserved(destination, op.uid)
        if flags & RENAME_EXCHANGE:
            require_unreserved(source, op.uid)
        await self._keep_order(self.index.child(*source), op, destination)
        await self._before_change(self.index.child(*source), op)
        if self.shared is not None and (moved := self.index.child(*source)):
            await self._end_preview(moved)
        now_ns = self.arena.now_ns()
        await self.catalog.prepare_rename(source, destination, flags, op)
        if self._key_checks is not None:
            try:
                self._key_checks.check_rename(source, destination, flags)
            except FsError:
                if not await self._was_executed(op):
                    raise
        queued = self.arena.reclaimer.queued
        replaced = await self.catalog.rename(source, destination, flags, now_ns, op)
        self.on_name_removed(replaced)
        if self._copies is not None:
            self._copies.after_rename(source, destination)
        await self._wait_freed(queued, op)
        if self._syncs is not None and op.op_id and (moved := self.index.child(*destination)):
            await self._syncs.after_naming(moved)

    def on_name_removed(self, attr: Attr | None) -> None:
        """Frees an inode whose last name was removed, unless it is open."""
        if attr is None or attr.nlink:
            return
        if not self.open_files.is_open(attr.ino):
            self._free(attr.ino)
        elif self._cache is not None and not attr.cached:
            # a log that still has its name has only grown, and its writer keeps serving this version
            is_large_log = attr.size > SMALL_LOG_BYTES and self.unclosed.is_log(attr.ino)
            if not is_large_log:
                self._cache.fetcher.on_unlink(attr.ino)

    def _free(self, ino: int) -> None:
        self._written.note_closed(ino, is_deleted=True)
        if self.shared is not None:
            self.shared.hold_for_readers(ino)
        if self._cache is not None:
            self._cache.fetcher.drop(ino)
        self._orphans.add(ino)

    async def _download(self, ino: int) -> Attr:
        """Downloads all contents into the arena and returns the attributes. Raises FsError EIO, ENOSPC or ESTALE."""
        if self._cache is None:
            raise FsError(
                errno.EIO,
                f"inode {ino} is only in a store: mount with --durable to read it",
            )
        with self.keeping_open(ino):
            await self._cache.fetcher.ensure_cached(ino)
            if self.shared is not None and not self.open_files.has_writers(ino):
                await self.shared.note_base(self.getattr(ino))
        return self._attr_with_contents(ino)

    def sweep(self) -> None:
        self._orphans.sweep()

    # opens

    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, op: Op
    ) -> tuple[int, Attr]:
        """Creates a regular file and opens it. Returns the file handle and the attributes."""
        await self.arena.wait_before_open(flags)
        new = self._new_attr(parent, stat.S_IFREG | mode & MODE_BITS, op)
        writable = flags & os.O_ACCMODE != os.O_RDONLY
        if not writable:  # no writer will close it, so its first version is already complete
            new = new._replace(version=1)
        try:
            if self.shared is None or flags & os.O_EXCL or not writable:
                attr = await self._create_entry(parent, name, new, op)
            else:
                await self.admit_name(parent, name, op)
                if self.fences is not None:
                    self.fences.require_unfenced(op)
                inserted = self._create_backing_file
                attr = await self.shared.create(parent, name, new, inserted, op)
        except FsError as error:
            if error.errno != errno.EEXIST or flags & os.O_EXCL or self.shared is None:
                raise
            # another node created it first: on ESTALE the kernel looks up the path again and opens that file
            raise FsError(errno.ESTALE) from None
        if not attr.cached:  # a resent request; another node has written to the file since
            attr = await self._download(attr.ino)
        if writable:
            self._admit_writer(attr.ino, op)
            self.unclosed.note_writer(attr, flags)
            self._written.note_open(attr)
            self._note_writer(attr.ino, flags)
            if self.shared is not None and not attr.version:
                self.previews.watch(attr.ino)
            if flags & os.O_TRUNC and not flags & os.O_EXCL and not attr.size:
                self.changes.add(attr.ino, Step(StepKind.EMPTY))
        self.open_files.note_open(attr.ino, flags)
        if self._copies is not None and may_be_database(name, flags):
            with contextlib.suppress(FsError):  # its first lock or close tries again
                await self._copies.share(attr.ino)
        fh = await self._writable_handle(attr.ino, op) if writable else attr.ino | FH_CACHED
        return fh, self.with_links(self._current(self.index.attr(attr.ino) or attr))

    async def open(self, ino: int, flags: int, op: Op) -> int:
        """Opens a regular file and returns the handle.

        A file that is not in the arena is downloaded now if it is opened for writing. For reading, blocks are
        downloaded on demand, unless readahead would fetch all of them.
        """
        if flags & os.O_ACCMODE != os.O_RDONLY and not flags & os.O_TRUNC:
            await self._before_change(self.index.attr(ino), op)
        if flags & os.O_TRUNC or not self.arena.is_on_disk(ino):
            return await self._open(ino, flags, op)
        self._attr_with_contents(ino)
        with self.keeping_open(ino):  # its check takes a while, and it may be replaced meanwhile
            self.open_files.checked.append(ino)
            try:
                return await self._open(ino, flags, op)
            finally:
                self.open_files.checked.remove(ino)

    async def _open(self, ino: int, flags: int, op: Op) -> int:
        writable = flags & os.O_ACCMODE != os.O_RDONLY
        if writable:
            if not _only_appends(flags):
                await self.writing.publish_closed()
            await self.arena.wait_before_open(flags)
        attr = self._attr_with_contents(ino)
        if self._copies is not None and not flags & os.O_TRUNC and not self.writing.keeps_open(ino):
            await self._copies.check_contents(attr, flags)
            if self.shared is None and self.arena.disk is not None:
                attr = self._attr_with_contents(ino)
        if self.shared is not None:
            await self.shared.open_file(attr, op.op_id)
            attr = self._attr_with_contents(ino)
        if not attr.cached and not writable and self._cache is not None:
            attr = self._cache.fetcher.before_open(attr)
        if not attr.cached:
            if not writable and attr.size:
                with self.keeping_open(ino):
                    await self.hold_version(attr)
                    is_loaded = self._cache and await self._cache.fetcher.load_at_open(attr)
                    self.open_files.note_open(ino, flags)
                return ino | FH_CACHED if is_loaded else ino
            if not flags & os.O_TRUNC:
                with self.keeping_open(ino):  # another node may rewrite it meanwhile
                    return await self._open_contents(await self._download_to_edit(attr), flags, op)
        return await self._open_contents(attr, flags, op)

    async def _download_to_edit(self, attr: Attr) -> Attr:
        """Raises ESTALE if another node has replaced and freed this version, so that the kernel opens the new one."""
        try:
            await self.hold_version(attr)
            return await self._download(attr.ino)
        except FsError as error:
            if error.errno == errno.EIO and self.index.node_ids.current(attr.ino) != attr.ino:
                raise FsError(errno.ESTALE) from error
            raise

    async def hold_version(self, attr: Attr) -> None:
        """Tells the nodes that have an open file's version to keep it until it is downloaded."""
        if self._cache is not None and attr.size and not attr.cached:
            await self._cache.fetcher.on_open(attr)

    async def _open_contents(self, attr: Attr, flags: int, op: Op) -> int:
        """Opens a file whose contents are in the arena, or are about to be truncated."""
        ino, writable = attr.ino, flags & os.O_ACCMODE != os.O_RDONLY
        if writable:
            # the versions of a log stay readable as prefixes
            appends = bool(flags & os.O_APPEND) and self.unclosed.is_log(ino)
            attr = await self._prepare_change(
                attr, truncates=bool(flags & os.O_TRUNC), appends=appends
            )
            self._admit_writer(ino, op)
        drops_privileges = writable and self._has_privileges(attr, op)
        if writable:
            self.unclosed.note_writer(attr, flags)
            self._written.note_open(attr)
            self._note_writer(ino, flags)
        if writable and (flags & os.O_TRUNC or ino not in self.open_files.logs):
            self._save_version(
                attr, truncates=bool(flags & os.O_TRUNC), appends=bool(flags & os.O_APPEND)
            )
        may_be_mapped = self.open_files.count_writers(ino) and self.open_files.may_be_mapped(ino)
        self.open_files.note_open(ino, flags, drop_privileges=drops_privileges)
        if writable and not flags & (os.O_TRUNC | os.O_APPEND) and self.changes.is_hidden(ino):
            await self._prepare_hidden_edit(ino, may_be_mapped=bool(may_be_mapped))
        if flags & os.O_TRUNC and writable:
            try:
                await self._truncate_at_open(self._current(attr), op)
                if attr.size >= LARGE_BYTES:  # it may have got a new backing file
                    await self.arena.reclaimer.wait()
            except FsError:  # the kernel sends no release
                if self.open_files.note_release(ino | FH_CACHED | FH_WRITABLE):
                    self.handle_last_close(ino)
                raise
        if self._moves is not None and not writable:
            self._moves.note_reader(attr, op)
        return await self._writable_handle(ino, op) if writable else ino | FH_CACHED

    async def _prepare_hidden_edit(self, ino: int, *, may_be_mapped: bool) -> None:
        """Keeps the published contents of a file whose new writer cannot get the plain lane."""
        self.changes.want_base(ino)
        await self.wait_finished(ino)
        recorded = self.index.attr(ino)
        if recorded is None or self.open_files.has_unsaved_bytes(recorded):
            return
        await self.changes.take_base(ino, may_copy=not may_be_mapped)

    async def _writable_handle(self, ino: int, op: Op) -> int:
        """Frees space for a file that was opened for writing, and returns its handle.

        Errors are only logged: the open has succeeded.
        """
        if self._cache is not None:
            try:
                if not self.writing.keeps_open(ino):
                    await self._cache.admission.make_room_for_writer(ino)
                if self.open_files.writer_flags(ino) & os.O_DSYNC:  # its writes send no request
                    await self._written.note_synced(ino)
                if self._moves is not None:
                    await self._moves.note_writer(ino, op)
            except Exception:
                log.exception("cannot free space for writing to inode %d", ino)
        return ino | FH_CACHED | FH_WRITABLE

    async def _truncate_at_open(self, attr: Attr, op: Op) -> None:
        attr = self._truncate(await self._shrink(attr, 0), 0)
        self.changes.add(attr.ino, Step(StepKind.EMPTY))
        self.open_files.note_truncate(attr.ino)
        await self.catalog.set_attr(self._without_privileges(attr) if op.uid else attr)

    def _has_privileges(self, attr: Attr, op: Op) -> bool:
        if op.uid and attr.mode & (stat.S_ISUID | stat.S_ISGID):
            return True
        return self.index.xattr(attr.ino, CAPABILITY_XATTR) is not None

    async def flush(self, fh: int) -> None:
        """Handles close(2) of one descriptor: the contents get a new version if they have changed."""
        if fh & FH_WRITABLE:
            ino = fh & FH_INO_MASK
            is_hidden = self._syncs is not None and self._syncs.callers.uses_passthrough(ino)
            if self._moves is not None and await self._moves.ends_with_close(ino):
                await self._sync(ino, is_move=True)
            elif is_hidden and await self._written.may_have_hidden_msync(ino):
                await self._sync(ino, is_move=False)
            elif not await self._close_without_version(ino):
                await self._note_usage(ino, is_sync=False)
                await self._flush(ino)
            await self.snapshots.wait_in_sync(ino)

    async def _close_without_version(self, ino: int) -> bool:
        """Leaves the new lines of a log for a later version, if this node has the right to it. Raises FsError."""
        if self.shared is None or self._copies is None or ino not in self.open_files.logs:
            return False
        attr, flags = self.index.attr(ino), self.open_files.writer_flags(ino)
        if attr is None or not (_only_appends(flags) and self.changes.only_appends(ino)):
            return False
        is_shared = ino in self.locked_by_writer or FileUse.SYNCED in usage_of(self.index, ino)
        if is_shared or self.changes.is_emptied(ino):
            return False
        await self._copies.keep_order(ino, attr.uid, None)
        await self._check_written(ino)
        if not self.shared.note_append(ino):
            return False
        self.writing.note_closed_log(ino)
        return True

    async def flush_open(self, ino: int) -> None:
        """Gives the contents of an open file a new version if they have changed, while its program goes on."""
        if (attr := self.index.attr(ino)) is not None:
            self._written.before_unasked_version(attr)
        await self._flush(ino)

    async def _flush(self, ino: int) -> None:
        await self._keep_order(self.index.attr(ino))
        await self._check_written(ino)
        await self._finish_version(ino, mapped=False)

    async def publish_preview(self, ino: int) -> None:
        """Shows other nodes the contents of a new file, which still counts as not closed (fs.posix.previews)."""
        before = self.index.attr(ino)
        await self._keep_order(before)
        await self._check_written(ino)
        await self.wait_finished(ino)
        now = self.index.attr(ino)
        if not (
            before and now and now.version == before.version and self.open_files.has_writers(ino)
        ):
            return  # a close or an fsync was faster
        await self._finish_version(ino, mapped=False, as_preview=True)
        if (
            (now := self.index.attr(ino))
            and is_preview(self.index, now)
            and self.shared is not None
        ):
            self.shared.save_version(now)  # its writer may go on while other nodes read it
            self.open_files.note_change(ino)  # it is as unsaved as before

    async def _end_preview(self, attr: Attr) -> None:
        """Gives a file a real version before its rename, so that the store gets it in place of the old one."""
        if attr.ino in self.open_files.previews:
            await self.wait_finished(attr.ino)
        now = self.index.attr(attr.ino)
        if now and self.open_files.has_writers(now.ino) and is_preview(self.index, now):
            await self._flush(now.ino)

    async def finish_unseen_sync(self, ino: int) -> None:
        """Gives a version to bytes that a program may have synced without a request: by O_SYNC, or by msync(2)."""
        await self.wait_finished(ino)
        if (attr := self.index.attr(ino)) is not None and self.open_files.has_writers(ino):
            await self._written.find_stores(attr)
            await self._check_written(ino)
            await self._finish_version(ino, mapped=False)

    async def _note_usage(self, ino: int, *, is_sync: bool) -> None:
        if self._cache is not None and (attr := self.index.attr(ino)) is not None:
            await self._written.before_version(attr, is_sync=is_sync)

    async def fsync(self, fh: int) -> None:
        """Completes the current version, and waits until it survives this node."""
        await self._sync(fh & FH_INO_MASK, is_move=False, is_writer=bool(fh & FH_WRITABLE))

    async def write_through(self, ino: int) -> None:
        """Like an fsync, but waits until programs outside the mount can read the file."""
        await self._sync(ino, is_move=True)
        if self._syncs is not None:
            await self._syncs.wait_for_store(self.index.node_ids.current(ino))

    async def fsync_directory(self) -> None:
        if self._syncs is not None:
            await self._syncs.wait_for_names()

    def is_unstored_copy(self, attr: Attr) -> bool:
        """Returns whether a stat of a file may end a move, so that the kernel must not cache its attributes."""
        if self._moves is None or attr.ino not in self._moves.copied:
            return False
        if not self._may_wait(attr):
            del self._moves.copied[attr.ino]
        return attr.ino in self._moves.copied

    def _may_wait(self, attr: Attr) -> bool:
        """Returns whether an fsync of a file may have to wait."""
        if self._syncs is None or not (attr.nlink and attr.cached):
            return False
        if self.open_files.has_writers(attr.ino):
            return True
        return not self._written.is_stored(attr) and self._syncs.is_exposed(attr)

    async def before_syncfs(self, op: Op) -> None:
        """Syncs the files of this node, if a request is the open of `sync -f`."""
        if self._moves is not None and await self._moves.syncs_filesystem(op):
            known = in_slices(list(self.index.regular_files()))
            files = [attr.ino async for attr in known if self._may_wait(attr)]
            await for_each(files, partial(self._sync, is_move=False), SYNCS_AT_ONCE)
            await self.fsync_directory()

    async def before_stat(self, attr: Attr, op: Op) -> None:
        if self._moves and self.is_unstored_copy(attr) and await self._moves.is_by_mover(op):
            await self._sync(attr.ino, is_move=True)

    async def _sync(self, ino: int, *, is_move: bool, is_writer: bool = False) -> None:
        if (attr := self.index.attr(ino)) is not None and stat.S_ISREG(attr.mode):
            await self._note_usage(ino, is_sync=True)
        if is_writer or self.open_files.has_writers(ino):  # any descriptor syncs all writes
            await self._keep_order(self.index.attr(ino))
            await self._check_written(ino)
            # stores through a mapping do not change the mtime, but must be replicated or uploaded too
            mapped = self._copies is not None and self.open_files.may_be_mapped(ino)
            before = self.index.attr(ino)
            with self.open_files.syncing(ino):
                await self._finish_version(ino, mapped=mapped)
            if self.index.attr(ino) != before:
                ino = self.index.node_ids.current(ino)  # it may have been merged
        if self._syncs is not None:
            with self._written.waiting_for_copy(ino):
                await self._syncs.wait(ino, is_move=is_move)
        await self.snapshots.wait_in_sync(ino)

    async def release(self, fh: int) -> None:
        """Handles the end of one open, after all its descriptors are closed."""
        await self.writing.release(fh)

    def on_written(self, ino: int) -> None:
        if not self.open_files.count_writers(ino):
            self.changes.end(ino)
            if self._moves is not None:
                self._moves.note_written(ino)
            if self.fences is not None:
                self.fences.forget_writers(ino)
        if self._copies is not None:
            self._copies.note_written(ino)

    async def finish_open(self, ino: int, *, is_mapped: bool) -> None:
        """Records the changes of a writer. *is_mapped*: stores get their version later, when the mapping ends."""
        is_in_ram = not self.arena.is_on_disk(ino)
        with contextlib.suppress(EditRefused):  # it is reported, and no retry can succeed
            if is_in_ram or await self.open_files.sync_at_release(self.index.attr(ino)):
                await self._finish_version(
                    ino, mapped=not is_mapped and self.open_files.may_be_mapped(ino)
                )
            await self._finish_truncation(ino)

    async def _finish_truncation(self, ino: int) -> None:
        """Starts a new version if the file was truncated during its last writer's close."""
        while self.open_files.is_left_unfinished(ino):
            await self._finish_version(ino, mapped=False)

    def handle_last_close(self, ino: int) -> None:
        self._written.note_closed(ino, is_deleted=False)
        self.changes.end(ino)
        self.changes.fenced.discard(ino)
        attr = self.index.attr(ino)
        if attr is None:
            return
        if attr.nlink == 0:
            self._free(ino)
        elif not attr.cached and self._cache is not None:
            self._cache.fetcher.on_last_close(ino)

    async def _finish_version(self, ino: int, *, mapped: bool, as_preview: bool = False) -> None:
        """Gives the contents a new version if they have changed. *mapped*: they may have, without a new mtime."""
        while ino in self.open_files.previews:  # it must not arrive after the version of a close
            await self.wait_finished(ino)
        noticed = self.open_files.note_flush(ino)
        recorded = self.index.attr(ino)
        if recorded is None or ino in self.half_copied or ino in self.open_files.shared_memory:
            return
        try:
            attr = self.open_files.observe(recorded)
        except FileNotFoundError:
            return
        changed = noticed or (attr.size, attr.mtime_ns) != (recorded.size, recorded.mtime_ns)
        changed |= self.changes.is_changed(ino)
        mapped = (mapped or self.open_files.was_cut(ino)) and not self.changes.sees_writes(ino)
        if (
            not changed
            and not mapped
            and attr.blocks == recorded.blocks
            and not is_unclosed(self.index, recorded)
            and self.catalog.is_published(recorded)
        ):
            return
        if changed and self.open_files.drops_privileges(ino):
            attr = self._without_privileges(attr)
        if changed and self.shared is not None and ino not in self.locked_by_writer:
            self.open_files.note_cut(attr)
        self.open_files.logs.note_version(recorded)
        attr = attr._replace(version=self._next_version(recorded))
        self._finishing[finished := trio.Event()] = attr
        if as_preview:
            self.open_files.previews[ino] = attr.version
        elif attr.size:
            self.previews.forget(ino)
        try:
            await self._record_version(attr)
        except OSError:
            if changed:
                self.open_files.note_change(ino)  # the next flush or the release tries again
            raise
        finally:
            if as_preview:
                del self.open_files.previews[ino]
            del self._finishing[finished]
            finished.set()
        self.open_files.note_new_version(attr)

    async def _record_version(self, attr: Attr) -> None:
        if self.shared is None or self._copies is None:
            await self.catalog.set_attr(attr)
            return
        async with self.changes.publishing(attr.ino):
            is_overtaken = True
            with contextlib.suppress(EditOvertaken):
                await self.shared.set_contents(attr)
                is_overtaken = False
            if is_overtaken:
                await self._copies.reconcile(attr.ino)
        # other ranks open a sized file while its creator fills it, and merge with a version whose editor goes on
        goes_on = self.open_files.is_syncing(attr.ino) or self.open_files.may_be_mapped(attr.ino)
        goes_on &= self.changes.needs_plain_lane(attr.ino)
        if (goes_on or attr.size > attr.blocks * BLOCK_BYTES) and self.index.names(attr.ino):
            self.shared.save_version(attr)

    async def make_room(self, ino: int, size_bytes: int) -> None:
        """Waits until the worker can fill an empty file. Raises FsError ENOSPC."""
        if self._cache is not None and size_bytes:
            admission = self._cache.admission
            deadline_s = trio.current_time() + admission.full_wait_s
            has_room = admission.try_reserve(ino, size_bytes)
            if not (has_room or await admission.wait_for_space(ino, size_bytes, deadline_s)):
                raise FsError(errno.ENOSPC, f"no room for {size_bytes} bytes")

    # open files under a lock (fs.posix.locked_files)

    def is_finishing(self, ino: int) -> bool:
        return any(each.ino == ino for each in self._finishing.values())

    async def wait_finished(self, ino: int) -> None:
        """Returns when no new version of a file is being recorded."""
        while running := [event for event, each in self._finishing.items() if each.ino == ino]:
            await running[0].wait()

    @contextlib.contextmanager
    def keeping_open(self, ino: int) -> Iterator[None]:
        """Keeps a file from being evicted, freed, or replaced by another node's version."""
        self.open_files.note_open(ino, os.O_RDONLY)
        try:
            yield
        finally:
            if self.open_files.note_release(ino):
                self.handle_last_close(ino)

    async def cached_attr(self, ino: int) -> Attr:
        """Returns the attributes of a file when it is in the arena. Raises FsError EIO, ENOSPC or ESTALE."""
        attr = self._attr_with_contents(ino)
        return attr if attr.cached else await self._download(ino)

    async def read_head(self, attr: Attr, size_bytes: int) -> bytes:
        """Returns the first bytes of a regular file, without downloading all of it. Raises OSError."""
        with self.keeping_open(attr.ino):
            if self._cache is not None and attr.size and not attr.cached:
                await self.hold_version(attr)
                if found := await self._cache.fetcher.fetch_range(attr.ino, 0, size_bytes):
                    return os.pread(found.fd, found.length, 0)
            return self.arena.read(attr.ino, size_bytes) if attr.size else b""

    async def prepare_overwrite(self, ino: int, *, is_newest: bool) -> None:
        """Saves the contents of an open file for uploads and holds. *is_newest*: other nodes may read them too."""
        attr = self.getattr(ino)
        if attr.cached:
            attr = await self._prepare_change(attr, truncates=False)
            if is_newest:
                self._save_version(attr, truncates=False)
            else:
                self.open_files.pins.before_write(ino)

    def is_freed(self, attr: Attr) -> bool:
        """Returns whether only the row of a regular file is left."""
        return stat.S_ISREG(attr.mode) and not attr.nlink and not self._orphans.has_bytes(attr.ino)

    def require_backing_file(self, ino: int) -> None:
        """Gives an open file that is not in the arena an empty backing file. The caller fills it."""
        if not self.getattr(ino).cached:
            self._start_empty(ino)
            with self.index.transaction():
                self.index.set_cached(ino, 1, 0)

    async def _check_written(self, ino: int) -> None:
        """Raises FsError EIO if a file lacks bytes that were written to it, or is fenced."""
        if ino in self.changes.fenced:
            raise LockLost
        if self._cache is not None:
            self._cache.admission.note_flush(ino)
            await self.arena.places.sync(data_name(ino))
        if self.half_copied.get(ino):
            raise FsError(errno.EIO, f"inode {ino} has only a part of a newer version")

    # directories

    async def readdir(self, ino: int, after_cookie: int) -> list[DirEntry]:
        """Returns a limited number of entries after a cookie, none at the end. See readdir_stopped."""
        changes, entries = self._listings.pop((ino, after_cookie), (-1, []))
        if changes != self.index.changes:
            entries = await self.catalog.entries(ino, after_cookie, LISTING_ENTRIES)
        if self.shared is not None:
            self.shared.note_listing(ino, entries)
        writing = self.open_files.has_writers
        return [
            entry._replace(attr=self._current(entry.attr)) if writing(entry.attr.ino) else entry
            for entry in entries
        ]

    def readdir_stopped(self, ino: int, rest: list[DirEntry], after_cookie: int) -> None:
        """Keeps the entries that did not fit into the reader's buffer for its next call at *after_cookie*.

        They are used only if nothing at all has changed meanwhile, because the kernel caches the attributes in a
        listing.
        """
        if rest:
            self._listings[ino, after_cookie] = self.index.changes, rest
            while len(self._listings) > LISTINGS_KEPT:
                self._listings.popitem(last=False)

    def parent(self, ino: int) -> Attr:
        """Returns the parent of a directory. The parent of the root is the root."""
        return self.getattr(self.index.parent(ino))

    # space and extended attributes

    async def space(self) -> SpaceUse:
        """Returns the space for statfs, in which copies that can be evicted count as free."""
        if self._cache is None:
            return self.arena.total_space()
        return await self._cache.space_for_writers()

    def files(self, uid: int) -> tuple[int, int]:
        """Returns, for statfs, the number of inodes and how many more *uid* can create."""
        return sum(use.files for use in self.index.use()), self.index.files_left(uid)

    async def refresh_xattrs(self, ino: int, name: bytes = b"") -> None:
        """Asks other nodes for changes, before extended attributes are read. *name*: the only one that is needed."""
        if self.shared is not None:
            await self.shared.refresh_listed(ino)
        if name.startswith(VIRTUAL_XATTRS):
            await self.writing.catch_up()
            await self.virtual_xattrs.look_up([ino])

    async def directory_state(self, ino: int) -> bytes | None:
        """Returns user.ckptfs.state of a directory; None for other inodes. Raises FsError."""
        if not stat.S_ISDIR(self.getattr(ino).mode):
            return None
        await self.writing.catch_up()
        return await self.virtual_xattrs.of_directory(self.catalog, ino)

    def getxattr(self, ino: int, name: bytes, op: Op) -> bytes:
        """Returns the value of an extended attribute; ENODATA if there is none.

        pyfuse3 also calls this for a setxattr with XATTR_CREATE or XATTR_REPLACE. If such a request was
        executed before and is sent again, the result is the same as the first time: the attribute exists only if it
        was replaced.
        """
        _require_xattr_namespace(name)
        if name.startswith(VIRTUAL_XATTRS):
            virtual = self.virtual_xattrs.get(self.getattr(ino), name)
            if virtual is not None:
                return virtual
        value = self.index.xattr(ino, name)
        created_before = op.resent and (self.index.recorded_op(op.op_id) or 0) < 0
        if value is None and name == SELINUX_XATTR:
            # after ENODATA, `ls -l` would ask again for every file
            raise FsError(errno.EOPNOTSUPP, "the file has no SELinux label")
        if value is None or created_before:
            raise FsError(errno.ENODATA)
        return value

    def listxattr(self, ino: int, op: Op) -> list[bytes]:
        """Returns the names of extended attributes. Only root sees trusted ones."""
        hidden = USAGE_XATTR, PREVIEW_XATTR
        names = [name for name in self.index.xattr_names(ino) if name not in hidden]
        return [name for name in names if op.uid == 0 or not name.startswith(b"trusted.")]

    async def setxattr(self, ino: int, name: bytes, value: bytes, op: Op) -> None:
        _require_xattr_namespace(name)
        if name.startswith(VIRTUAL_XATTRS) and not await self.virtual_xattrs.before_set(
            self.getattr(ino), name, value
        ):
            return
        await self.catalog.set_xattr(ino, name, value, self.arena.now_ns(), op)
        self.virtual_xattrs.after_change(ino, name, value)

    async def removexattr(self, ino: int, name: bytes, op: Op) -> None:
        """Removes an extended attribute; ENODATA if there is none."""
        _require_xattr_namespace(name)
        self.virtual_xattrs.before_remove(name)
        await self.catalog.set_xattr(ino, name, None, self.arena.now_ns(), op)
        self.virtual_xattrs.after_change(ino, name, None)
