"""Notes in the journal which process changes which name, and then lets the vfs change it.

Invariant: an entry is written before its change, so that the transaction of the change can take it along. It is
removed if the change fails.
"""

import contextlib
import os
import stat
from collections import deque
from collections.abc import Awaitable, Callable, Iterator

from fs.cache.open_files import OpenFiles
from fs.checkpoints.aside import is_aside
from fs.checkpoints.kinds import LOG, SMALL_BYTES, WEIGHTS, Suffix, kind_of
from fs.checkpoints.names import guess, recognise
from fs.checkpoints.records import SavedFile, replace
from fs.checkpoints.vocabulary import is_tracker
from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys
from fs.posix.outputs import repeats_save
from fs.posix.vfs import Vfs
from fs.types import FH_INO_MASK, FH_WRITABLE, NO_INODE, Attr, Change, Op, Source
from fs.writers.journal import EntryId, Journal
from fs.writers.rivals import without_step
from fs.writers.writes import SECOND_NS, Kind, Write, Writer

Place = tuple[int, bytes]
RECENT_ENTRIES = 16
SPARSE_ROLES = 1024
TIMED_READS = 64
TEXT_BYTES = 256


class OpenEntries:
    """The entries in *journal* of the files that are being written. Files are node ids, writers are numbers."""

    def __init__(self, journal: Journal, index: Index, open_files: OpenFiles) -> None:
        self.journal = journal
        self._index = index
        self._open_files = open_files
        self._entries: dict[int, EntryId] = {}
        self._edits: dict[int, dict[int, Write]] = {}  # by file and writer
        self._filling: set[int] = set()  # closed with holes, and perhaps still mapped
        self._duplicated: set[int] = set()  # only their release shows that they are closed
        self._sparse: deque[tuple[int, str]] = deque(maxlen=SPARSE_ROLES)  # by writer
        self._reads: deque[tuple[Attr, int, str]] = deque(maxlen=TIMED_READS)

    def take_over(self) -> None:
        """Finds the entries of the files that were opened under an earlier worker."""
        writing = {
            self._index.node_ids.ino(node): node for node in self._open_files.writing_inodes()
        }
        for writer in self.journal.running():
            for edit in writer.edits:
                if edit.ino in writing:
                    self.begin_edit(writing[edit.ino], edit)
                else:
                    self.journal.note_edit(edit, is_open=False)
            for entry, write in self.journal.entries_of(writer.id[1]):
                if write.is_open and write.ino in writing:
                    self._entries[writing[write.ino]] = entry

    def writer_of(self, node: int) -> int:
        return self._entries.get(node, (0, 0))[0]

    def begin(self, node: int, write: Write) -> None:
        if self.writer_of(node) == write.writer[1] and self.reopen(node, write.writer[1]):
            return  # it truncates the file that it has just opened
        self._end(node, is_by_death=False)
        for attr, writer, key in self._reads:  # a mapping keeps a loaded file open
            if writer == write.writer[1]:
                self.journal.note_source(writer, key, self._source_of(attr))
        self._entries[node] = self.journal.add(write)

    def reopen(self, node: int, writer: int) -> bool:
        """Continues a writer's last entry if it is about this file: some libraries create a file, then fill it."""
        ino, since_ns = self._index.node_ids.ino(node), self.journal.now_ns() - SECOND_NS // 4
        for entry, write in self.journal.entries_of(writer)[-1:]:
            if write.kind is Kind.FILE and write.ino == ino and write.ended_ns >= since_ns:
                self._entries[node] = entry
                self.journal.set(entry, replace(write, is_open=True))
                return True
        return False

    def begin_read(self, attr: Attr, writer: int, key: str) -> None:
        """Notes that a process opens weights for reading. *attr*: as before the open."""
        self.journal.note_load(writer, key)
        self.journal.note_read(writer, key, attr.mtime_ns)
        self.journal.note_source(writer, key, self._source_of(attr))
        self._reads.append((attr, writer, key))

    def end_read(self, node: int) -> None:
        """Notes that the last reader has closed a file. The kernel does not say who releases one."""
        for attr, writer, key in [read for read in self._reads if read[0].ino == node]:
            self._reads.remove((attr, writer, key))
            self.journal.note_read(writer, key, attr.mtime_ns)
            self.journal.note_source(writer, key, self._source_of(attr))

    def _source_of(self, attr: Attr) -> Source:
        arena = self._open_files.arena
        if arena.sources.prefetched.get(attr.ino) == attr.version:
            return Source.STORE  # no RAM has survived
        if not attr.cached:  # a single mount has no other node
            return arena.sources.of(attr.ino, attr.version) if self.journal.arena else Source.STORE
        if arena.is_on_disk(attr.ino):
            return Source.DISK if arena.overflow is None else Source.STORE
        return Source.RAM

    def begin_edit(self, node: int, edit: Write) -> None:
        """Notes that a process opens a file in which it may fill a slice."""
        self._edits.setdefault(node, {})[edit.writer[1]] = edit
        self.journal.note_edit(edit, is_open=True)

    def has_editors(self, node: int) -> bool:
        return node in self._edits

    def end_edit(self, node: int, writer: int, *, is_by_death: bool) -> None:
        if (edit := self._edits.get(node, {}).get(writer)) is not None:
            self.journal.note_edit(edit, is_open=is_by_death)

    def note_time(self, node: int, writer: int, mtime_ns: int) -> None:
        """Notes that a writer sets the time of the file that it has just written."""
        ino = self._index.node_ids.ino(node)
        for entry, write in self.journal.entries_of(writer)[-RECENT_ENTRIES:][::-1]:
            if write.kind is Kind.FILE and write.ino == ino:
                self.journal.set(entry, replace(write, given_ns=mtime_ns))
                return

    def note_close(self, node: int, *, is_by_death: bool) -> None:
        """Notes that a descriptor is being closed. Another one may still write."""
        if is_by_death and self._end_unused(node, is_by_death=True):
            return
        # torch.from_file sizes a file, closes it, and then fills it through a mapping
        if is_by_death or not (self._is_unfilled(node) or self._is_duplicated(node)):
            self._end(node, is_by_death=is_by_death)
        elif node in self._entries:
            self._filling.add(node)

    def _is_duplicated(self, node: int) -> bool:
        """Returns whether weights have had a close before their first byte, as in `cat > last.pt`."""
        write = self.journal.get(self._entries[node]) if node in self._entries else None
        if write and write.is_open and write.is_data:
            stamp = self._open_files.stamp(node)
            self._duplicated.update([node] if stamp and not stamp.size else ())
        return node in self._duplicated

    def note_still_open(self, node: int) -> None:
        """Takes a close back. For `cat > last.pt`, a shell opens the file, duplicates the descriptor, and closes it."""
        entry = self._entries.get(node)
        write = entry and self.journal.get(entry)
        # np.memmap keeps a duplicate for as long as its mapping, also of a finished file.
        if entry and write and not (write.is_open or self._open_files.may_be_mapped(node)):
            self.journal.set(entry, replace(write, is_open=True, size=0))
            self.journal.hurry(entry)

    def _end_unused(self, node: int, *, is_by_death: bool) -> bool:
        """Ends an entry as of its last close, if nothing was written since. Returns whether it has done that."""
        entry, stamp = self._entries.get(node), self._open_files.stamp(node)
        write = entry and self.journal.get(entry)
        if entry is None or write is None or stamp is None:
            return False
        if self._open_files.writer_flags(node) & (os.O_APPEND | os.O_RDWR) != os.O_APPEND:
            return False  # an edit in place may leave its size and time
        is_unchanged = 0 < write.size == stamp.size and stamp.mtime_ns <= write.ended_ns
        if not (write.is_open and is_unchanged):
            return False
        # A writer may also die just before it appends the rest. It would not have written `latest` then.
        if is_by_death and not any(
            (other != entry and repeats_save(write.key, write.size, one.key, one.size))
            or (is_tracker(one.key) and not one.is_open and one.began_ns >= write.ended_ns)
            for other, one in self.journal.entries_of(write.writer[1])
            if one.kind is Kind.FILE
        ):
            return False
        self.journal.set(self._entries.pop(node), replace(write, is_open=False))
        self._filling.discard(node)
        return True

    def note_sync(self, node: int) -> None:
        """Notes an fsync(2). A closed file is then saved, whatever holes it has."""
        if node in self._filling:
            self._end(node, is_by_death=False)

    def unfilled_by(self, writer: int) -> list[int]:
        """Returns a process's mapped files that have holes, and whose stores the kernel may still hold back."""
        plain = (node for node in self._filling if node in self._open_files.plain_writers)
        return [
            node for node in plain if self.writer_of(node) == writer and self._is_unfilled(node)
        ]

    def note_exit(self, writer: int) -> None:
        """Ends the entries of a process's mappings that are not torn. Their release can come after its end."""
        finished = []
        for node in self._filling:
            write = (
                self.journal.get(self._entries[node]) if self.writer_of(node) == writer else None
            )
            if write and (not self._is_unfilled(node) or self._may_be_sparse(write)):
                finished.append(node)
        for node in finished:
            self._end(node, is_by_death=False)

    def _is_unfilled(self, node: int) -> bool:
        return self._open_files.may_be_mapped(node) and self._open_files.has_holes(node)

    def _end(self, node: int, *, is_by_death: bool) -> None:
        self._filling.discard(node)
        self._duplicated.discard(node)
        entry, attr = self._entries.get(node), self._index.attr(node)
        write = entry and self.journal.get(entry)
        if entry is None or write is None or attr is None:
            return
        with contextlib.suppress(OSError):
            attr = self._open_files.observe(attr)
        now_ns = self.journal.now_ns()
        ended_ns = max(write.began_ns, min(attr.mtime_ns, now_ns)) if is_by_death else now_ns
        if attr.size > SMALL_BYTES and self._open_files.has_holes(node):
            write = replace(write, is_sparse=True)
        self.journal.set(
            entry, replace(write, size=attr.size, ended_ns=ended_ns, is_open=is_by_death)
        )
        if is_by_death:
            del self._entries[node]

    def note_release(self, node: int, has_died: Callable[[Writer], bool]) -> None:
        """Notes that the last writer is done. A mapping, or another process, may have written since the close."""
        self._edits.pop(node, None)
        self._duplicated.discard(node)
        if node not in self._entries or self._end_unused(node, is_by_death=False):
            return
        write, stamp = self.journal.get(self._entries[node]), self._open_files.stamp(node)
        if write and stamp and (write.is_open or stamp.mtime_ns > write.ended_ns):
            writer = self.journal.writer(write.writer[1])
            is_unfilled = write.is_open and self._is_unfilled(node)
            is_torn = is_unfilled and has_died(writer) and not self._may_be_sparse(write)
            if is_unfilled and not is_torn:
                self._sparse.append((write.writer[1], write.role))
            self._end(node, is_by_death=is_torn)
        self._entries.pop(node, None)
        self._filling.discard(node)

    def _may_be_sparse(self, write: Write) -> bool:
        """Returns whether holes may be meant to stay, as in a replay buffer that is half empty."""
        if (write.writer[1], write.role) in self._sparse:
            return True  # step_2/buffer.memmap had them too
        _, last = self.journal.entries_of(write.writer[1])[-1]
        return not last.is_open  # the job has gone on, and written step_3/meta.json


