"""Keeps versions of open files readable while their programs write on. A cut of the store orders them.

Invariants:
- A file that only grows is its own snapshot. Any other is copied, if the copy fits.
- No fsync(2) or close(2) of a file, or of the journals of a database, returns during its copy. So the copy is a state
  that a power cut could leave.
- The same calls on other files of its owner wait for at most `PAUSE_S`. So its newest bytes follow no synced bytes
  that the cut lacks.
- An order ends by itself if its sender falls silent.
"""

import contextlib
import logging
import math
import os
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from fs.cache.open_files import OpenFiles
from fs.cache.pins import COPY_BYTES, Pin
from fs.checkpoints.names import is_part_of_save
from fs.metadata.database import Index
from fs.metadata.sidecars import database_of
from fs.metadata.usage import FileUse, usage_of
from fs.posix.outputs import REST_S, Shape
from fs.posix.slices import copy_sparse
from fs.posix.unclosed import FileHandles
from fs.posix.written_files import WrittenFiles
from fs.threads import run_in_thread
from fs.types import BLOCK_BYTES, Attr, InodeNumber

log = logging.getLogger("ckptfs.files")

PAUSE_S, EXPIRY_S = 1.0, 60.0
BETWEEN_COPIES_S = 10.0  # a version may have to wait for a lock of a program that is paused
MAX_COPIES = 3  # of a file that changes meanwhile; by then a program that syncs has come to a stop


class Snapshot(NamedTuple):
    """A version that stays readable. *is_edited*: the file does not only grow."""

    ino: InodeNumber
    version: int
    size: int
    mtime_ns: int
    is_edited: bool


@dataclass
class _Order:
    """*owners*: the users who wait until *paused_s*; none: all. *files*: those that wait until *copied_s*."""

    expiry_s: float = math.inf
    paused_s: float = -math.inf
    copied_s: float = -math.inf
    owners: set[int] = field(default_factory=set)
    files: set[bytes] = field(default_factory=set)
    pins: list[Pin] = field(default_factory=list)


