"""Refuses the changes that a directory store would refuse.

In a user namespace, the mount must show all files as the job's, so the kernel permits too much.

Invariants:
- A file or directory of the job's user costs at most one question to the store, and a new one costs none.
- A call waits at most ANSWER_S for the store. An upload never destroys a protected file, and reports it.
- A refusal follows a new answer of the store, if there is one.
"""

import contextlib
import errno
import logging
import os
import stat
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable

import trio

from fs.checkpoints.kinds import LOG, kind_of
from fs.errors import FsError
from fs.posix.vfs import Vfs
from fs.storage.base import ForeignRights, PlainDirectory, StoreError
from fs.threads import run_in_thread
from fs.types import ROOT_INO, Attr, Change, Op
from fs.writers.recording import Place, RecordingVfs
from mount.node.core import Core
from replicator.writeback.others.store_watch import INTERVAL_S

log = logging.getLogger("ckptfs.discovery")

ANSWER_S = 1.0
THREADS = 4
MAX_REMEMBERED = 1 << 16
NOW_NS = 10**9  # the kernel passes "now" like any other time


class GuardedVfs(RecordingVfs):
    """Asks *store* before a change of another user's file or directory."""

    def __init__(
        self,
        vfs: Vfs,
        open_file: Callable[[int, int, Op], Awaitable[int]],
        core: Core,
        store: PlainDirectory,
    ) -> None:
        super().__init__(vfs, open_file, core.paths, core.own_files.entries, core.kernel.writer_of)
        self._core = core
        self._store = store
        self._known: OrderedDict[int, tuple[ForeignRights | None, float]] = OrderedDict()
        self._vacated: set[str | None] = set()  # names of removed directories that were closed
        self._silent_until_s = 0.0
        self._limiter = trio.CapacityLimiter(THREADS)

    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, op: Op
    ) -> tuple[int, Attr]:
        await self._require_writable(parent)
        fh, attr = await super().create(parent, name, mode, flags, op)
        self._remember(attr.ino, None)
        return fh, attr

    async def mkdir(self, parent: int, name: bytes, mode: int, op: Op) -> Attr:
        await self._require_writable(parent)
        await self._require_free(parent, name)
        attr = await super().mkdir(parent, name, mode, op)
        self._remember(attr.ino, None)
        return attr

    async def symlink(self, parent: int, name: bytes, target: bytes, op: Op) -> Attr:
        await self._require_writable(parent)
        return await super().symlink(parent, name, target, op)

    async def link(self, ino: int, parent: int, name: bytes, op: Op) -> Attr:
        await self._require_writable(parent)
        return await super().link(ino, parent, name, op)

    async def unlink(self, parent: int, name: bytes, op: Op) -> None:
        await self._require_removable(parent, name)
        await super().unlink(parent, name, op)

    async def rmdir(self, parent: int, name: bytes, op: Op) -> None:
        await self._require_removable(parent, name)
        await super().rmdir(parent, name, op)

    async def rename(self, source: Place, destination: Place, flags: int, op: Op) -> None:
        await self._require_removable(*source)
        await self._require_removable(*destination)
        await self._require_free(*destination)
        moved = self._index.child(*source)
        if moved is not None and stat.S_ISDIR(moved.mode) and source[0] != destination[0]:
            await self._require_writable(moved.ino)  # its ".." changes
        await super().rename(source, destination, flags, op)

    async def open(self, ino: int, flags: int, op: Op) -> int:
        if flags & (os.O_ACCMODE | os.O_TRUNC):
            is_append = flags & (os.O_APPEND | os.O_TRUNC) == os.O_APPEND
            await self._require_storable(ino, is_append=is_append)
        return await super().open(ino, flags, op)

    async def setattr(self, ino: int, change: Change, op: Op) -> Attr:
        times_ns = {change.atime_ns, change.mtime_ns}
        is_touch = all(at is not None and abs(time.time_ns() - at) < NOW_NS for at in times_ns)
        if change.size is not None:
            await self._require_storable(ino, is_append=False)
        elif is_touch:
            await self._require_writable(ino)
        elif change != Change() and await self._foreign(ino):
            raise FsError(errno.EPERM)
        return await super().setattr(ino, change, op)

    async def _require_writable(self, ino: int) -> ForeignRights | None:
        rights = await self._foreign(ino, suffices=lambda known: known.is_writable)
        if rights is not None and not rights.is_writable:
            raise FsError(errno.EACCES)
        return rights

    async def _require_removable(self, parent: int, name: bytes) -> None:
        directory = await self._require_writable(parent)
        is_sticky = directory is not None and directory.mode & stat.S_ISVTX
        attr = self._index.child(parent, name)
        if attr is None or not (is_sticky or stat.S_ISDIR(attr.mode)):
            return
        if (rights := await self._foreign(attr.ino)) and is_sticky:
            raise FsError(errno.EPERM)
        if rights and not rights.is_writable:
            self._vacated.add(self._paths.key(parent, name))

    async def _require_free(self, parent: int, name: bytes) -> None:
        """An upload would use the closed directory of another user that the store still has under a name."""
        if not self._vacated or (key := self._paths.key(parent, name)) not in self._vacated:
            return
        rights = None
        with trio.move_on_after(ANSWER_S), contextlib.suppress(StoreError):
            rights = await self._rights_at(key or "")
        if rights is not None and not rights.is_writable:
            log.warning("the store still has %r of another user; run `ckptfs wait` first", key)
            raise FsError(errno.EACCES)
        self._vacated.discard(key)

    async def _require_storable(self, ino: int, *, is_append: bool) -> None:
        """Only a log grows in place. The upload of any other file replaces it."""
        if (rights := await self._foreign(ino)) is None:
            return
        if not rights.is_writable:
            raise FsError(errno.EACCES)
        for key in self._paths.current_keys(ino):
            if not (rights.is_replaceable or (is_append and kind_of(key) is LOG)):
                log.warning(
                    "%r belongs to another user, and an upload cannot replace it with the same "
                    "rights; save under another name",
                    key,
                )
                raise FsError(errno.EACCES)

    async def _foreign(
        self, ino: int, suffices: Callable[[ForeignRights], bool] = lambda known: False
    ) -> ForeignRights | None:
        """Returns the rights to an inode that is another user's. A recent answer that *suffices* is used again."""
        now_s = trio.current_time()
        rights, since_s = self._known.get(ino, (None, now_s))
        if rights is None and ino in self._known:
            self._known.move_to_end(ino)
            return None
        is_recent = rights is not None and now_s < since_s + INTERVAL_S and suffices(rights)
        if not (is_recent or now_s < self._silent_until_s):
            with trio.move_on_after(ANSWER_S) as limit, contextlib.suppress(StoreError):
                rights = await self._ask(ino)
                self._remember(ino, rights)
            if limit.cancelled_caught:
                self._silent_until_s = trio.current_time() + INTERVAL_S
        return rights

    async def _ask(self, ino: int) -> ForeignRights | None:
        """Finds an inode in the store, where a rename or a deletion of the job may not have arrived yet."""
        if (attr := self._index.attr(ino)) is None:
            return None
        is_directory = stat.S_ISDIR(attr.mode)
        recorded = [""] if ino == ROOT_INO else [row.key for row in self._core.objects.of(ino)]
        # only the elected node has all records
        for key in (recorded or self._paths.current_keys(ino))[:1]:
            rights = await self._rights_at(key)
            if rights is not None and stat.S_IFMT(rights.mode) == stat.S_IFMT(attr.mode):
                is_same = recorded or is_directory or rights.mtime_ns == attr.mtime_ns
                return rights if is_same else None
        return None

    async def _rights_at(self, key: str) -> ForeignRights | None:
        ask = self._store.foreign_rights
        return await run_in_thread(ask, key, limiter=self._limiter, abandon_on_cancel=True)

    def _remember(self, ino: int, rights: ForeignRights | None) -> None:
        self._known[ino] = rights, trio.current_time()
        if len(self._known) > MAX_REMEMBERED:
            self._known.popitem(last=False)
