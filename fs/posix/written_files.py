"""Follows how programs write their files, and records the result in the inodes (fs.metadata.usage).

Invariants:
- The usage of a file is recorded before the version to which it applies.
- Passthrough hides writes and msync(2). So sizes, times and checksums tell what has happened, in every lane.
- A save that is written, synced and closed in one go is not read here.
"""

import contextlib
import errno
import math
import os
from collections import Counter, OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass

import trio

from fs.cache.open_files import OpenFiles, Stamp
from fs.checkpoints.kinds import LOG, SMALL_BYTES, UNSURE, kind_of
from fs.checkpoints.names import is_part_of_save
from fs.errors import FsError
from fs.metadata.catalog import Catalog
from fs.metadata.database import Index
from fs.metadata.object_table import ObjectTable
from fs.metadata.paths import ObjectKeys
from fs.metadata.sidecars import database_of
from fs.metadata.usage import USAGE_XATTR, FileUse, is_unclosed, usage_of
from fs.posix.outputs import (
    FLUSH_S,
    REST_S,
    SAVE_BYTES_PER_S,
    SLOW_SAVE_S,
    Conduct,
    Shape,
    goes_on_beside_saves,
    shape_of,
)
from fs.storage.checksums import digest, hash_file
from fs.threads import run_in_thread
from fs.types import Attr, Op

MAX_CLOSED = 4096
EDGE_BYTES = 4096
HASHED_BYTES_PER_S = 128 << 20  # of one file, on average


@dataclass(slots=True)
class WrittenFile:
    """See fs.posix.outputs.Conduct. *is_edited*: bytes of an earlier version were overwritten."""

    stamp: Stamp
    kept_bytes: int = 0
    replaced_bytes: int = 0
    versions: int = 0
    first_s: float = math.inf
    changed_s: float = math.inf
    rewound_s: float = math.inf  # since then, its writer empties it in place of a close
    is_emptied: bool = False  # and has had no version since
    is_edited: bool = False
    has_new_edit: bool = False  # since its last snapshot
    is_reopened: bool = False
    opened_as: Stamp | None = None  # the version that its last open has found
    opened_s: float = math.inf  # the first look after that open
    has_chunks: bool = False  # an open has added more than a record of a log
    is_cut: bool = (
        False  # its version may have only a part of a write(2), whose rest changes no time
    )
    is_sized: bool = False  # by ftruncate(2), as for a mapping
    first_version: Stamp | None = None
    has_grown: bool = True  # with its last change
    shape: Shape | None = None
    edges: tuple[Stamp, bytes] | None = None  # a checksum of its first and last bytes
    checksum: bytes = b""  # of all bytes, at the last search for stores
    hashed_s: float = 0.0
    searched_s: float = -math.inf  # for the marker of its save