class OpenSnapshots:
    """The snapshots of this node. The steps of an order are `pause`, `take`, `keep` and `end`."""

    def __init__(
        self, index: Index, open_files: OpenFiles, written: WrittenFiles, handles: FileHandles
    ) -> None:
        self._index = index
        self._open_files = open_files
        self._written = written
        self._handles = handles
        self._orders: dict[int, _Order] = {}
        self._resumed = trio.Event()

    async def wait_in_sync(self, ino: int) -> None:
        """Delays the return of fsync(2) or close(2)."""
        while self._orders and (attr := self._index.attr(ino)) is not None:
            until_s = -math.inf
            for order in self._orders.values():
                if order.files and self._family_of(ino) in order.files:
                    until_s = max(until_s, order.copied_s)
                elif attr.uid in order.owners or not order.owners:
                    until_s = max(until_s, order.paused_s)
            if until_s <= trio.current_time():
                return
            with trio.move_on_at(until_s):
                await self._resumed.wait()

    def _family_of(self, ino: int) -> bytes:
        key = os.fsencode(self._written.key_of(ino))
        return database_of(key) or key

    def _resume(self) -> None:
        self._resumed.set()
        self._resumed = trio.Event()

    @contextlib.contextmanager
    def _copying(self, order: _Order) -> Iterator[None]:
        order.copied_s = math.inf
        try:
            yield
        finally:
            order.copied_s = trio.current_time() + BETWEEN_COPIES_S
            self._resume()

    def _renew(self, order_id: int) -> _Order:
        order = self._orders.setdefault(order_id, _Order())
        order.expiry_s = trio.current_time() + EXPIRY_S
        return order

    # steps

    async def pause(self, order_id: int) -> list[InodeNumber]:
        """Begins the pause. Returns the open files that belong into a cut, each with a published version."""
        offered = []
        self._renew(order_id).paused_s = trio.current_time() + PAUSE_S
        for attr in filter(None, map(self._index.attr, self._open_files.writing_inodes())):
            with contextlib.suppress(OSError):
                if await self._belongs_into_cut(attr):
                    if not self._written.is_published(attr):
                        await self._handles.flush_open(attr.ino)
                    offered.append(self._index.node_ids.ino(attr.ino))
        return offered

    async def take(
        self, order_id: int, numbers: Collection[InodeNumber], edited: Collection[InodeNumber]
    ) -> list[Snapshot]:
        """Takes snapshots of the files that still exist here. *edited*: their last uploads have found them changed."""
        order, taken = self._renew(order_id), []
        files = [attr for attr in map(self._index.attr_by_number, numbers) if attr and attr.nlink]
        order.owners |= {attr.uid for attr in files}
        order.files, order.expiry_s = {self._family_of(attr.ino) for attr in files}, math.inf
        order.copied_s = trio.current_time() + BETWEEN_COPIES_S
        self._resume()
        try:
            for attr in files:
                number, file = self._index.node_ids.ino(attr.ino), self._written.of(attr)
                file.is_edited |= number in edited
                if (pin := await self._take(order, attr.ino, number)) is not None:
                    order.pins.append(pin)
                    goes_on = self._open_files.has_writers(attr.ino) or number in edited
                    is_edited = file.has_new_edit or (file.is_edited and goes_on)
                    new, file.has_new_edit = pin.attr, False
                    taken.append(Snapshot(number, new.version, new.size, new.mtime_ns, is_edited))
        finally:
            order.files, order.expiry_s = set(), trio.current_time() + EXPIRY_S
            self._orders[order_id] = order  # also if it has ended meanwhile, for its expiry
            self._resume()
        return taken

    async def keep(self, order_id: int) -> None:
        """Ends the pause, and keeps the snapshots for another `EXPIRY_S`."""
        self._renew(order_id).paused_s = -math.inf
        self._resume()

    async def end(self, order_id: int) -> None:
        pins = self._orders.pop(order_id, _Order()).pins
        while pins:
            pins.pop().close()
        self._resume()

    async def expire(self) -> None:
        for order_id, order in list(self._orders.items()):
            if order.expiry_s < trio.current_time():
                await self.end(order_id)

    # one file

    async def take_closed(self, attr: Attr) -> Pin | None:
        """Takes a snapshot without an order, while the file's next writer waits in open(2). The caller closes it."""
        pins, number = self._open_files.pins, self._index.node_ids.ino(attr.ino)
        if (number, attr.version) in pins.snapshots:
            return pins.snapshots[number, attr.version].share()
        if (pin := pins.pin(attr, has_writers=False)) is None:
            return None
        with contextlib.closing(pin):
            pin.is_copy = True  # further opens do not concern it
            if not await self._copy(pin) or self._open_files.has_unsaved_bytes(attr):
                return None
            if (number, attr.version) not in pins.snapshots:
                pins.add_snapshot(number, pin)
            return pins.snapshots[number, attr.version].share()

    async def _belongs_into_cut(self, attr: Attr) -> bool:
        ino, open_files, written = attr.ino, self._open_files, self._written
        key, file = written.key_of(ino), written.look_at(attr)
        is_unknown = open_files.may_hide_stores(ino) and not written.may_have_stores(ino)
        if (is_unknown or file.rewound_s < math.inf) and ino not in open_files.logs:
            await written.review(attr)  # the next poll would be too late
        if not key or ino in open_files.shared_memory or self._is_rewritten(attr):
            return False
        usage, is_small = usage_of(self._index, ino), file.stamp.size <= COPY_BYTES
        if ino in open_files.logs:
            return FileUse.SYNCED in usage
        if is_part_of_save(key) and not usage & (FileUse.OUTPUT | FileUse.SYNCED):
            return False
        if FileUse.SYNCED in usage or (FileUse.OUTPUT in usage and is_small):
            return True
        is_streamed = file.changed_s > file.first_s + REST_S and not open_files.was_mapped(ino)
        if not (file.stamp.size and written.may_have_stores(ino)) or (is_streamed and not is_small):
            return False
        return await written.shape_of(attr) is not Shape.UNSEALED

    def _is_rewritten(self, attr: Attr) -> bool:
        """Returns whether the bytes of a file replace older ones, and no program has synced them."""
        ino, file = attr.ino, self._written.of(attr)
        if ino in self._open_files.logs or self._open_files.writer_flags(ino) & os.O_DSYNC:
            return False
        is_open = self._open_files.has_writers(ino)
        is_journal = database_of(os.fsencode(self._written.key_of(ino)))
        return is_open and file.is_emptied and file.replaced_bytes > 0 and not is_journal

    async def _take(self, order: _Order, ino: int, number: InodeNumber) -> Pin | None:
        open_files, pins, pin = self._open_files, self._open_files.pins, None
        try:
            for _ in range(MAX_COPIES):
                if pin is not None:
                    pin.close()
                    pin = None
                if (attr := await self._finish_version(ino)) is None:
                    return None
                known = pins.snapshots.get((number, attr.version))
                if known is not None and not known.is_lost:
                    return known.share()
                if (pin := pins.pin(attr, has_writers=False)) is None:
                    return None
                needs_copy = await self._needs_copy(attr)
                if pin.is_lost:
                    continue  # a program has opened it again
                if not needs_copy:
                    break
                with self._copying(order):
                    pin.is_copy = True  # further opens do not concern it
                    pin.is_copy = await self._copy(pin)
                if not (pin.is_copy and open_files.has_unsaved_bytes(attr)):
                    break
            if pin is None or pin.is_lost or (self._is_rewritten(pin.attr) and not pin.is_copy):
                return None
            pins.add_snapshot(number, pin)
            return pin.share()
        except OSError as error:
            log.info("cannot take a snapshot of inode %d: %s", ino, error)
            return None
        finally:
            if pin is not None:
                pin.close()

    async def _finish_version(self, ino: int) -> Attr | None:
        """Returns a version with all bytes that were written to a file before the call."""
        await self._handles.wait_finished(ino)
        if (attr := self._index.attr(ino)) is not None and self._open_files.has_writers(ino):
            await self._written.find_stores(attr)
            if self._is_rewritten(attr):
                return None
            await self._handles.flush_open(ino)
            attr = self._index.attr(ino)
        is_here = attr is not None and attr.cached and attr.nlink and not self._is_rewritten(attr)
        return attr if is_here and ino not in self._handles.half_copied else None

    async def _needs_copy(self, attr: Attr) -> bool:
        open_files, file = self._open_files, self._written.of(attr)
        if not attr.size:
            return False
        is_known, only_grows = file.edges is not None, await self._written.only_grows(attr)
        if not open_files.has_writers(attr.ino):  # the pin copies a small file at its next open
            return file.is_reopened and not only_grows and attr.size > COPY_BYTES
        if not only_grows:
            return True
        if open_files.writer_flags(attr.ino) & os.O_APPEND:
            return False
        has_grown = file.has_grown and attr.size > file.kept_bytes
        is_filled = not has_grown or open_files.has_holes(attr.ino)
        is_journal = database_of(os.fsencode(self._written.key_of(attr.ino))) is not None
        return attr.size <= COPY_BYTES or is_filled or is_journal or not is_known

    async def _copy(self, pin: Pin) -> bool:
        """Gives a pin contents of its own. Without room for them, its upload succeeds only if the file rests."""
        arena, attr = self._open_files.arena, pin.attr
        need_bytes = min(attr.size, attr.blocks * BLOCK_BYTES)
        with contextlib.suppress(OSError):
            async with arena.new_contents(need_bytes) as name:
                is_on_disk = arena.places.file_of(name)
                with arena.room_for_copy(0 if is_on_disk else need_bytes, 2) as fits:
                    if not fits:
                        return False
                    fd = arena.places.open(name, os.O_RDWR)
                    try:
                        await run_in_thread(copy_sparse, pin.fd, fd, attr.size)
                        if self._is_rewritten(attr):
                            return False
                        self._open_files.pins.use_copy(pin, fd)
                        return True
                    finally:
                        arena.reclaimer.close(fd)
        return False
