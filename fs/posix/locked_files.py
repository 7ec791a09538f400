"""The contents of locked files: a lock shows the newest version, and its end publishes the changes.

A descriptor keeps its backing file, and with passthrough the kernel reads that directly. If another node has written
since the open, the newest version has another node id (replicator.cluster.names.cache.inodes), and is copied
over the old one. Without a lock, the old one gets only bytes that were appended
(replicator.replicas.fallback.followed_files).

Invariants:
- Bytes that were written here and not published are never replaced.
- A copy that is not complete is never published, also after a crash (`Vfs.half_copied`).
- A file is *fenced* with its lost lock, or with its writer (fs.posix.fences). The node ids that were open for writing
  publish nothing, and their writes, closes and locks fail. Later opens get the published version under another node id.
"""

import errno
import os
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Protocol
from weakref import WeakValueDictionary

import trio
import xxhash

from fs.cache.arena import data_name
from fs.errors import FsError
from fs.metadata.catalog import LockLost
from fs.posix.slices import copy_range
from fs.posix.vfs import Vfs
from fs.syscalls import copy_file_range
from fs.threads import run_in_thread
from fs.types import FH_INO_MASK, FH_WRITABLE, Attr, InodeNumber

INLINE_BYTES = 1 << 20  # copied and compared in the event loop
ATTEMPTS = 10  # then a writer that takes no lock keeps replacing the file
CLOSE_S = 0.2  # between these attempts, if that writer is on this node
MAX_REMEMBERED = 4096  # files that were locked
TICK_S, TICKS = 0.001, 10  # before Linux 6.13, the clock of files moves every 1 to 10 ms
NOTE, FENCED = "half_copied/", "fenced/"


class SharedFiles(Protocol):
    """The files of a cluster, by node id."""

    async def share(self, node: int) -> None:
        """Gives a new file the inode number by which all nodes know it. Raises FsError."""

    async def read_record(self, node: int) -> None:
        """Finds out the newest version of a file."""

    async def is_newest(self, node: int) -> bool:
        """Returns whether no other node has published another version, or another file of that name."""

    def is_truncated(self, node: int) -> bool:
        """Returns whether a file was truncated here, and not published since."""

    def note_copy(self, source: Attr, node: int) -> None:
        """Notes that a file has the published version *source* now. Call it inside a transaction."""

    def name_of(self, number: InodeNumber) -> str:
        """Returns the name of a file, for a message."""

    def fence(self, number: InodeNumber) -> set[int]:
        """Lets the writers of a file publish nothing any more, and returns their node ids. Raises FsError."""