class RecordingVfs:
    """The calls of *vfs* that the record covers. *writer_of*: the number of the process behind a request, or 0."""

    def __init__(
        self,
        vfs: Vfs,
        open_file: Callable[[int, int, Op], Awaitable[int]],
        paths: ObjectKeys,
        entries: OpenEntries,
        writer_of: Callable[[Op], int],
    ) -> None:
        self._vfs = vfs
        self._open_file = open_file
        self._index = vfs.index
        self._paths = paths
        self._entries = entries
        self._journal = entries.journal
        self._writer_of = writer_of

    def _entry(
        self, op: Op, kind: Kind, key: str | None, attr: Attr | None, old: Attr | None
    ) -> Write | None:
        """Describes a change of the name *key*, which is about *attr* and replaces *old*. None: it is not recorded."""
        if key is None or is_aside(key):
            return None
        is_directory = kind is Kind.DIRECTORY or (attr is not None and stat.S_ISDIR(attr.mode))
        if (not is_directory and kind_of(key) is LOG) or not (writer := self._writer_of(op)):
            return None
        now_ns = self._journal.now_ns()
        return Write(
            (self._journal.arena, writer), kind, key + "/" * is_directory, now_ns, now_ns,
            NO_INODE if attr is None else self._index.node_ids.ino(attr.ino),
            size=attr.size if attr is not None and kind is Kind.DELETE else 0,
            replaced_ns=None if old is None else old.mtime_ns, is_open=kind is Kind.FILE,
        )  # fmt: skip

    def _with_text(self, key: str | None, old: Attr | None) -> SavedFile | None:
        """Returns a version that is about to be replaced, if it is short enough for the record. It may be a pointer."""
        if key is None or old is None or not 0 < old.size <= TEXT_BYTES or kind_of(key) is WEIGHTS:
            return None
        vfs, text = self._vfs, None
        if stat.S_ISLNK(old.mode):
            text = self._index.target(old.ino)
        elif stat.S_ISREG(old.mode) and old.cached and not vfs.open_files.has_writers(old.ino):
            with contextlib.suppress(OSError):
                text = None if vfs.arena.is_on_disk(old.ino) else vfs.arena.read(old.ino, old.size)
        if text is None or len(text) != old.size:
            return None
        version = self._index.version_id(old.ino, old.version)
        return SavedFile(key, *version, old.size, old.mtime_ns, old.mode, old.uid, old.gid, text)

    @contextlib.contextmanager
    def _recording(self, write: Write | None) -> Iterator[EntryId | None]:
        entry = None if write is None else self._journal.add(write)
        try:
            yield entry
        except Exception:
            if entry is not None:
                self._journal.set(entry, None)
            raise

    def _changing(
        self, op: Op, kind: Kind, place: Place, attr: Attr | None = None
    ) -> contextlib.AbstractContextManager[EntryId | None]:
        return self._recording(self._entry(op, kind, self._paths.key(*place), attr, None))

    def _note_weights(
        self, op: Op, key: str | None, *, is_written: bool, mtime_ns: int = 0
    ) -> None:
        if self._vfs.fences and key is not None:
            names = key, without_step(key)
            self._vfs.fences.note_weights(op, names, is_written=is_written, mtime_ns=mtime_ns)

    # names

    async def mkdir(self, parent: int, name: bytes, mode: int, op: Op) -> Attr:
        with self._changing(op, Kind.DIRECTORY, (parent, name)):
            return await self._vfs.mkdir(parent, name, mode, op)

    async def symlink(self, parent: int, name: bytes, target: bytes, op: Op) -> Attr:
        with self._changing(op, Kind.LINK, (parent, name)) as entry:
            attr = await self._vfs.symlink(parent, name, target, op)
        if entry is not None and (write := self._journal.get(entry)) is not None:
            ino = self._index.node_ids.ino(attr.ino)
            self._journal.set(entry, replace(write, ino=ino, ended_ns=self._journal.now_ns()))
        return attr

    async def link(self, ino: int, parent: int, name: bytes, op: Op) -> Attr:
        attr = self._index.attr(ino)
        write = self._entry(op, Kind.LINK, self._paths.key(parent, name), attr, None)
        if write is not None and attr is not None and not attr.nlink:  # O_TMPFILE
            attr = self._vfs.getattr(ino)
            write = replace(write, kind=Kind.FILE, size=attr.size, given_ns=attr.mtime_ns)
        with self._recording(write):
            return await self._vfs.link(ino, parent, name, op)

    async def unlink(self, parent: int, name: bytes, op: Op) -> None:
        old = self._index.child(parent, name)
        write = self._entry(op, Kind.DELETE, self._paths.key(parent, name), old, None)
        if write is not None and old is not None and stat.S_ISLNK(old.mode):
            write = replace(write, replaced=self._with_text(write.key, old))
        with self._recording(write):
            await self._vfs.unlink(parent, name, op)

    async def rmdir(self, parent: int, name: bytes, op: Op) -> None:
        with self._changing(op, Kind.DELETE, (parent, name), self._index.child(parent, name)):
            await self._vfs.rmdir(parent, name, op)

    async def rename(self, source: Place, destination: Place, flags: int, op: Op) -> None:
        self._note_weights(op, target := self._paths.key(*destination), is_written=True)
        if self._vfs.fences and target and (staged := self._paths.key(*source)):
            for _, file in self._entries.journal.entries_of(self._writer_of(op)):
                if file.key.startswith(f"{staged}/"):
                    self._note_weights(op, target + file.key.removeprefix(staged), is_written=True)
        moved, old = self._index.child(*source), self._index.child(*destination)
        write = moved and self._entry(op, Kind.MOVE, self._paths.key(*destination), moved, old)
        if write is not None:
            write = replace(
                write,
                source=f"{self._paths.key(*source)}{'/' * write.key.endswith('/')}",
                replaced=self._with_text(write.key, old),
            )
        with self._recording(write):
            is_unshared = write is not None and not self._journal.has_saved(write.writer[1])
            if is_unshared and write and moved and kind_of(write.key, moved.size) is WEIGHTS:
                self._note_change(op, write.key, moved)  # agent.state, which only its size tells
            await self._vfs.rename(source, destination, flags, op)

    # contents

    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, op: Op
    ) -> tuple[int, Attr]:
        self._note_weights(op, self._paths.key(parent, name), is_written=True)
        fh, attr = await self._vfs.create(parent, name, mode, flags, op)
        if fh & FH_WRITABLE and attr.nlink and (flags & os.O_TRUNC or not flags & os.O_APPEND):
            self._begin(op, self._paths.key(parent, name), attr, None)
        elif fh & FH_WRITABLE and attr.nlink:
            self._note_change(op, self._paths.key(parent, name), attr)
        return fh, attr

    async def open(self, ino: int, flags: int, op: Op) -> int:
        old, is_written = self._index.attr(ino), bool(flags & os.O_ACCMODE)
        mtime_ns = old.mtime_ns if old else 0
        self._note_weights(op, self._key_of(ino), is_written=is_written, mtime_ns=mtime_ns)
        replaced = self._with_text(self._key_of(ino), old) if flags & os.O_TRUNC else None
        fh = await self._open_file(ino, flags, op)
        key = self._key_of(ino)
        if old is None or key is None:
            return fh
        if not fh & FH_WRITABLE:
            if kind_of(key, old.size) is WEIGHTS:
                for name in self._paths.current_keys(ino) if old.nlink > 1 else [key]:
                    self._entries.begin_read(old, self._writer_of(op), name)
            return fh
        may_continue = not (old.size and flags & os.O_TRUNC)
        is_continued = may_continue and self._entries.reopen(ino, self._writer_of(op))
        if not (flags & os.O_TRUNC or is_continued):
            self._note_change(op, key, old)
        if flags & os.O_TRUNC and not is_continued:
            self._begin(op, key, old, old, replaced)
        elif not flags & os.O_APPEND and kind_of(key, old.size) is WEIGHTS:
            is_of_save = recognise(key) or guess(key) or Suffix.WRITTEN_WHOLE.fits(key)
            if is_of_save and (edit := self._entry(op, Kind.FILE, key, old, old)):
                self._entries.begin_edit(ino, edit)
        return fh

    async def setattr(self, ino: int, change: Change, op: Op) -> Attr:
        old = self._index.attr(ino)
        if change.size == 0 and old is not None and self._vfs.open_files.has_writers(ino):
            self._begin(op, self._key_of(ino), old, old)
        elif change.size is not None and old is not None:
            self._note_change(op, self._key_of(ino), old)
        if change.mtime_ns is not None:
            self._entries.note_time(ino, self._writer_of(op), change.mtime_ns)
        return await self._vfs.setattr(ino, change, op)

    async def fsync(self, fh: int) -> None:
        if fh & FH_WRITABLE:
            self._entries.note_sync(fh & FH_INO_MASK)
        await self._vfs.fsync(fh)

    async def release(self, fh: int) -> None:
        await self._vfs.release(fh)
        if not self._vfs.open_files.is_open(fh & FH_INO_MASK):
            self._entries.end_read(fh & FH_INO_MASK)

    def _note_change(self, op: Op, key: str | None, old: Attr) -> None:
        if key is not None and not is_aside(key) and kind_of(key) is not LOG:
            ino = self._index.node_ids.ino(old.ino)
            self._journal.note_change(self._writer_of(op), ino, old.mtime_ns * bool(old.size))

    def _key_of(self, node: int) -> str | None:
        return next(iter(self._paths.current_keys(node)), None)

    def _begin(
        self,
        op: Op,
        key: str | None,
        attr: Attr,
        old: Attr | None,
        replaced: SavedFile | None = None,
    ) -> None:
        if (write := self._entry(op, Kind.FILE, key, attr, old)) is not None:
            emptied = self._vfs.getattr(attr.ino)
            is_touched = old is None or emptied.mtime_ns != old.mtime_ns
            began_ns = (
                min(write.began_ns, emptied.mtime_ns)
                if is_touched and not emptied.size
                else write.began_ns
            )
            self._entries.begin(attr.ino, replace(write, began_ns=began_ns, replaced=replaced))
