"""Publishes an edit that another node has overtaken: merged with the newest version (fs.posix.slices), or in conflict.

Invariants:
- The union gets a node id of its own. Open descriptors keep their bytes, and are merged again if they write on.
- It replaces only the version that it was made from. Nodes take turns, but only to save downloads.
- The node with the right to a log waits for no turn, because the node whose turn it is waits for that right.
- In a conflict, the version that loses is copied below .ckptfs-aside first.
"""

import contextlib
import errno
import logging
import math
import os
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from typing import NoReturn
from weakref import WeakValueDictionary

import trio

from fs.cache.arena import data_name
from fs.cache.open_files import Stamp
from fs.checkpoints.aside import CONFLICT, folder_name
from fs.errors import FsError
from fs.metadata.catalog import EditOvertaken, EditRefused, LockLost
from fs.metadata.paths import ObjectKeys
from fs.posix.changes import decode
from fs.posix.lock_rights import Need, Right, Rights
from fs.posix.slices import (
    Conflict,
    OutdatedRewrite,
    copy_range,
    copy_sparse,
    is_equal,
    merge,
    merge_last_slice,
)
from fs.posix.vfs import Vfs
from fs.storage.checksums import hash_file
from fs.syscalls import memfd_create
from fs.threads import run_in_thread
from fs.types import ROOT_INO, Attr, Change, InodeNumber, Op
from replicator.cluster.locks.files import ClusterFiles
from replicator.cluster.locks.upkeep import MERGES
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.closes import Publication, decide_close
from replicator.cluster.names.model.content_versions import arena_of
from replicator.cluster.names.old_versions.lost_lines import TWO_EDITORS
from replicator.tree import FileTree

log = logging.getLogger("ckptfs.cluster")

WAIT_S, RETRY_S = (
    300.0,
    0.2,
)  # for the turn, and then for a version whose other writers still change it
MAX_ASIDE, COUNTED_S = 8, 3600.0  # versions of one file