class WrittenFiles:
    """The files that are open for writing, and some that were."""

    def __init__(self, index: Index, open_files: OpenFiles, catalog: Catalog) -> None:
        self._index = index
        self._open_files = open_files
        self._arena = open_files.arena
        self._catalog = catalog
        self._objects = ObjectTable(index)
        self._files: OrderedDict[int, WrittenFile] = OrderedDict()
        self._waiting: Counter[int] = Counter()

    def of(self, attr: Attr) -> WrittenFile:
        if (file := self._files.get(attr.ino)) is None:  # it was opened under an earlier worker
            file = self._files[attr.ino] = WrittenFile(Stamp(attr.size, attr.mtime_ns), attr.size)
            if not attr.size and attr.version:
                sizes = (found.size for found in self._objects.of(attr.ino))
                file.replaced_bytes, file.is_emptied = max(sizes, default=0), True
        self._files.move_to_end(attr.ino)
        return file

    def key_of(self, ino: int) -> str:
        """Returns a name of a file; "" if it was deleted, or another node has replaced it."""
        return next(iter(ObjectKeys(self._index).keys(ino)), "")

    def is_published(self, attr: Attr) -> bool:
        """Returns whether all nodes know a version of a file. That of an ftruncate(2) stays on its node."""
        return not is_unclosed(self._index, attr) and self._catalog.is_published(attr)

    def note_open(self, attr: Attr) -> None:
        """Notes a writer, before the open files count it. A file that grows with each open keeps its history."""
        before, stamp = self._files.get(attr.ino), Stamp(attr.size, attr.mtime_ns)
        if before is not None:
            before.rewound_s = math.inf
        if not self._open_files.count_writers(attr.ino):
            if before is None or before.stamp != stamp or attr.size <= before.kept_bytes:
                self._files[attr.ino] = WrittenFile(stamp)
            file = self.of(attr)
            file.kept_bytes, file.replaced_bytes = attr.size, 0
            if before is not None and attr.size:
                file.is_reopened, file.is_edited, file.edges = True, before.is_edited, before.edges
        if attr.size and (recorded := self._index.attr(attr.ino)) is not None:
            file = self.of(attr)
            file.opened_as = Stamp(recorded.size, recorded.mtime_ns)
            file.opened_s = math.inf

    def is_unused(self, attr: Attr) -> bool:
        """Returns whether a file was opened again for appending, and is still as its last close has left it."""
        file, open_files = self.look_at(attr), self._open_files
        file.opened_s = min(file.opened_s, trio.current_time())
        appends = bool(open_files.writer_flags(attr.ino) & os.O_APPEND)
        return appends and file.stamp == file.opened_as and not open_files.has_unsaved_bytes(attr)

    def note_closed(self, ino: int, *, is_deleted: bool) -> None:
        """Forgets a file, unless its programs open it again and again."""
        if (file := self._files.get(ino)) and (
            is_deleted or not (file.kept_bytes or file.is_edited)
        ):
            del self._files[ino]
        if len(self._files) > MAX_CLOSED and not self._open_files.is_open(next(iter(self._files))):
            self._files.popitem(last=False)

    def note_emptied(self, before: Attr) -> None:
        """Notes that a file is about to be truncated to no bytes."""
        if (file := self._files.get(before.ino)) is not None:
            replaced_bytes = max(before.size, file.replaced_bytes)
            if self._open_files.has_writers(before.ino) and not file.versions:
                file.rewound_s = min(file.rewound_s, self.look_at(before).first_s)
            self._files[before.ino] = WrittenFile(
                Stamp(0, 0),
                replaced_bytes=replaced_bytes,
                rewound_s=file.rewound_s,
                is_emptied=True,
            )

    def note_sized(self, ino: int) -> None:
        if (file := self._files.get(ino)) is not None:
            file.is_sized = True

    @contextlib.contextmanager
    def waiting_for_copy(self, ino: int) -> Iterator[None]:
        """Surrounds the wait of an fsync(2). That time must not make a slow output of a save."""
        began_s = trio.current_time()
        self._waiting[ino] += 1
        try:
            yield
        finally:
            self._waiting -= Counter([ino])
            if (file := self._files.get(ino)) is not None and file.changed_s <= began_s:
                waited_s = trio.current_time() - began_s
                file.first_s, file.changed_s = file.first_s + waited_s, file.changed_s + waited_s

    # usage

    async def before_version(self, attr: Attr, *, is_sync: bool) -> None:
        """Records the usage of a file that a program closes or syncs. Raises FsError."""
        open_files, recorded = self._open_files, usage_of(self._index, attr.ino)
        usage = recorded
        self._mend_cut(attr.ino)
        if is_sync and (attr.ino in self._files or not self.is_stored(attr)):
            usage |= FileUse.SYNCED
        if not open_files.has_writers(attr.ino):
            closed = self._files.get(attr.ino)
            if FileUse.SYNCED in usage and closed is not None and closed.kept_bytes:
                usage |= FileUse.STEPWISE
            await self._record(attr.ino, usage)
            return
        file, is_log_file = self.look_at(attr), attr.ino in open_files.logs
        may_be_mapped = (file.is_sized or file.kept_bytes > 0) and self.may_have_stores(attr.ino)
        may_be_mapped = may_be_mapped and not is_part_of_save(self.key_of(attr.ino))
        if is_sync and open_files.may_hide_stores(attr.ino):
            _note_change(file)
        if file.is_emptied:
            usage &= FileUse.SYNCED
        if file.stamp.size:
            file.is_emptied, file.first_version = False, file.first_version or file.stamp
        if file.kept_bytes and file.first_s < math.inf and not is_log_file:
            usage |= FileUse.CONTINUED
        if file.stamp.size and not is_log_file and self.may_have_stores(attr.ino):
            usage |= FileUse.SYNCED
        has_steps = FileUse.CONTINUED in usage or file.first_version not in (None, file.stamp)
        has_steps |= is_log_file and 0 < file.kept_bytes < file.stamp.size
        syncs_unseen = may_be_mapped or open_files.writer_flags(attr.ino) & os.O_DSYNC
        if syncs_unseen or (has_steps and FileUse.SYNCED in usage):
            usage |= FileUse.SYNCED | FileUse.STEPWISE
        if not is_log_file and (is_sync or open_files.has_unsaved_bytes(attr)):
            file.versions += 1
            goes_on = file.versions > 2 or FileUse.CONTINUED in usage
            if goes_on and FileUse.OUTPUT not in usage and await self._goes_on(attr):
                usage |= FileUse.OUTPUT
            if not await self._has_got_record(attr):
                usage &= ~FileUse.REOPENED
            elif FileUse.OUTPUT in usage and file.is_reopened and file.versions > 2:
                usage |= FileUse.REOPENED
        if usage != recorded:
            await self._record(attr.ino, usage)

    async def _has_got_record(self, attr: Attr) -> bool:
        """Returns whether the last open has continued a file like a log, and not like a save in several parts."""
        file, appends = self.of(attr), self._open_files.writer_flags(attr.ino) & os.O_APPEND
        if not appends or file.opened_as is None:
            return False
        key = self.key_of(attr.ino)
        if kind_of(key, in_save=is_part_of_save(key)) not in (LOG, UNSURE):
            return False
        if file.stamp.size - file.opened_as.size > SMALL_BYTES and not file.has_chunks:
            file.has_chunks = await self.shape_of(attr) is not Shape.TEXT
        return not file.has_chunks

    def before_unasked_version(self, attr: Attr) -> None:
        """Notes a version for which no program has asked."""
        file = self.look_at(attr)
        is_in_place = file.is_edited or file.stamp.size == attr.size
        is_recent = self._arena.now_ns() - file.stamp.mtime_ns < REST_S * 1e9
        file.is_cut |= is_in_place and is_recent and file.stamp != (attr.size, attr.mtime_ns)

    def _mend_cut(self, ino: int) -> None:
        if (file := self._files.get(ino)) is not None and file.is_cut:
            file.is_cut = False
            self._open_files.note_change(ino)

    def is_stored(self, attr: Attr) -> bool:
        return self._objects.is_durable(attr.ino, attr.version)

    async def review(self, attr: Attr) -> bool:
        """Looks at an open file that is no log. Returns whether it is an output. Raises OSError."""
        if attr.ino in self._waiting:
            return FileUse.OUTPUT in usage_of(self._index, attr.ino)
        file, now_s = self.look_at(attr), trio.current_time()
        file.hashed_s = file.hashed_s or now_s
        self._mend_cut(attr.ino)
        if now_s > file.hashed_s + max(FLUSH_S, attr.size / HASHED_BYTES_PER_S):
            await self.find_stores(attr)
        is_array = file.is_sized or self._open_files.was_mapped(attr.ino)
        if not self.may_have_stores(attr.ino):
            await self._review_part(attr)
        elif is_array and not is_part_of_save(self.key_of(attr.ino)):
            await self.note_synced(attr.ino)
        was_output = FileUse.OUTPUT in usage_of(self._index, attr.ino) and not file.is_emptied
        if is_known := was_output or await self._goes_on(attr):
            await self.only_grows(attr)
            is_known = self._files.get(attr.ino) is file
            file.is_emptied = False
            if file.first_s == file.changed_s and self.may_have_stores(attr.ino):
                await self.note_synced(attr.ino)  # it was filled at once, as for a mapping
        usage = usage_of(self._index, attr.ino) & ~FileUse.OUTPUT
        await self._record(attr.ino, usage | FileUse.OUTPUT if is_known else usage)
        return is_known

    async def _review_part(self, attr: Attr) -> None:
        """Counts features_epoch3.dat as synced if it may be mapped, and lacks the pace and the format of a save."""
        file, now_s = self.of(attr), trio.current_time()
        save_s = min(SLOW_SAVE_S, file.stamp.size / SAVE_BYTES_PER_S)
        rest_s = (self._arena.now_ns() - file.stamp.mtime_ns) / 1e9
        lasted_s = max(rest_s, now_s - file.first_s) if file.is_sized else rest_s
        is_slow = file.stamp.size > 0 and lasted_s >= save_s
        if not (is_slow and self._open_files.may_hide_stores(attr.ino)):
            return
        if await self.shape_of(attr) not in (Shape.SEALED, Shape.UNSEALED):
            await self._record(attr.ino, usage_of(self._index, attr.ino) | FileUse.SYNCED)

    async def note_synced(self, ino: int) -> None:
        """Notes that a program can sync a file unseen."""
        await self._record(ino, usage_of(self._index, ino) | FileUse.SYNCED | FileUse.STEPWISE)

    async def _record(self, ino: int, usage: FileUse) -> None:
        attr = self._index.current_attr(ino)
        if attr is None or usage == usage_of(self._index, attr.ino):
            return
        try:
            value, op = bytes([usage]), Op(0, 0)
            await self._catalog.set_xattr(attr.ino, USAGE_XATTR, value, attr.ctime_ns, op)
        except FsError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.ENOENT, errno.ESTALE):
                raise

    async def _goes_on(self, attr: Attr) -> bool:
        file, key = self.of(attr), self.key_of(attr.ino)
        if not key or file.first_s == math.inf or attr.ino in self._open_files.shared_memory:
            return False
        rest_s = trio.current_time() - file.changed_s
        conduct = Conduct(
            key, file.stamp.size, Shape.DATABASE, file.kept_bytes, file.replaced_bytes,
            file.versions, file.changed_s - file.first_s, rest_s,
            is_rewound=file.first_s >= file.rewound_s + FLUSH_S,
        )  # fmt: skip
        if database_of(os.fsencode(key)) or kind_of(key) is LOG:
            return goes_on_beside_saves(conduct)
        if not (file.versions or conduct.is_rewound) and conduct.busy_s + rest_s < FLUSH_S:
            return False
        is_synced = FileUse.SYNCED in usage_of(self._index, attr.ino) and bool(
            file.versions or self._open_files.writer_flags(attr.ino) & os.O_DSYNC
        )
        shape = await self.shape_of(attr)
        return goes_on_beside_saves(conduct._replace(shape=shape, is_synced=is_synced))

    # contents

    def look_at(self, attr: Attr) -> WrittenFile:
        """Notes whether an open file has been written to since the last call."""
        file, stamp = self.of(attr), self._open_files.stamp(attr.ino)
        if stamp is not None and stamp.size and stamp != file.stamp:
            file.stamp = stamp
            _note_change(file)
        return file

    async def shape_of(self, attr: Attr) -> Shape:
        file, name = self.look_at(attr), self.key_of(attr.ino).rpartition("/")[2]
        if file.shape is not None:
            return file.shape
        stamp, shape = file.stamp, Shape.UNKNOWN
        with contextlib.suppress(OSError), self._arena.opened(attr.ino, os.O_RDONLY) as fd:
            shape = await run_in_thread(
                shape_of, name, stamp.size, lambda offset, count: os.pread(fd, count, offset)
            )
        if self._open_files.has_holes(attr.ino):  # it has got its size in advance
            shape = {Shape.SEALED: Shape.UNSEALED, Shape.WHOLE: Shape.UNKNOWN}.get(shape, shape)
        if self.look_at(attr).stamp == stamp:
            file.shape = shape
        return shape

    async def only_grows(self, attr: Attr) -> bool:
        """Returns whether the writers of a file have not been seen to seek back. Raises OSError.

        Formats that are edited have a header or a trailer. The checksums of an upload find all other edits.
        """
        file = self.look_at(attr)
        before, stamp = file.edges, file.stamp
        if before is not None and before[0] == stamp:
            return not file.is_edited
        sizes = stamp.size, before[0].size if before else 0
        with self._arena.opened(attr.ino, os.O_RDONLY) as fd:
            now, then = await run_in_thread(lambda: [_edges(fd, size) for size in sizes])
        if before is not None and before[0].size <= stamp.size:
            # a running write(2) has changed the time, but not yet the size
            had_grown, file.has_grown = file.has_grown, before[0].size < stamp.size
            if then != before[1] or not (had_grown or file.has_grown):
                file.is_edited = file.has_new_edit = True
        file.edges = stamp, now
        return not file.is_edited

    def may_have_stores(self, ino: int) -> bool:
        """Returns whether a mapping may change and sync a file unseen. `review` tells that for a part of a save."""
        return self._open_files.may_hide_stores(ino) and (
            FileUse.SYNCED in usage_of(self._index, ino) or not is_part_of_save(self.key_of(ino))
        )

    async def may_have_hidden_msync(self, ino: int) -> bool:
        """Returns whether the close of a file with passthrough must wait like an fsync.

        Only a new file of safetensors, or one that was open before, has passthrough together with O_RDWR.
        """
        attr, open_files = self._index.attr(ino), self._open_files
        if attr is None or not attr.nlink or ino in open_files.shared_memory:
            return False
        if not (open_files.has_writers(ino) and open_files.may_be_mapped(ino)):
            return False
        file = self.look_at(attr)
        file.is_sized |= open_files.has_holes(ino)
        if open_files.writer_flags(ino) & os.O_EXCL and not file.is_sized:
            return False  # pickle.dump() into a temporary file
        is_save = await self.shape_of(attr) in (Shape.SEALED, Shape.UNSEALED)  # safetensors
        return file.stamp.size > 0 and not is_save

    async def find_stores(self, attr: Attr) -> None:
        """Notes a change if a mapping has made one. Raises OSError."""
        file, open_files = self.look_at(attr), self._open_files
        file.hashed_s, stamp = trio.current_time(), file.stamp
        is_unsaved = open_files.has_unsaved_bytes(attr) and not file.checksum
        if not self.may_have_stores(attr.ino) or attr.ino in open_files.shared_memory:
            return
        if not stamp.size or (is_unsaved and file.hashed_s - file.changed_s < FLUSH_S / 2):
            return  # it needs a version anyway
        try:
            with self._arena.opened(attr.ino, os.O_RDONLY) as fd:
                digests, _ = await run_in_thread(hash_file, fd, stamp.size)
        except EOFError:
            return
        if self.look_at(attr) is not file or file.stamp != stamp:
            return
        stored = None if is_unsaved else self._objects.digests(attr.ino, attr.version)
        before, file.checksum = file.checksum or (stored and stored.whole), digests.whole
        if before != digests.whole:
            open_files.note_change(attr.ino)
            if before or (file.kept_bytes and file.first_s == math.inf):  # it had no checksum
                _note_change(file)
                file.checksum, file.is_edited = digests.whole, True
                file.is_emptied &= not file.is_sized  # as after an fsync
                file.versions += 1
                await self.note_synced(attr.ino)


def _note_change(file: WrittenFile) -> None:
    file.changed_s, file.shape, file.checksum = trio.current_time(), None, b""
    file.first_s = min(file.first_s, file.changed_s)


def _edges(fd: int, size: int) -> bytes:
    count = min(size, EDGE_BYTES)
    return digest(os.pread(fd, count, 0) + os.pread(fd, count, size - count))
