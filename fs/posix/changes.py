"""Records how the writers on a node of a cluster have changed each file since it was last published.

An open that keeps the contents gets the plain lane, so the worker sees each write. If the file already uses
passthrough, a copy of the published contents, its *base*, shows the changed pages instead.

Invariants:
- Each change raises the generation of its file, whatever happens to size and mtime. A close publishes one generation.
- A write is recorded after its bytes are in the file, and before its reply. So it is at worst published twice.
- The steps are also in a file of the arena, for the next worker. Steps that were not recorded count as UNKNOWN.
  Another file there says that all writers append.
- Threads call only `pwrite` and `add`.
"""

import contextlib
import os
import struct
import threading
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from mmap import PAGESIZE

import trio
from xxhash import xxh3_64_digest

from fs import presence
from fs.cache.open_files import OpenFiles
from fs.metadata.catalog import LockLost
from fs.metadata.database import Index
from fs.metadata.sidecars import SHARED_MEMORY, database_of
from fs.posix.slices import WORD_BYTES, Ranges, Step, StepKind, copy_sparse, read, store_of
from fs.threads import run_in_thread
from fs.types import BLOCK_BYTES, Attr, InodeNumber

DIRECTORY, APPENDS = "changes", ".appends"
MAX_BYTES = 64 << 20  # of one file's steps: two million writes, or 32 GiB of mapped pages
BASE_SHARE = 4  # a base takes at most this part of the free memory
GRAIN_BYTES = 64 << 10
_HEADER = struct.Struct("<BQQIII")  # a Step, with the length of its last field


@dataclass(slots=True, eq=False)
class _ChangedFile:
    """The changes of one file. A generation is a position in the bytes of all its steps."""

    steps: bytearray = field(default_factory=bytearray)  # those after the generation *published*
    published: int = 0
    emptied: int = 0  # the generation of the last EMPTY
    # after an EMPTY: the bytes written from the start, which need no steps
    front: int | None = None
    filled: Ranges = field(default_factory=Ranges)  # since the last EMPTY
    closes: int = 0  # that have begun
    is_summarised: bool = False  # the last step stands for further changes too
    is_saved: bool = False  # the arena has all steps
    is_marked: bool = False  # the arena says that its writers append
    has_descriptors: bool = False
    has_editors: bool = False
    only_appends: bool = True
    was_read: bool = False
    wants_base: bool = False
    database: int | None = None  # of a journal or write-ahead log, also after its deletion
    base_fd: int | None = None
    base_close: int = 0
    copying: trio.Lock = field(default_factory=trio.Lock)

    @property
    def generation(self) -> int:
        return self.published + len(self.steps)


def decode(steps: bytes) -> list[Step]:
    decoded, offset = [], 0
    while offset < len(steps):
        kind, start, stop, head, tail, length = _HEADER.unpack_from(steps, offset)
        offset += _HEADER.size + length
        decoded.append(
            Step(StepKind(kind), start, stop, head, tail, steps[offset - length : offset])
        )
    return decoded