class Merger:
    """Reconciles the edits of this node. *is_live* returns whether an arena is a member of the cluster."""

    def __init__(
        self,
        vfs: Vfs,
        metadata: ClusterMetadata,
        files: ClusterFiles,
        rights: Rights,
        tree: FileTree,
        is_live: Callable[[int], bool],
    ) -> None:
        self._vfs = vfs
        self._index = vfs.index
        self._arena = vfs.arena
        self._open_files = vfs.open_files
        self._catalog = metadata.catalog
        self._inodes = metadata.inodes
        self._bases = metadata.inodes.bases
        self._edits = metadata.catalog.edits
        self._changes = vfs.changes
        self._files = files
        self._rights = rights
        self._log_rights = metadata.rights
        self._tree = tree
        self._is_live = is_live
        self._busy: WeakValueDictionary[InodeNumber, trio.Lock] = WeakValueDictionary()
        self._set_aside: Counter[InodeNumber] = Counter()
        self._counted_since_s = -math.inf
        self._refused_as: dict[int, Stamp | None] = {}  # open node ids, at their last copy

    async def reconcile(self, node: int) -> None:
        """Publishes the contents of a node id. Raises FsError, and EditRefused after a conflict."""
        if self._edits.refused_at(self._vfs.getattr(node)) is not None:
            await self._refuse(node)
        if not await self._join(node):
            await self._catalog.set_attr(self._next_version(node))
        elif self._open_files.was_shared_memory(node):
            await self._files.read_record(node)
            self._note_merged(self._observe(node))  # its next user fills it anew
        else:
            if not (self._changes.sees_writes(node) or self._is_appended(node)):
                self._changes.want_base(node)
            async with (
                self._turn(self._inodes.ino(node)),
                self._changes.renewing_base(node) as next_base_fd,
            ):
                left_s = WAIT_S  # a wait for etcd or another node does not count
                while not await self._try(node, next_base_fd):
                    if (left_s := left_s - RETRY_S) < 0:
                        log.error("cannot merge inode %d yet: another node keeps writing it", node)
                        raise FsError(errno.EIO)
                    await trio.sleep(RETRY_S)

    async def _join(self, node: int) -> bool:
        """Makes a new file an edit of the one that has its name. Returns False if its creator may not edit that."""
        if self._inodes.is_unpublished(node):
            try:
                await self._files.share(node)
            except FsError as error:
                if error.errno != errno.EACCES:
                    raise
                return False
            if self._index.node_ids.current(node) == node:
                return True  # the name has become free
            with self._index.transaction():
                self._index.set_attr(self._vfs.getattr(node)._replace(size=0, version=0))
                self._inodes.note_published(node)
        return True

    @contextlib.asynccontextmanager
    async def _turn(self, number: InodeNumber) -> AsyncIterator[None]:
        async with self._busy.setdefault(number, trio.Lock()):
            right = Right(self._rights, number, MERGES, lambda: Need.WRITE)
            try:
                with trio.move_on_after(WAIT_S), contextlib.suppress(FsError):
                    while self._is_live(self._inodes.me.arena):  # a claim needs a lease
                        if self._log_rights.may_hold(number):
                            break
                        if not (delay_s := await right.ask(Need.WRITE, patience_s=math.inf)):
                            break
                        await trio.sleep(delay_s)
                yield
            finally:
                await right.give_up(is_needed=False)

    def _observe(self, node: int) -> Attr:
        return self._open_files.observe(self._vfs.getattr(node))

    def _next_version(self, node: int) -> Attr:
        attr = self._observe(node)
        return attr._replace(version=self._catalog.next_version(attr.version))

    async def _try(self, node: int, next_base_fd: int | None) -> bool:
        """Returns False if the newest version has changed meanwhile, or is changing."""
        await self._files.read_record(node)
        with contextlib.suppress(EditOvertaken):  # another descriptor may have settled the matter
            await self._catalog.set_contents(self._next_version(node))
            return True
        recorded, newest = self._index.attr(node), self._index.current_attr(node)
        rival = self._inodes.cache.published(self._inodes.ino(node))
        if recorded is not None and self._edits.refused_at(recorded) is not None:
            await self._refuse(node)
        if recorded is None or newest is None or rival is None:
            return False
        close = self._edits.describe(recorded, self._observe(node), rival)
        with self._vfs.keeping_open(newest.ino):
            try:
                await self._vfs.hold_version(newest)
                await self._vfs.cached_attr(newest.ino)
            except FsError as error:
                if decide_close(close) is Publication.MERGE:
                    if error.errno == errno.ENOSPC:
                        raise
                    if close.is_log:
                        await self._restore_log(newest.ino)
                    if self._is_live(arena_of(newest.version)):
                        return False
                await self._files.read_record(node)
                if self._index.node_ids.current(node) != newest.ino:
                    return False  # its successor can be kept aside
            if decide_close(close) is Publication.MERGE:
                try:
                    await self._merge(node, newest.ino, next_base_fd)
                    return True
                except EditOvertaken:
                    return False
                except Conflict as conflict:
                    log.warning("conflict: cannot merge inode %d: %s", node, conflict)
                    close = close._replace(has_merge_failed=True)
            if decide_close(close) is Publication.REFUSE:
                await self._refuse(node)
            if close.is_log:
                await self._catalog.set_attr(self._next_version(node))  # reports the lost lines
            else:
                await self._displace(node, newest.ino)
        return node not in self._changes.fenced  # meanwhile; the next try reports it

    async def _restore_log(self, node: int) -> None:
        """Opens a log that cannot be read. That brings back its newest copy, or follows the store."""
        with contextlib.suppress(FsError):
            await self._vfs.release(await self._vfs.open(node, os.O_RDONLY, Op(0, 0)))

    # merging

    async def _merge(self, node: int, newest_node: int, next_base_fd: int | None) -> None:
        """Publishes the union of an edit and the newest version. Raises Conflict, EditOvertaken, OSError."""
        base, edit, newest = (
            self._base_of(node),
            self._observe(node),
            self._vfs.getattr(newest_node),
        )
        if node == newest_node or not newest.cached:
            raise Conflict("the other node's version cannot be read")
        if self._is_appended(newest_node):  # its writers will add their own ends
            newest = newest._replace(size=self._base_of(newest_node).size)
        has_given_mtime = self._open_files.stamp(node) != (edit.size, edit.mtime_ns)
        added_bytes = edit.size - base.size if self._is_appended(node) else 0
        async with self._new_node(newest, max(edit.size, newest.size + added_bytes)) as target:
            with self._arena.changing(target), self._arena.opened(target) as target_fd:
                has_news = await self._fill(target_fd, base, edit, newest, next_base_fd)
            if has_news or self._open_files.has_writers(newest.ino):
                await self._arena.places.sync(data_name(target))
                # by this mtime, the next worker tells the union from its two sources
                mtime_ns = max(self._arena.now_ns(), edit.mtime_ns + 1, newest.mtime_ns + 1)
                self._arena.set_times(target, edit.atime_ns, mtime_ns)
                if node in self._open_files.logs:
                    self._open_files.logs.add(target)
                elif self._changes.has_editors(node):
                    self._changes.note_open(target, os.O_WRONLY)
                union = self._next_version(target)
                if added_bytes:  # ranges can be merged twice
                    self._inodes.unions.note_publishing(union, edit._replace(version=base.version))
                await self._catalog.set_contents(union)
                if has_given_mtime:
                    await self._vfs.setattr(target, Change(mtime_ns=edit.mtime_ns), Op(0, 0))
            self._note_merged(edit._replace(version=base.version))

    async def _fill(
        self, target_fd: int, base: Attr, edit: Attr, newest: Attr, next_base_fd: int | None
    ) -> bool:
        """Writes the union to an empty file. Returns whether it differs from the newest version."""
        node, steps = edit.ino, self._changes.steps(edit.ino)
        with (
            self._arena.opened(node, os.O_RDONLY) as edit_fd,
            self._arena.opened(newest.ino, os.O_RDONLY) as newest_fd,
        ):
            await run_in_thread(copy_sparse, newest_fd, target_fd, newest.size)
            if self._is_appended(node):
                tail = base.size, edit.size, newest.size - base.size
                return await run_in_thread(copy_range, edit_fd, target_fd, *tail)
            try:
                if self._changes.is_emptied(node) and not self._changes.sees_writes(node):
                    return await run_in_thread(merge_last_slice, edit_fd, target_fd)
                with self._contents_of(base) as base_fd:
                    return await run_in_thread(
                        lambda: merge(decode(steps), edit_fd, target_fd, base_fd, next_base_fd)
                    )
            except Conflict as conflict:
                if await run_in_thread(is_equal, edit_fd, newest_fd):
                    os.ftruncate(target_fd, newest.size)
                    await run_in_thread(copy_range, newest_fd, target_fd, 0, newest.size)
                    return False
                if isinstance(conflict, OutdatedRewrite):
                    await self._keep_aside(newest.ino)
                    self._inodes.lost_lines.report_changes(self._inodes.ino(node), TWO_EDITORS)
                elif not await self._has_bytes_of(base, newest_fd):
                    raise
            os.ftruncate(target_fd, edit.size)
            await run_in_thread(copy_range, edit_fd, target_fd, 0, edit.size)
            return True

    @contextlib.contextmanager
    def _contents_of(self, base: Attr) -> Iterator[int | None]:
        """Yields the contents before an edit; None if the worker has seen its writes. Raises Conflict."""
        with self._changes.base(base.ino) as fd:
            if self._changes.sees_writes(base.ino):
                yield None
            elif fd is not None:
                yield fd
            elif not base.size:
                with open(memfd_create("empty"), "rb") as empty:
                    yield empty.fileno()
            else:
                raise Conflict("it was written with passthrough, so the ranges are unknown")

    async def _has_bytes_of(self, base: Attr, fd: int) -> bool:
        """Returns whether a newer version was only closed again. Earlier releases and passthrough publish such."""
        known = await self._bases.of(base) if os.fstat(fd).st_size == base.size else []
        with contextlib.suppress(EOFError):
            return bool(known) and (await run_in_thread(hash_file, fd, base.size))[0] == known[0]
        return False

    def _is_appended(self, node: int) -> bool:
        if self._edits.adds_lines(node):
            return True
        is_continued = self._changes.only_appends(node) and not self._changes.is_emptied(node)
        return is_continued and not self._open_files.may_hide_stores(node)

    def _base_of(self, node: int) -> Attr:
        return self._edits.base_of(self._index.attr(node) or self._vfs.getattr(node))

    @contextlib.asynccontextmanager
    async def _new_node(self, newest: Attr, size_bytes: int) -> AsyncIterator[int]:
        """Yields a node id with an empty backing file, which counts as an edit of *newest*."""
        number, node_ids = self._inodes.ino(newest.ino), self._index.node_ids
        record = self._inodes.cache.published(number)
        is_own = record is not None and arena_of(record.version) == self._inodes.me.arena
        # a worker that has died after its transaction leaves a version that no node id has
        is_current = node_ids.node(number) == newest.ino
        version = record.version if record and is_own and is_current else newest.version
        with self._inodes.transaction(1):
            node, current = self._index.next_ino(), node_ids.node(number)
            self._index.insert_inode(
                newest._replace(ino=node, nlink=0, version=version), ROOT_INO, None
            )
            node_ids.replace(number, node)
            node_ids.replace(number, current)
            self._arena.create(node)
            self._inodes.unions.begin(node)
        with self._vfs.keeping_open(node):
            try:
                await self._vfs.make_room(node, size_bytes)
                yield node
            finally:
                self._inodes.unions.end(node)

    def _note_merged(self, edit: Attr) -> None:
        """Makes the contents *edit* the base of further changes."""
        with self._index.transaction():
            self._index.set_attr(edit)
            self._inodes.note_published(edit.ino)
        self._edits.note_published(edit.ino)

    # conflicts

    async def _refuse(self, node: int) -> NoReturn:
        """Keeps an edit aside, and again if its writers have gone on. Raises EditRefused."""
        is_open, stamp = self._open_files.is_open, self._open_files.stamp(node)
        self._refused_as = {ino: old for ino, old in self._refused_as.items() if is_open(ino)}
        is_fenced = node in self._changes.fenced
        if self._refused_as.get(node) != stamp and (self._observe(node).size or not is_fenced):
            self._refused_as[node] = stamp
            await self._keep_aside(node)
        if is_fenced:
            raise LockLost
        await self._catalog.refuse_edit(node)
        raise EditRefused

    async def _displace(self, node: int, newest: int) -> None:
        """Replaces the newest version as a whole, and keeps it aside unless it is the same. Raises FsError."""
        is_same = False
        if node != newest and self._vfs.getattr(newest).cached:
            with (
                self._arena.opened(node, os.O_RDONLY) as own_fd,
                self._arena.opened(newest, os.O_RDONLY) as newest_fd,
            ):
                is_same = await run_in_thread(is_equal, own_fd, newest_fd)
        if not is_same:
            await self._keep_aside(newest)
            self._inodes.lost_lines.report_changes(self._inodes.ino(node), TWO_EDITORS)
        await self._catalog.set_attr(self._next_version(node))

    async def _keep_aside(self, node: int) -> None:
        number = self._inodes.ino(node)
        key = next(iter(ObjectKeys(self._index).current_keys(node)), None)
        if key is None:
            return
        if trio.current_time() > self._counted_since_s + COUNTED_S:
            self._set_aside, self._counted_since_s = Counter(), trio.current_time()
        self._set_aside[number] += 1
        folder = folder_name(self._tree.now_ns(), CONFLICT)
        try:
            if self._set_aside[number] > MAX_ASIDE:
                raise FsError(errno.EDQUOT, f"{MAX_ASIDE} were moved to .ckptfs-aside in this hour")
            if not self._vfs.getattr(node).cached:
                raise FsError(errno.EIO, "it cannot be read")
            await self._tree.copy_aside(folder, key, self._observe(node))
        except OSError as error:
            log.error("conflict: cannot keep the other version of %s: %s", key, error)
        else:
            log.warning("conflict: the other version of %s is in %s", key, folder)
