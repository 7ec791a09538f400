"""Keeps files readable that only a directory store has, while other programs change them there.

An open also opens the file in the store. If that is no longer the recorded version, the mount follows the change at
once, and ESTALE makes the kernel look up the path again. If it changes later, reads use that descriptor.

Invariants:
- Bytes of a changed file are never cached, so they cannot reach another open, another node or an upload.
- A file that has only lost its name is verified before it is read in this way.
- A file that is in the RAM of any node costs no request when it is read. replicator.writeback.others.store_watch finds
  its changes.
- A call that changes an uploaded file compares it first, but goes on after COMPARE_S (mount.node.others.store_waits).
"""

import contextlib
import errno
import logging
import mmap
import os
import resource
import stat
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NoReturn

import trio

from fs.cache.downloads.fetcher import Fetcher
from fs.checkpoints.kinds import LOG, kind_of
from fs.errors import CkptfsError, FsError
from fs.metadata.following_catalog import FollowingCatalog
from fs.metadata.object_table import StoredObject
from fs.storage.base import ObjectInfo, ObjectMissing, OpenFile, PlainDirectory, StoreError
from fs.storage.directory.attributes import has_grown, is_plain
from fs.syscalls import memfd_create
from fs.threads import run_in_thread
from fs.types import Attr
from mount.node.coordinator import Coordinator
from mount.node.core import Core
from mount.node.others.split_saves import SplitSaves
from mount.node.others.store_updates import StoreUpdates
from mount.node.others.store_waits import StoreWaits
from mount.protocol.errors import CommandError
from mount.protocol.permissions import MOUNT_OWNER
from mount.protocol.requests import FollowRequest
from replicator.cluster.etcd import EtcdError

if TYPE_CHECKING:
    from mount.node.cluster.member import ClusterMember

log = logging.getLogger("ckptfs.discovery")

MAX_OPEN = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4
FOLLOW_S, POLL_S = 10.0, 0.1  # a key cannot be followed during its upload, or an election
REPEAT_S = 2.0  # the kernel has repeated an open by then
OPENING_S, SWEEP_S = 10.0, 1.0
NOTIFY_S = 0.1
COMPARE_S = 1.0
THREADS = 16


@dataclass
class _Open:
    """The *file* in the store behind the opens of a *version*. *is_direct*: reads use it.

    *is_checked*: the first of these reads has verified it, and has reported the change.
    """

    version: int
    file: OpenFile
    since_s: float
    is_direct: bool = False
    is_checked: bool = False
    has_shrunk: bool = False
    lock: trio.Lock = field(default_factory=trio.Lock)