class LockedFiles:
    """Prepares and publishes the files of *vfs*, which belongs to a cluster."""

    def __init__(self, vfs: Vfs, shared: SharedFiles) -> None:
        self._vfs = vfs
        self._shared = shared
        self._index = vfs.index
        self._arena = vfs.arena
        self._open_files = vfs.open_files
        self._changes = vfs.changes
        self.number_of = vfs.index.node_ids.ino
        self._busy: WeakValueDictionary[int, trio.Lock] = WeakValueDictionary()
        # small files under an exclusive lock: mtime and checksum when it began
        self._seen: dict[int, tuple[int, int]] = {}
        self._mappable: set[int] = set()  # larger ones are compared when they are published
        self.locked_before: OrderedDict[InodeNumber, None] = OrderedDict()

    def note_locked(self, ino: InodeNumber) -> None:
        self.locked_before[ino] = None
        self.locked_before.move_to_end(ino)
        if len(self.locked_before) > MAX_REMEMBERED:
            self.locked_before.popitem(last=False)

    def recover(self) -> None:
        """Finds the copies that a dead worker has begun. The kernel repeats their requests."""
        query = "SELECT key FROM note WHERE key GLOB ?"
        rows = self._index.db.execute(query, (NOTE + "*",))
        self._vfs.half_copied.update((int(key.removeprefix(NOTE)), False) for (key,) in rows)
        for node in self._vfs.half_copied.keys() - self._open_files.open_inodes():
            with self._index.transaction():
                self._unmark(node)
        rows = self._index.db.execute(query, (FENCED + "*",))
        fenced = (int(key.removeprefix(FENCED)) for (key,) in rows)
        self._changes.fenced.update(filter(self._open_files.is_open, fenced))

    def fence(self, number: InodeNumber) -> None:
        """Stops the writers of a file. Raises FsError."""
        self._changes.fenced |= self._shared.fence(number)
        with self._index.transaction():
            self._index.db.execute("DELETE FROM note WHERE key GLOB ?", (FENCED + "*",))
            for node in self._changes.fenced:
                self._index.set_note(f"{FENCED}{node}", b"")

    def require_unfenced(self, node: int) -> None:
        if node in self._changes.fenced:
            raise LockLost

    async def begin(self, fh: int, *, is_exclusive: bool) -> bool:
        """Gives a descriptor the newest contents. Returns whether they were replaced. Raises FsError."""
        node = fh & FH_INO_MASK
        async with self._busy.setdefault(node, trio.Lock()):
            await self._merge_changes(node)
            is_replaced = await self._catch_up(node)
            if is_exclusive and fh & FH_WRITABLE and node not in self._vfs.locked_by_writer:
                self._vfs.locked_by_writer.add(node)
                if not self._is_behind(node):
                    self._open_files.note_lock(node)
                await self._vfs.wait_finished(node)
                if node not in self._open_files.logs:
                    await self._vfs.prepare_overwrite(node, is_newest=True)
                if self._changes.sees_writes(node):
                    pass
                elif (seen := self._look(node)) is not None:
                    self._seen[node] = seen
                else:
                    await self._wait_for_tick(node)
        return is_replaced

    async def _merge_changes(self, node: int) -> None:
        """Publishes the changes of an outdated node id, as NFS does before a lock. They would hide the newest bytes."""
        is_edited = self._changes.is_changed(node) and not self._changes.is_emptied(node)
        if is_edited and node not in self._open_files.logs and self._is_behind(node):
            await self.publish(node | FH_WRITABLE)

    def _is_behind(self, node: int) -> bool:
        own, current = self._index.attr(node), self._index.current_attr(node)
        is_older = own and current and current.nlink and own.version != current.version
        return bool(is_older) and node not in self._changes.fenced

    async def show_range(self, node: int, start: int, stop: int) -> bool:
        """Gives a range the newest contents, while other locks let writers change the rest of the node id.

        Returns whether any were replaced. Raises FsError.
        """
        async with self._busy.setdefault(node, trio.Lock()):
            if not self._is_behind(node):
                return False
            await self.publish(node | FH_WRITABLE)
            if not self._is_behind(node):
                return False
            with self._vfs.keeping_open(newest := self._index.node_ids.current(node)):
                stop = min(stop, (await self._vfs.cached_attr(newest)).size)
                with (
                    self._arena.changing(node),
                    self._arena.opened(newest, os.O_RDONLY) as source,
                    self._arena.opened(node) as own,
                    self._changes.base(node) as base,
                    trio.CancelScope(shield=True),
                ):
                    if base is not None:
                        await run_in_thread(copy_range, source, base, start, stop)
                    is_replaced = await run_in_thread(copy_range, source, own, start, stop)
        return is_replaced

    def is_locked_by_writer(self, node: int) -> bool:
        return node in self._vfs.locked_by_writer

    def may_have_dirty_pages(self, node: int) -> bool:
        """Returns whether the kernel may hold back stores of a mapping."""
        is_cached = self._changes.sees_writes(node) and self._open_files.may_be_mapped(node)
        return is_cached and self._vfs.getattr(node).size > 0

    async def load(self, node: int, *, is_edited: bool) -> None:
        """Gives a file that is being opened the newest contents. Raises FsError.

        An edit begins with published bytes only: the others may still change, or be refused.
        """
        async with self._busy.setdefault(node, trio.Lock()):
            await self._catch_up(node, only_missing=True, only_published=is_edited)

    async def _wait_for_tick(self, node: int) -> None:
        """Returns when a write would change the mtime of a file."""
        attr = self._index.attr(node)
        for _ in range(TICKS):
            if attr is None or not attr.size or self._arena.now_ns() != attr.mtime_ns:
                return
            await trio.sleep(TICK_S)

    def has_changes(self, node: int) -> bool:
        """Returns whether `publish` has anything to do."""
        self.notice_stores(node)
        attr = self._index.attr(node)
        if attr is None or self._vfs.is_finishing(node) or self._open_files.has_unsaved_bytes(attr):
            return True
        return self._changes.is_changed(node) or not self._vfs.catalog.is_published(attr)

    async def publish(self, fh: int) -> None:
        """Publishes the changes that were made through a descriptor. Raises FsError."""
        if fh & FH_WRITABLE:
            await self._vfs.wait_finished(fh & FH_INO_MASK)
            self.notice_stores(fh)
            await self._vfs.flush(fh)

    def is_cached(self, node: int) -> bool:
        attr = self._index.attr(node)
        return attr is not None and bool(attr.cached)

    def is_loaded(self, node: int) -> bool:
        return self.is_cached(node) and node not in self._vfs.half_copied

    def end(self, fh: int) -> None:
        """Notes the end of an exclusive lock."""
        self._seen.pop(fh & FH_INO_MASK, None)
        self._mappable.discard(fh & FH_INO_MASK)
        self._vfs.locked_by_writer.discard(fh & FH_INO_MASK)

    def expect_stores(self, node: int) -> None:
        """Lets the end of an exclusive lock publish a large file that only a mapping has changed."""
        is_locked = node in self._vfs.locked_by_writer and self._open_files.may_hide_stores(node)
        if is_locked and self._vfs.getattr(node).size > INLINE_BYTES:
            self._mappable.add(node)

    def notice_stores(self, fh: int) -> None:
        """Gives a small file a new mtime if only its bytes have changed: by a mapping, or within one clock tick."""
        node = fh & FH_INO_MASK
        if node in self._mappable:
            self._open_files.note_change(node)
        seen = self._seen.get(node)
        now = None if seen is None else self._look(node)
        if seen is not None and now is not None and now[0] == seen[0] and now != seen:
            mtime_ns = max(self._arena.now_ns(), seen[0] + 1)
            self._arena.set_times(node, self._arena.stat(node).st_atime_ns, mtime_ns)
            now = mtime_ns, now[1]
        if now is not None:
            self._seen[node] = now

    def _look(self, node: int) -> tuple[int, int] | None:
        try:
            status = self._arena.stat(node)
        except FileNotFoundError:
            return None
        if not 0 < status.st_size <= INLINE_BYTES:
            return None
        return status.st_mtime_ns, xxhash.xxh3_128_intdigest(self._arena.read(node, INLINE_BYTES))

    # newer versions

    def open_nodes(self, ino: InodeNumber) -> set[int]:
        node_ids = self._index.node_ids
        return set(filter(self._open_files.is_open, {node_ids.node(ino), *node_ids.older(ino)}))

    def outdated(self, ino: InodeNumber) -> set[int]:
        """Returns the open node ids of a file that `begin` would give newer contents."""
        older = filter(self._open_files.is_open, self._index.node_ids.older(ino))
        return set(filter(self._newer, older))

    def has_newest_bytes(self, node: int) -> bool:
        """Returns whether a newer version, if any, was only closed again."""
        own, newer = self._vfs.getattr(node), self._newer(node)
        return newer is None or (own.size, own.mtime_ns) == (newer.size, newer.mtime_ns)

    def _newer(self, node: int) -> Attr | None:
        """Returns the version that is to replace the contents of a node id, or None."""
        own, current = self._index.attr(node), self._index.current_attr(node)
        if own is None or current is None or current.ino == node or node in self._changes.fenced:
            return None
        if not current.nlink and not self._open_files.is_open(current.ino):
            return None  # deleted and freed
        if node in self._vfs.half_copied:
            return current
        if own.version == current.version:
            return None
        if own.cached and (now := self._open_files.observe(own)).size:
            stamps = (now.size, now.mtime_ns), self._open_files.stamp(node)
            is_written = (own.size, own.mtime_ns) not in stamps
            is_written &= not self._changes.sees_writes(node)
            if is_written or self._changes.is_changed(node) or self._shared.is_truncated(node):
                return None
        return current

    async def _catch_up(
        self, node: int, *, only_missing: bool = False, only_published: bool = False
    ) -> bool:
        def find_newer() -> Attr | None:
            # another open may have got the contents first, and be writing
            return None if only_missing and self.is_loaded(node) else self._newer(node)

        for _ in range(ATTEMPTS):
            await self._vfs.wait_finished(node)
            newer = find_newer()
            if newer is None:
                break
            try:
                with self._vfs.keeping_open(newer.ino):
                    source = await self._vfs.cached_attr(newer.ino)
                    await self._vfs.prepare_overwrite(node, is_newest=False)
                    await self._vfs.wait_finished(node)
                    if find_newer() is None:
                        break
                    if not await self._copy(source, node, only_published=only_published):
                        await trio.sleep(CLOSE_S)
                        continue
                    if self._vfs.shared is not None:
                        await self._vfs.shared.note_base(self._vfs.getattr(node))
                    await self._changes.take_base(node)
                    return True
            except FsError as error:
                # a close without the lock may have made another version
                await self._shared.read_record(node)
                now = self._index.current_attr(node)
                if now is not None and not now.nlink:
                    break  # the last owner of the lock has deleted or replaced the file
                if error.errno != errno.ESTALE and (now is None or now.version == newer.version):
                    raise
        else:
            if node in self._vfs.half_copied:
                self._vfs.half_copied[node] = True
            raise FsError(errno.ESTALE, f"inode {node} keeps changing although it is locked")
        if node in self._vfs.half_copied:
            self._vfs.half_copied[node] = True
            raise FsError(errno.ESTALE, f"inode {node} was deleted while it was being updated")
        return False

    def _is_published(self, source: Attr) -> bool:
        """Returns whether a file still has the contents *source*, and they are those of its version."""
        now = self._index.attr(source.ino)
        if now is None or (now.size, now.mtime_ns) != (source.size, source.mtime_ns):
            return False
        return not (self._changes.is_changed(now.ino) or self._open_files.has_unsaved_bytes(now))

    async def _copy(self, source: Attr, node: int, *, only_published: bool) -> bool:
        """Overwrites the contents of a node id with those of *source*, which are in the arena. Raises OSError.

        *only_published*: returns False if a writer has changed *source*.
        """
        if only_published and not self._is_published(source):
            return False
        source = self._open_files.observe(source)
        missing = max(0, source.size - self._arena.allocated_bytes(node))
        if not self._arena.is_on_disk(node) and (
            missing > self._arena.space().free_bytes or not self._arena.admit(missing)
        ):
            raise FsError(errno.ENOSPC, f"no room for the newest version of inode {node}")
        with self._index.transaction():
            self._index.set_note(f"{NOTE}{node}", b"")
        self._vfs.half_copied[node] = False
        try:
            self._vfs.require_backing_file(node)
            with (
                self._arena.changing(node),
                self._arena.opened(source.ino, os.O_RDONLY) as newest,
                self._arena.opened(node) as own,
            ):
                if max(source.size, os.fstat(own).st_size) <= INLINE_BYTES:
                    overwrite(newest, own, source.size)
                else:
                    with trio.CancelScope(shield=True):
                        await run_in_thread(overwrite, newest, own, source.size)
            if only_published and not self._is_published(source):
                return False
            self._arena.set_times(node, source.atime_ns, source.mtime_ns)
            self._open_files.note_flush(node)
            self._changes.reset(node)
            self._open_files.logs.forget_versions(node)
            attr = self._open_files.observe(self._vfs.getattr(node))
            with self._index.transaction():
                self._index.set_attr(attr._replace(version=source.version))
                self._shared.note_copy(source, node)
                self._unmark(node)
        except OSError:
            self._vfs.half_copied[node] = True
            raise
        return True

    async def append(
        self, own: Attr, newest: Attr, source_fd: int, drop_pages: Callable[[int], Awaitable[None]]
    ) -> bool:
        """Gives a node id the rest of a version that begins with its contents *own*. Raises OSError.

        Returns False if it has got other contents or a writer meanwhile.
        """
        node = own.ino
        async with self._busy.setdefault(node, trio.Lock()):
            if not self._is_only_read(own):
                return False
            await self._vfs.prepare_overwrite(node, is_newest=False)
            if not self._is_only_read(own):
                return False
            if not (self._arena.is_on_disk(node) or self._arena.admit(newest.size - own.size)):
                raise FsError(errno.ENOSPC, f"no room for the new bytes of inode {node}")
            with self._index.transaction():
                self._index.set_note(f"{NOTE}{node}", b"")
            self._vfs.half_copied[node] = False
            with self._arena.changing(node), self._arena.opened(node) as fd:
                await run_in_thread(overwrite, source_fd, fd, newest.size, os.fstat(fd).st_size)
            await self._arena.places.sync(data_name(node))
            # The kernel has filled its last page with zeros. It must lose that before it learns the size.
            await drop_pages(node)
            self._arena.set_times(node, own.atime_ns, newest.mtime_ns)
            self._open_files.logs.forget_versions(node)
            attr = self._open_files.observe(self._vfs.getattr(node))
            with self._index.transaction():
                self._index.set_attr(attr._replace(version=newest.version))
                self._shared.note_copy(newest, node)
                self._unmark(node)
        return True

    def _is_only_read(self, own: Attr) -> bool:
        """Returns whether an outdated node id still has the version *own*, and no change of this node."""
        node, now = own.ino, self._index.attr(own.ino)
        if now is None or not now.cached or now.version != own.version:
            return False
        is_written = self._open_files.count_writers(node) or self._vfs.is_finishing(node)
        return not is_written and self._newer(node) is not None

    def _unmark(self, node: int) -> None:
        self._index.db.execute("DELETE FROM note WHERE key=?", (f"{NOTE}{node}",))
        self._vfs.half_copied.pop(node, None)


def overwrite(source: int, target: int, size: int, done: int = 0) -> None:
    while done < size and (count := copy_file_range(source, target, size - done, done, done)):
        done += count
    os.ftruncate(target, done)