class Changes:
    """The changes of the files that are open for writing, by node id."""

    def __init__(self, index: Index, open_files: OpenFiles) -> None:
        self._index = index
        self._open_files = open_files
        self._arena = open_files.arena
        self._directory = open_files.arena.root / DIRECTORY
        self._files: dict[int, _ChangedFile] = {}
        self._written: dict[int, Ranges] = {}  # see `take_written`
        self._lock = threading.Lock()
        self.in_passthrough: set[int] = set()  # open files, as the session reports them
        self.fenced: set[int] = set()  # open files that publish nothing (fs.posix.locked_files)
        self.left: set[int] = set()  # to publish for writers that have ended with an earlier mount

    def recover(self) -> None:
        """Takes over the files that were open under a dead worker."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        for ino in self._open_files.writing_inodes():
            self._files[ino] = _ChangedFile(has_descriptors=True, only_appends=False, was_read=True)
            self._files[ino].database = self._find_database(ino)
        for path in self._directory.iterdir():
            with contextlib.suppress(KeyError, ValueError, struct.error):
                file, steps = self._files[int(path.stem)], path.read_bytes()
                # Only the plain lane records writes. The kernel no longer tells the lane of a file that is left.
                has_writes = any(
                    step.kind in (StepKind.WRITE, StepKind.STORE) for step in decode(steps)
                )
                file.has_descriptors &= not (has_writes and int(path.stem) in self.left)
                file.steps += steps
                file.has_editors = True
                if path.suffix == APPENDS:
                    file.is_marked = file.only_appends = True
                else:
                    file.is_saved = True
                continue
            path.unlink()
        for ino, file in self._files.items():
            attr, stamp = self._index.attr(ino), self._open_files.stamp(ino)
            if attr and stamp and not file.steps and stamp != (attr.size, attr.mtime_ns):
                self.add(ino, Step(StepKind.UNKNOWN))

    def was_edited(self, ino: int) -> bool:
        """Returns whether an earlier worker has left steps of a file."""
        return presence.exists(self._directory / str(ino))

    def was_appended(self, ino: int) -> bool:
        """Returns whether all writers of a file under an earlier worker have appended."""
        return presence.exists(self._directory / f"{ino}{APPENDS}")

    # writers

    def note_open(self, ino: int, flags: int | None) -> None:
        """Notes a writer, before the open files count it. *flags*: None for truncate(2)."""
        if not self._open_files.count_writers(ino):
            self.end(ino)
        file = self._files.setdefault(ino, _ChangedFile())
        if flags is not None:
            file.database = file.database or self._find_database(ino)
            file.has_descriptors = True
            file.has_editors |= not flags & (os.O_TRUNC | os.O_EXCL)
        file.only_appends &= bool((flags or 0) & os.O_APPEND)
        self._mark(ino, file, appends=file.only_appends and not self.is_emptied(ino))

    def _find_database(self, ino: int) -> int | None:
        for directory, name in self._index.names(ino):
            database = None if name.endswith(SHARED_MEMORY) else database_of(name)
            if database and (attr := self._index.lookup(directory, database)):
                return attr.ino
        return None

    def locked_with(self, ino: int) -> set[InodeNumber]:
        """Returns the files whose locks protect the writes to a file: itself, and the database of a sidecar."""
        file = self._files.get(ino)
        return {self._index.node_ids.ino(node) for node in (ino, file and file.database) if node}

    def _mark(self, ino: int, file: _ChangedFile, *, appends: bool) -> None:
        if appends != file.is_marked:
            path = self._directory / f"{ino}{APPENDS}"
            with contextlib.suppress(OSError):  # the arena is full
                path.touch() if appends else path.unlink(missing_ok=True)
                file.is_marked = appends

    def end(self, ino: int) -> None:
        """Forgets a file after its last writer."""
        self._forget_all(ino)
        with self._lock:
            if (file := self._files.pop(ino, None)) is not None:
                self._mark(ino, file, appends=False)

    def note_read(self, ino: int) -> None:
        if (file := self._files.get(ino)) is not None:
            file.was_read = True

    def pwrite(self, ino: int, fd: int, data: memoryview, offset: int, *, is_mapped: bool) -> int:
        """Like os.pwrite. *is_mapped*: the kernel writes back dirty pages."""
        if ino in self.fenced:
            raise LockLost
        file, before = self._files.get(ino), b""
        if file is None:
            return os.pwrite(fd, data, offset)
        if is_mapped and not offset % PAGESIZE:
            step = store_of(offset, read(fd, offset, len(data)), bytes(data))
            closes = file.closes
            self.add(ino, step)  # first: a repeated request would find no difference
            done = os.pwrite(fd, data, offset)
            if file.closes != closes:
                self.add(ino, step)
            return done
        if file.was_read and not file.is_summarised and not self.is_emptied(ino):
            before = read(fd, offset, len(data))
        done = os.pwrite(fd, data, offset)
        before = before and xxh3_64_digest(before[:done]) + xxh3_64_digest(data[:done])
        self.add(ino, Step(StepKind.WRITE, offset, offset + done, before=before))
        return done

    def add(self, ino: int, step: Step) -> None:
        """Records a change that has just been made."""
        with self._lock:
            self._note_written(ino, step)
            if (file := self._files.get(ino)) is None:
                return
            if file.front is not None and step.kind == StepKind.WRITE and step.start <= file.front:
                file.front = max(file.front, step.stop)
            else:
                self._end_front(ino, file)
                self._append(ino, file, step)

    def _end_front(self, ino: int, file: _ChangedFile) -> None:
        front, file.front = file.front, None
        if front:
            self._append(ino, file, Step(StepKind.WRITE, 0, front))

    def _append(self, ino: int, file: _ChangedFile, step: Step) -> None:
        if step.kind != StepKind.EMPTY:
            if file.is_summarised:
                return
            if ino in self._open_files.logs or len(file.steps) > MAX_BYTES:
                step = Step(StepKind.UNKNOWN)
        is_first = not file.steps
        packed = _HEADER.pack(*step[:-1], len(step.before)) + step.before
        file.steps += packed
        file.is_summarised = step.kind == StepKind.UNKNOWN
        file.only_appends &= step.kind != StepKind.STORE
        if step.kind in (StepKind.STORE, StepKind.EMPTY):
            self._mark(ino, file, appends=False)
        if step.kind == StepKind.EMPTY:
            file.emptied, file.front, file.filled = file.generation, 0, Ranges()
        elif step.kind in (StepKind.WRITE, StepKind.STORE) and self.is_emptied(ino):
            file.filled.add(step.start, step.stop)
        if file.is_summarised or self.is_emptied(ino):
            self._unsave(ino, file)
        elif is_first or file.is_saved:
            self._save(ino, file, packed)

    def _save(self, ino: int, file: _ChangedFile, steps: bytes) -> None:
        file.is_saved = True
        with contextlib.suppress(OSError), open(f"{self._directory}/{ino}", "ab", 0) as saved:
            if saved.write(steps) == len(steps):
                return
        self._unsave(ino, file)  # the arena is full

    def _unsave(self, ino: int, file: _ChangedFile) -> None:
        if file.is_saved:
            file.is_saved = False
            (self._directory / str(ino)).unlink(missing_ok=True)

    # facts

    def is_changed(self, ino: int) -> bool:
        """Returns whether a file has a generation that is not published."""
        return ino in self._files and bool(self._files[ino].steps)

    def is_emptied(self, ino: int) -> bool:
        """Returns whether a file was truncated to no bytes since it was published."""
        return ino in self._files and self._files[ino].emptied > self._files[ino].published

    def has_gaps(self, attr: Attr) -> bool:
        """Returns whether writers have left parts of a file out. With passthrough, holes and zeros show that."""
        if not (self.sees_writes(attr.ino) and self.is_emptied(attr.ino)):
            if self.is_emptied(attr.ino) and not self._arena.is_on_disk(attr.ino):
                with contextlib.suppress(OSError):  # a gap within one page leaves no hole
                    if self._arena.read(attr.ino, WORD_BYTES) == bytes(WORD_BYTES):
                        return True
            return 0 < attr.blocks * BLOCK_BYTES < attr.size
        file = self._files[attr.ino]
        with self._lock:
            start, stop = next(iter(file.filled), (0, file.front or 0))
        return start > 0 or stop < attr.size

    def has_editors(self, ino: int) -> bool:
        """Returns whether a writer has opened a file without O_TRUNC and O_EXCL."""
        return ino in self._files and self._files[ino].has_editors

    def only_appends(self, ino: int) -> bool:
        return ino in self._files and self._files[ino].only_appends

    def needs_plain_lane(self, ino: int) -> bool:
        is_edited = self.has_editors(ino) and not self.only_appends(ino)
        return is_edited and ino not in self._open_files.mapped

    def sees_writes(self, ino: int) -> bool:
        """Returns whether all writes to a file pass through the worker."""
        file, open_files = self._files.get(ino), self._open_files
        is_outside = ino in open_files.outside and ino not in self.left
        if file is None or ino in open_files.mapped or is_outside:
            return False
        return ino in open_files.plain_writers or not file.has_descriptors

    def steps(self, ino: int) -> bytes:
        """Returns the changes that are not published, for `decode`."""
        with self._lock:
            self._end_front(ino, file := self._files.get(ino) or _ChangedFile())
            return bytes(file.steps)

    # ranges for the copy at an fsync (replicator.replicas.fallback.sync_order)

    def take_written(self, ino: int) -> Ranges | None:
        """Returns the ranges that have changed since the last call, except for appended bytes. None: unknown."""
        self._check_written(ino)
        with self._lock:
            if ino in self._files:
                self._files[ino].closes += 1  # a running store is then recorded again
            written, self._written[ino] = self._written.get(ino), Ranges()
        return written

    def forget_written(self, ino: int) -> None:
        with self._lock:
            self._written.pop(ino, None)

    def _note_written(self, ino: int, step: Step) -> None:
        if ino not in self._written:
            return
        if step.kind in (StepKind.EMPTY, StepKind.UNKNOWN, StepKind.NOTICE):
            del self._written[ino]
        elif step.start != step.stop:
            start, stop = sorted((step.start, step.stop))
            # coarse ranges stay few
            self._written[ino].add(start - start % GRAIN_BYTES, stop + -stop % GRAIN_BYTES)

    def _check_written(self, ino: int) -> None:
        is_appended = self.only_appends(ino) and not self._open_files.may_be_mapped(ino)
        if not (is_appended or self.sees_writes(ino)):
            self.forget_written(ino)

    # publishing

    @contextlib.asynccontextmanager
    async def publishing(self, ino: int) -> AsyncIterator[None]:
        """Surrounds the publication of a file's present generation. After an exception, its changes remain."""
        self._check_written(ino)
        file = self._files.get(ino) or _ChangedFile()
        with self._lock:
            self._end_front(ino, file)
            file.closes += 1
            file.is_summarised = False
            generation = file.generation
        if file.has_descriptors and not self.sees_writes(ino):
            file.wants_base = file.wants_base or self._is_unfilled(ino)
        async with self.renewing_base(ino):
            yield
        if self._files.get(ino) is file:
            self._forget(ino, file, generation)

    @contextlib.asynccontextmanager
    async def renewing_base(self, ino: int) -> AsyncIterator[int | None]:
        """Yields a copy of a file that wants a base, before it is published. The copy becomes its base afterwards."""
        file = self._files.get(ino) or _ChangedFile()
        close = file.closes = file.closes + 1
        base_fd = await self._copy(ino) if file.wants_base else None
        try:
            yield base_fd
            if self._files.get(ino) is file and close > file.base_close:
                file.base_fd, base_fd, file.base_close = base_fd, file.base_fd, close
        finally:
            self._close(base_fd)

    def reset(self, ino: int) -> None:
        """Notes that a file has just the bytes of a published version."""
        self.forget_written(ino)
        self._forget_all(ino)

    def _forget_all(self, ino: int) -> None:
        if (file := self._files.get(ino)) is not None:
            file.front = None
            self._forget(ino, file, file.generation)
            self._close(file.base_fd)
            file.base_fd, file.base_close = None, file.closes

    def _forget(self, ino: int, file: _ChangedFile, generation: int) -> None:
        with self._lock:
            if generation <= file.published:
                return
            del file.steps[: generation - file.published]
            file.published = generation
            file.is_summarised &= bool(file.steps)
            self._unsave(ino, file)
            if file.steps and not (file.is_summarised or self.is_emptied(ino)):
                self._save(ino, file, bytes(file.steps))

    # bases, for passthrough

    def _is_unfilled(self, ino: int) -> bool:
        """Returns whether a file looks as if its creator has only sized it. An error costs a copy or a conflict."""
        open_files = self._open_files
        may_go_on = open_files.may_be_mapped(ino) or open_files.is_syncing(ino)
        if self._arena.is_on_disk(ino) or not (may_go_on or open_files.has_holes(ino)):
            return False
        with self._arena.opened(ino, os.O_RDONLY) as fd:
            size = os.fstat(fd).st_size
            samples = (read(fd, size * eighths // 8, PAGESIZE) for eighths in (5, 6, 7))
            return size > 0 and all(sample == bytes(PAGESIZE) for sample in samples)

    def is_hidden(self, ino: int) -> bool:
        """Returns whether a new writer of a file would get passthrough in any case."""
        return ino in self.in_passthrough or ino in self._open_files.mapped

    def want_base(self, ino: int) -> None:
        """Lets each version of a file leave a base, because it is edited in passthrough."""
        if ino in self._files:
            self._files[ino].wants_base = True

    async def take_base(self, ino: int, *, may_copy: bool = True) -> None:
        """Copies a file that has its published contents, if it wants a base and has none.

        Without *may_copy*, because a mapping may have changed the file, this only waits for another open's copy.
        """
        file = self._files.get(ino)
        if file is None or not file.wants_base:
            return
        closes, stamp = file.closes, self._open_files.stamp(ino)
        async with file.copying:
            base_fd = await self._copy(ino) if may_copy and file.base_fd is None else None
        is_same = (closes, stamp) == (file.closes, self._open_files.stamp(ino))
        if is_same and self._files.get(ino) is file and file.base_fd is None:
            file.base_fd = base_fd
        else:
            self._close(base_fd)

    @contextlib.contextmanager
    def base(self, ino: int) -> Iterator[int | None]:
        """Yields a descriptor of a file's base, or None if it has none."""
        file = self._files.get(ino)
        fd = None if file is None or file.base_fd is None else os.dup(file.base_fd)
        try:
            yield fd
        finally:
            self._close(fd)

    async def _copy(self, ino: int) -> int | None:
        arena = self._arena
        with (
            contextlib.suppress(OSError),
            contextlib.ExitStack() as stack,
            contextlib.ExitStack() as unless_done,
        ):
            room = arena.room_for_copy(arena.used_bytes(ino), BASE_SHARE)
            if stack.enter_context(room):
                arena.drafts.add(copy := arena.new_unnamed())
                unless_done.callback(self._close, copy)
                with arena.opened(ino, os.O_RDONLY) as fd:
                    await run_in_thread(copy_sparse, fd, copy, os.fstat(fd).st_size)
                unless_done.pop_all()
                return copy
        return None

    def _close(self, fd: int | None) -> None:
        if fd is not None:
            self._arena.drafts.discard(fd)
            self._arena.reclaimer.close(fd)