class StoreOpens:
    """The open files of this node in *store*. *following*: the catalog of a read-only mount. `run` must be running."""

    def __init__(
        self,
        core: Core,
        store: PlainDirectory,
        fetcher: Fetcher,
        coordinator: Coordinator,
        cluster: ClusterMember | None,
        following: FollowingCatalog | None,
    ) -> None:
        self.updates = StoreUpdates(core, coordinator)
        self._core = core
        self._store = store
        self._fetcher = fetcher
        self._coordinator = coordinator
        self._cluster = cluster
        self._following = following
        self._waits = StoreWaits(store, core.patience.read_timeout_s)
        self._split_saves = SplitSaves(core, store, cluster)
        self._opens: dict[int, _Open] = {}
        self._refused_s: OrderedDict[str, float] = OrderedDict()  # the last ESTALE of each key
        self._limiter = trio.CapacityLimiter(THREADS)
        self._buffer_fd: int | None = None
        self._nursery: trio.Nursery | None = None
        self._overdue: set[trio.Event] = set()  # running comparisons for which no call waits

    async def run(self) -> None:
        """Runs comparisons, and closes the descriptors that are no longer needed, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            try:
                await self._sweep()
            finally:
                self._nursery = None

    async def _sweep(self) -> None:
        while True:
            await trio.sleep(SWEEP_S)
            now_s, unused = trio.current_time(), []
            for ino in list(self._opens):
                is_opening = now_s < self._opens[ino].since_s + OPENING_S
                if not (self._current(ino) and (is_opening or self._core.open_files.is_open(ino))):
                    unused.append(self._opens.pop(ino))
            while self._refused_s and next(iter(self._refused_s.values())) < now_s - REPEAT_S:
                self._refused_s.popitem(last=False)
            if unused:  # on a network filesystem, even a close can block
                await run_in_thread(unused.clear, abandon_on_cancel=True)

    def _current(self, ino: int) -> _Open | None:
        opened = self._opens.get(ino)
        attr = None if opened is None else self._core.index.attr(ino)
        is_current = opened and attr and not attr.cached and attr.version == opened.version
        return opened if is_current else None

    async def _call[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Calls the store in a thread. Raises StoreError, OSError."""
        with trio.move_on_after(self._core.patience.read_timeout_s):
            return await run_in_thread(
                function, *arguments, limiter=self._limiter, abandon_on_cancel=True
            )
        raise FsError(errno.EIO, "the store does not answer")

    # opens

    async def before_open(self, attr: Attr, flags: int) -> None:
        """Compares a file that is not in the arena with the store. Raises FsError ESTALE, EACCES."""
        if not self._core.open_files.is_open(attr.ino):
            self._opens.pop(attr.ino, None)
        deadline_s = trio.current_time() + FOLLOW_S
        while trio.current_time() < deadline_s:
            began_s = trio.current_time()
            try:
                if await self._try_open(attr, flags):
                    return
            except StoreError as error:
                code = getattr(error.__cause__, "errno", None)
                if code == errno.EACCES and self._store.is_covered:
                    raise FsError(errno.EACCES, str(error)) from None
                if code != errno.ESTALE:  # with that, NFS has just noticed a change
                    return  # the reads retry
            except FsError as error:
                if error.errno != errno.ESTALE or not self._may_append_to_newer(attr, flags):
                    raise
                return
            if self._waits.is_patient:  # the time of the store does not count
                deadline_s += trio.current_time() - began_s
            await trio.sleep(POLL_S)

    def _may_append_to_newer(self, attr: Attr, flags: int) -> bool:
        """Returns whether an open needs no second lookup. When all ranks open a log, it could change again."""
        now = self._core.index.attr(attr.ino)
        if self._cluster is None or now is None or not flags & os.O_APPEND:
            return False
        # fs.fuse.lock_requests moves the writes to the new end
        return (now.nlink, now.mode) == (attr.nlink, attr.mode) and now.size > attr.size

    async def _try_open(self, attr: Attr, flags: int) -> bool:
        """Returns False if the file has changed in the store, and the mount cannot follow that yet."""
        rows = [row for row in await self._only_copies(attr) if row.has_contents_of(attr)]
        file = None
        for row in rows:
            file = await self._open_object(row)
            is_same = file is not None and file.info.etag == row.etag
            if is_same or not self._is_followed(row):
                self._require_unchanged(attr)
                if file is not None and self._is_followed(row):
                    self._add(attr, file)
                return True
        if not rows:
            return True
        key = rows[-1].key
        # the upload puts the job's lines after those that the other program has added
        may_lag = bool(self._store.is_covered and flags & os.O_APPEND) and kind_of(key) is LOG
        may_lag = may_lag and file is not None and has_grown(rows[-1].etag, file.info.etag)
        if may_lag and key in self._refused_s:
            return True
        if file is not None and key in self._refused_s and flags & os.O_ACCMODE == os.O_RDONLY:
            # The kernel repeats an open only once, and Slurm's output may never stop growing.
            self._require_unchanged(attr)
            self._add(attr, file, is_direct=True)
            return True
        await self._follow(attr, [row.key for row in rows])
        if self._has_changed(attr):
            self._refuse(key)
        return may_lag

    def _refuse(self, key: str) -> NoReturn:
        self._refused_s.pop(key, None)
        self._refused_s[key] = trio.current_time()
        raise FsError(errno.ESTALE)

    async def _only_copies(self, attr: Attr) -> list[StoredObject]:
        """Returns the objects of a file, unless another node has it."""
        if self._cluster is not None:
            locations = self._cluster.replicas.locations
            if not (locations.live(attr.ino) or self._core.objects.copy_of(attr)):
                await locations.look_up([attr.ino])
            if locations.live(attr.ino):
                return []
        return self._core.objects.of(attr.ino)

    async def _open_object(self, row: StoredObject) -> OpenFile | None:
        with contextlib.suppress(ObjectMissing):
            file = await self._call(self._store.open_object, row.key)
            if is_plain(file.info.etag) and not is_plain(row.etag):
                with contextlib.suppress(FsError):  # a huge file: the touch counts as a change
                    await self._call(self._store.recognize, row.key, row.etag, row.mtime_ns)
                file = await self._call(self._store.open_object, row.key)
            return file
        return None

    def _is_followed(self, row: StoredObject) -> bool:
        return self._store.is_covered or is_plain(row.etag)

    def _add(self, attr: Attr, file: OpenFile, *, is_direct: bool = False) -> None:
        if self._current(attr.ino) is None and len(self._opens) < MAX_OPEN:
            self._opens[attr.ino] = _Open(attr.version, file, trio.current_time(), is_direct)
            if is_direct:
                self._fetcher.drop(attr.ino)

    def _has_changed(self, attr: Attr) -> bool:
        now = self._core.index.attr(attr.ino)
        return now is None or now.version != attr.version or now.nlink < attr.nlink

    def _require_unchanged(self, attr: Attr) -> None:
        if self._has_changed(attr):
            raise FsError(errno.ESTALE)

    async def _follow(self, attr: Attr, keys: list[str]) -> None:
        """Makes the names of a file match the store, if that is possible now."""
        index = self._core.index
        if self._following is not None:
            for parent, name in index.parents(attr.ino):
                await self._following.check_name(parent, name)
            return
        with contextlib.suppress(CommandError, EtcdError):
            for key in keys:
                await self._coordinator.ask(FollowRequest(key), user=MOUNT_OWNER)
            if self._cluster is not None and not self._cluster.catalog.is_offline:
                await self._cluster.catalog.read_inode(index.node_ids.ino(attr.ino))
                await self._cluster.replicas.locations.look_up([attr.ino])

    # changes

    async def shared_databases(self) -> list[ObjectInfo]:
        """Returns the job's latest databases whose last writer in the store is another program."""
        infos = []
        with trio.move_on_after(COMPARE_S):
            for key in list(self.updates.databases):
                with contextlib.suppress(StoreError, OSError):
                    infos.append((await self._call(self._store.open_object, key)).info)
        return [info for info in infos if is_plain(info.etag) and info.size]

    async def before_any_open(self, ino: int, flags: int) -> None:
        """Like `before_change`, for a file that the job reads in order to update it."""
        await self.updates.before_open(ino, flags)
        is_read = flags & os.O_ACCMODE == os.O_RDONLY
        if is_read and self.updates.is_updated(ino) and (attr := self._core.index.attr(ino)):
            await self.before_change(attr, is_read=True)

    async def before_change(self, attr: Attr, *, is_read: bool = False) -> None:
        """Follows a user's edit before the job builds on a file. Raises FsError ESTALE if there was one.

        Later the mount cannot follow, because the file has a pending change.
        """
        core = self._core
        if not self._store.is_covered or self._nursery is None or self._overdue:
            return
        if not stat.S_ISREG(attr.mode) or core.open_files.is_open(attr.ino):
            return  # the kernel repeats no call on a descriptor
        if attr.cached and not core.objects.copy_of(attr):
            return
        keys = core.paths.current_keys(attr.ino)
        if not keys or any(key in self._refused_s for key in keys):
            return  # the kernel repeats a call only once
        differs, done = trio.Event(), trio.Event()
        self._nursery.start_soon(self._compare, attr, keys, differs, done, is_read)
        await self._waits.wait(done, lambda: self._has_changed(attr), COMPARE_S)
        if not (done.is_set() or self._has_changed(attr)):
            self._overdue.add(done)
        if differs.is_set() and self._has_changed(attr):
            self._refuse(keys[0])

    def after_rename(self, source: tuple[int, bytes], destination: tuple[int, bytes]) -> None:
        if not self._store.is_covered or self._nursery is None:
            return
        moved = self._core.index.child(*destination)
        if moved and stat.S_ISDIR(moved.mode) and (key := self._core.paths.key(*source)):
            self._nursery.start_soon(self._split_saves.check, moved.ino, key + "/")

    async def _compare(
        self, attr: Attr, keys: list[str], differs: trio.Event, done: trio.Event, is_read: bool
    ) -> None:
        objects = self._core.objects
        try:
            if self._cluster is not None and not objects.copy_of(attr):
                await self._cluster.replicas.locations.look_up([attr.ino])
            rows = [row for row in objects.of(attr.ino) if row.has_contents_of(attr)]
            if not (rows := [row for row in rows if row.key in keys]):
                return
            for row in rows:
                if await self._call(self._is_recorded, row):
                    return
            if not is_read and any(map(self.updates.is_rewritten, keys)):
                return  # so its upload finds the conflict
            if not (self._has_changed(attr) or self._core.open_files.is_open(attr.ino)):
                differs.set()
                await self._follow(attr, [row.key for row in rows])
        except (CkptfsError, EtcdError, OSError) as error:  # the upload compares again
            log.debug("cannot compare %s with the store: %s", keys[0], error)
        finally:
            self._overdue.discard(done)
            done.set()

    def _is_recorded(self, row: StoredObject) -> bool:
        """Returns whether the store still has an object. Blocks."""
        try:
            etag = self._store.open_object(row.key).info.etag
            if is_plain(etag) and not is_plain(row.etag):
                self._store.recognize(row.key, row.etag, row.mtime_ns)
                etag = self._store.open_object(row.key).info.etag
        except ObjectMissing:
            return False
        return etag == row.etag

    # reads

    def is_direct(self, ino: int) -> bool:
        opened = self._current(ino)
        return opened is not None and opened.is_direct

    async def read(self, ino: int, offset: int, size: int) -> tuple[int, int] | None:
        """Implements fs.cache.options.CacheOwner.read_directly, after a download has failed."""
        if (opened := self._current(ino)) is None:
            return None
        async with opened.lock:
            if not opened.is_checked:
                if await self._call(opened.file.is_damaged):
                    self._opens.pop(ino, None)
                    return None
                opened.is_direct = opened.is_checked = True
                self._fetcher.drop(ino)
                await self._follow(self._fetcher.attr(ino), self._core.paths.current_keys(ino))
        data, file_bytes = await self._call(opened.file.read, offset, size)
        if self._current(ino) is not opened:
            return None  # the job has overwritten it
        attr = self._fetcher.attr(ino)
        opened.has_shrunk |= file_bytes < attr.size
        if file_bytes != attr.size and not attr.nlink:
            await self._resize(attr, file_bytes)
        elif attr.size < file_bytes and attr.size <= offset + size:
            raise FsError(errno.ESTALE)  # the kernel would cut the new contents off at the old size
        if opened.has_shrunk and len(data) < size and size > mmap.PAGESIZE:
            # Of several short answers, the kernel takes only one for the end, and fills the others with zeros.
            # After a failed readahead, it asks for one page at a time.
            raise FsError(errno.ESTALE)
        if self._buffer_fd is None:
            self._buffer_fd = memfd_create("direct read")
        os.ftruncate(self._buffer_fd, 0)
        return self._buffer_fd, os.pwrite(self._buffer_fd, data, offset)

    async def _resize(self, attr: Attr, size: int) -> None:
        """Gives an inode without a name the size of its file in the store."""
        with self._core.index.transaction():
            self._core.index.set_attr(attr._replace(size=size))
        if size < attr.size:
            return  # a short answer tells the kernel, which would ignore it after a notification
        # The kernel forgets the size at once. Then it waits for the pages of this very read.
        with trio.move_on_after(NOTIFY_S):
            await run_in_thread(
                self._core.kernel.forget_pages,
                attr.ino,
                limiter=trio.CapacityLimiter(1),
                abandon_on_cancel=True,
            )
