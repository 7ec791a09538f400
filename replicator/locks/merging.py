"""Publishes an edit that another node has overtaken: merged with the newest version (fs.posix.slices), or in conflict.

Invariants:
- The union gets a node id of its own. Open descriptors keep their bytes, and are merged again if they write on.
- It replaces only the version that it was made from. Nodes take turns, but only to save downloads.
- In a conflict, the version that loses is copied below .ckptfs-aside first.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import math
import os
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from weakref import WeakValueDictionary

import trio

from fs.cache.arena import data_name
from fs.checkpoints.aside import CONFLICT, folder_name
from fs.errors import FsError
from fs.keeper.tree import FileTree
from fs.metadata.catalog import EditOvertaken
from fs.metadata.paths import ObjectKeys
from fs.posix.lock_rights import Need, Right, Rights
from fs.posix.slices import merge
from fs.posix.vfs import Vfs
from fs.storage.checksums import Digests
from fs.threads import run_in_thread
from fs.types import ROOT_INO, Attr, InodeNumber
from replicator.locks.files import ClusterFiles
from replicator.metadata.bases import EMPTY
from replicator.metadata.cluster_metadata import ClusterMetadata
from replicator.metadata.lost_lines import TWO_EDITORS
from replicator.metadata.versions import arena_of

log = logging.getLogger("ckptfs.cluster")

SCOPE = ".m"  # in the queue of locks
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
        self._files = files
        self._rights = rights
        self._tree = tree
        self._is_live = is_live
        self._busy: WeakValueDictionary[InodeNumber, trio.Lock] = WeakValueDictionary()
        self._set_aside: Counter[InodeNumber] = Counter()
        self._counted_since_s = -math.inf

    async def reconcile(self, node: int) -> None:
        """Publishes the contents of a node id. Raises FsError, and ESTALE in an fsync that conflicts."""
        if not await self._join(node):
            await self._catalog.set_attr(self._next_version(node))
        elif self._open_files.was_shared_memory(node):
            await self._files.read_record(node)
            self._note_merged(self._observe(node), [])  # its next user fills it anew
        else:
            async with self._turn(self._inodes.ino(node)):
                deadline_s = trio.current_time() + WAIT_S
                while not await self._try(node):
                    if trio.current_time() > deadline_s:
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
                self._bases.note(node, 0, [EMPTY])
        return True

    @contextlib.asynccontextmanager
    async def _turn(self, number: InodeNumber) -> AsyncIterator[None]:
        async with self._busy.setdefault(number, trio.Lock()):
            right = Right(self._rights, number, SCOPE, lambda: Need.WRITE)
            try:
                with trio.move_on_after(WAIT_S), contextlib.suppress(FsError):
                    while self._is_live(self._inodes.me.arena):  # a claim needs a lease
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

    async def _try(self, node: int) -> bool:
        """Returns False if the newest version has changed meanwhile, or is changing."""
        await self._files.read_record(node)
        with contextlib.suppress(EditOvertaken):  # another descriptor may have settled the matter
            await self._catalog.set_contents(self._next_version(node))
            return True
        if (newest := self._index.current_attr(node)) is None:
            return False
        base = self._base_of(node)
        # two appends have the same offset, and are two changes even if their bytes are equal
        is_slice = newest.ino != node and not self._open_files.writer_flags(node) & os.O_APPEND
        with self._vfs.keeping_open(newest.ino):
            bases = await self._bases.of(base) if is_slice else []
            try:
                await self._vfs.hold_version(newest)
                await self._vfs.cached_attr(newest.ino)
            except FsError as error:
                if bases and error.errno == errno.ENOSPC:
                    raise
                if bases and self._is_live(arena_of(newest.version)):
                    return False
                bases = []
            try:
                if not bases or not await self._merge(base, bases, newest.ino):
                    await self._end_conflict(node, newest.ino)
            except EditOvertaken:
                return False
        return True

    # merging

    async def _merge(self, base: Attr, bases: list[Digests], newest_node: int) -> bool:
        """Publishes the union of an edit and the newest version. Returns False if they conflict. Raises OSError."""
        edit, newest = self._observe(base.ino), self._vfs.getattr(newest_node)
        async with self._new_node(newest, max(edit.size, newest.size)) as target:
            with (
                self._arena.opened(edit.ino, os.O_RDONLY) as edit_fd,
                self._arena.opened(newest.ino, os.O_RDONLY) as newest_fd,
                self._arena.changing(target),
                self._arena.opened(target) as target_fd,
            ):
                for known in bases:
                    if merged := await run_in_thread(merge, known, edit_fd, newest_fd, target_fd):
                        break
                else:
                    return False
            if merged.has_news or self._open_files.has_writers(newest.ino):
                await self._arena.places.sync(data_name(target))
                is_written = self._open_files.has_writers(newest.ino)
                earlier = await self._bases.of(self._base_of(newest.ino)) if is_written else []
                mtime_ns = max(self._arena.now_ns(), edit.mtime_ns + 1, newest.mtime_ns + 1)
                self._arena.set_times(target, edit.atime_ns, mtime_ns)
                with (
                    self._moving_base(edit.ino, bases, merged.edit),
                    self._moving_base(newest.ino, earlier, merged.newest),
                ):
                    await self._catalog.set_contents(self._next_version(target))
        self._note_merged(edit._replace(version=base.version), [merged.edit])
        return True

    def _base_of(self, node: int) -> Attr:
        recorded = self._index.attr(node) or self._vfs.getattr(node)
        return self._edits.base_of(recorded) or recorded

    @contextlib.contextmanager
    def _moving_base(self, node: int, before: list[Digests], merged: Digests) -> Iterator[None]:
        """Makes the bytes that went into a union the base of their node id, if the union is published.

        Bytes of a base count as published, so no merge carries them on. While the outcome is unknown, the older base
        therefore comes first.
        """

        def note(version: int, bases: list[Digests]) -> None:
            with self._index.transaction():
                self._bases.note(node, version, bases)

        note(version := self._base_of(node).version, [*before, merged])
        try:
            yield
        except EditOvertaken:
            note(version, before)
            raise
        note(self._base_of(node).version, [merged])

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
        with self._vfs.keeping_open(node):
            await self._vfs.make_room(node, size_bytes)
            yield node

    def _note_merged(self, edit: Attr, bases: list[Digests]) -> None:
        """Makes the contents *edit* the base of further changes."""
        with self._index.transaction():
            self._index.set_attr(edit)
            self._inodes.note_published(edit.ino)
            self._bases.note(edit.ino, edit.version, bases)
        self._edits.note_published(edit.ino)

    # conflicts

    async def _end_conflict(self, node: int, newest: int) -> None:
        """Lets the later close win, and refuses an fsync. Raises FsError."""
        number, recorded = self._inodes.ino(node), self._vfs.getattr(node)
        is_refused = self._open_files.is_syncing(node) and self._edits.base_of(recorded) is not None
        await self._keep_aside(node if is_refused else newest)
        await self._catalog.set_attr(self._next_version(node))
        self._inodes.lost_lines.report_changes(number, TWO_EDITORS)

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
                raise FsError(errno.EDQUOT, f"{MAX_ASIDE} were set aside in this hour")
            if not self._vfs.getattr(node).cached:
                raise FsError(errno.EIO, "it cannot be read")
            await self._tree.copy_aside(folder, key, self._observe(node))
        except OSError as error:
            log.error("conflict: cannot keep the other version of %s: %s", key, error)
        else:
            log.warning("conflict: the other version of %s is in %s", key, folder)
