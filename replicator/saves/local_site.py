"""The RAM of a single mount, as the keeper sees it (replicator.saves.site.Site). Its records are in the index."""

import os
from collections.abc import Callable, Collection
from weakref import WeakKeyDictionary

import trio

from fs.cache.open_files import OpenFiles
from fs.checkpoints.records import (
    Editor,
    Ending,
    OpenWriter,
    SavedFile,
    SeriesRecord,
    VersionId,
)
from fs.metadata.catalog import Catalog
from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys
from fs.syscalls import close_outside_loop
from fs.threads import in_slices
from fs.types import Attr, Op
from fs.writers.journal import Journal
from fs.writers.recording import OpenEntries
from fs.writers.writes import Writer
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.site import Comeback, OnEnding, Recover

NOTE = "keeper:"
POLL_S = 0.1
MAX_ENDINGS, MAX_ENDINGS_BYTES = 64, 128 << 10
CLOCK_ERROR_NS = 20 * 10**6  # the clock of files ticks coarsely


class OwnFiles:
    """The versions and the writers in the arena of this node, whose number is *arena*.

    *endings*: of the writers that have ended last, the oldest first.
    """

    def __init__(self, index: Index, open_files: OpenFiles, paths: ObjectKeys, arena: int) -> None:
        self.held = open_files.pins.held
        self.index = index
        self.open_files = open_files
        self.paths = paths
        self.arena = arena
        self.endings: tuple[Ending, ...] = ()
        self.journal = Journal(index, arena, open_files.arena.now_ns, self._add)
        self.entries = OpenEntries(self.journal, index, open_files)
        self._since_ns: dict[int, int] = {}

    def recover(self, *, is_new_mount: bool, is_running: Callable[[Writer], bool]) -> None:
        """Takes over the record of writers. The keeper may not have heard of the last deaths."""
        self.journal.load(is_new_mount=is_new_mount, is_running=is_running)
        self.entries.take_over()

    def writers(self) -> list[OpenWriter]:
        """Returns the files that are open for writing."""
        since_ns = {}
        for node in self.open_files.writing_inodes():
            open_ns = int((self.open_files.writing_for_s(node) or 0) * 1e9)
            now = self.open_files.arena.now_ns() - open_ns
            known = self._since_ns.get(node, now)
            since_ns[node] = known if not open_ns or abs(known - now) < CLOCK_ERROR_NS else now
        self._since_ns = since_ns
        keys = self._written_keys
        return [
            OpenWriter(key, self.arena, ns) for node, ns in since_ns.items() for key in keys(node)
        ]

    def _written_keys(self, node: int) -> list[str]:
        """Returns the names of a file. An edit of a version that another node has replaced may still be merged."""
        is_rewritten = self.open_files.writer_flags(node) & os.O_TRUNC
        is_edit = self.open_files.was_mapped(node) or not (
            is_rewritten or node in self.open_files.logs
        )
        return self.paths.current_keys(node) if is_edit else self.paths.keys(node)

    def editors(self) -> list[Editor]:
        """Returns the open files about which `writers` does not say enough."""
        editors = []
        for attr in filter(None, map(self.index.attr, self.open_files.writing_inodes())):
            is_overtaken = not attr.nlink and self.open_files.has_unsaved_bytes(attr)
            is_awaited = is_overtaken or self.open_files.was_mapped(attr.ino)
            if (is_loaded := self._is_only_loaded(attr)) or is_awaited:
                editors += [
                    Editor(key, self.arena, is_awaited, is_loaded)
                    for key in self._written_keys(attr.ino)
                ]
        return sorted(editors)

    def _is_only_loaded(self, attr: Attr) -> bool:
        open_files, node = self.open_files, attr.ino
        if open_files.writer_flags(node) & (os.O_ACCMODE | os.O_TRUNC | os.O_CREAT) != os.O_RDWR:
            return False
        if not attr.nlink or attr.mtime_ns >= self._since_ns.get(node, 0):
            return False
        return not (open_files.has_unsaved_bytes(attr) or open_files.has_holes(node))

    def note_leaving(self) -> None:
        """Notes that the node leaves in order, which is no death of its writers."""
        self._add(Ending(self.arena, self.open_files.arena.now_ns(), has_died=False))

    def _add(self, ending: Ending) -> None:
        endings = [*self.endings, ending][-MAX_ENDINGS:]
        while sum(map(_size_bytes, endings)) > MAX_ENDINGS_BYTES:
            del endings[0]
        self.endings = tuple(endings)

    def node_of(self, version: VersionId) -> int | None:
        """Returns the file that has all of a version in this arena, and that no process is changing."""
        attr = self.index.attr_by_number(version[0])
        if attr is None or not (attr.nlink and attr.cached) or attr.version != version[1]:
            return None
        return None if self.open_files.has_writers(attr.ino) else attr.ino

    def has(self, version: VersionId) -> bool:
        return version in self.held or self.node_of(version) is not None

    def hold(self, version: VersionId) -> None:
        if version not in self.held and (node := self.node_of(version)) is not None:
            self.held.hold(version, node)

    def reader(self, version: VersionId) -> Callable[[int, int], bytes] | None:
        node = self.node_of(version)
        try:
            fd = (
                self.held.open(version)
                if node is None
                else self.open_files.arena.open(node, os.O_RDONLY)
            )
        except OSError:
            return None
        if fd is None:
            return None
        is_in_store = self.open_files.arena.is_in_store(fd)
        return _Descriptor(fd, close_outside_loop if is_in_store else os.close).read


def _size_bytes(ending: Ending) -> int:
    return 9 * len(ending.inos or ()) + sum(map(len, ending.open_keys))


class _Descriptor:
    """Closes a descriptor when the thread that reads it has ended, also if no task waits for that any more."""

    def __init__(self, fd: int, close: Callable[[int], None]) -> None:
        self._fd = fd
        self._close = close

    def read(self, offset: int, length: int) -> bytes:
        return os.pread(self._fd, length, offset)

    def __del__(self) -> None:
        self._close(self._fd)


def attr_of(file: SavedFile, node: int, *, cached: int = 0) -> Attr:
    """Returns the attributes of a recorded version."""
    times_ns = (file.mtime_ns,) * 3
    return Attr(
        node, file.mode, 1, file.uid, file.gid, 0, file.size, 0, *times_ns, file.version, cached
    )


class LocalSite:
    """A mount without a cluster. It holds the targets of its object store."""

    has_replicas = False

    def __init__(self, book: SeriesBook, own: OwnFiles, catalog: Catalog) -> None:
        self._book = book
        self._own = own
        self._index = own.index
        self._catalog = catalog
        self._wanted: WeakKeyDictionary[KeptSeries, set[VersionId]] = WeakKeyDictionary()
        self._reported: set[OpenWriter] = set()
        self._endings: tuple[Ending, ...] = ()

    async def load(self) -> dict[str, bytes]:
        rows = self._index.db.execute("SELECT key,value FROM note WHERE key GLOB ?", (NOTE + "*",))
        return {key.removeprefix(NOTE): bytes(value) for key, value in rows}

    async def save(self, record_id: str, data: bytes | None) -> None:
        with self._index.transaction():
            if data is None:
                self._index.db.execute("DELETE FROM note WHERE key=?", (NOTE + record_id,))
            else:
                self._index.set_note(NOTE + record_id, data)

    async def run(self, recover: Recover, on_ending: OnEnding) -> None:
        self._own.journal.send_again()
        while True:
            self._read_journal()
            writers = set(self._own.writers())
            for writer in writers ^ self._reported:
                self._book.note_writer(writer.key)
            self._reported = writers
            self._report_endings(on_ending)
            await trio.sleep(POLL_S)

    async def catch_up_writers(self) -> None:
        self._read_journal()

    def _read_journal(self) -> None:
        journal = self._own.journal
        rows = journal.unsent(journal.backlog)
        for name, value in rows.values.items():
            self._book.writers.apply(journal.arena, name, value)
        journal.settle(rows, has_arrived=True)

    def _report_endings(self, on_ending: OnEnding) -> None:
        if self._endings is not self._own.endings:
            known, self._endings = set(self._endings), self._own.endings
            for ending in self._endings:
                if ending not in known:
                    on_ending(ending)

    def endings(self, arena: int) -> tuple[Ending, ...]:
        return self._endings

    def writers(self) -> list[OpenWriter]:
        self._read_journal()
        writers = self._own.writers()
        self._reported.update(writers)
        return writers

    def writer_of(self, file: SavedFile) -> int:
        return 0

    def is_edited(self, file: SavedFile) -> bool:
        return False

    def closed_ns(self, file: SavedFile) -> int:
        return file.mtime_ns

    async def find_returned(self, arenas: Collection[int]) -> dict[int, Comeback]:
        return {}

    async def find_silent(self, arenas: Collection[int]) -> set[int]:
        return set()

    async def find_cut_off(self, arenas: Collection[int]) -> set[int]:
        return set()

    def away_ns(self, arena: int) -> int:
        return 0

    async def forget_closed(self) -> None:
        """Does nothing: `writers` is never late."""

    def suspect(self, arenas: Collection[int]) -> None:
        """Does nothing: there are no other arenas."""

    async def look_up(self, files: Collection[SavedFile]) -> None:
        """Does nothing: the index knows all copies."""

    def reader(self, file: SavedFile) -> Callable[[int, int], bytes] | None:
        return self._own.reader(file.id)

    async def hold(self, record: SeriesRecord, files: Collection[SavedFile]) -> None:
        twins = () if record.restoration is None else record.restoration.restored
        versions = [file.id for file in files]
        wanted = {*versions, *((ino, file.version) for file, ino in twins)}
        series = self._book.series
        has_changed = wanted != self._wanted.get(series[record.name])
        self._wanted[series[record.name]] = wanted
        async for version in in_slices([each for each in versions if each not in self._own.held]):
            self._own.hold(version)
        async for file, ino in in_slices(twins):
            self._own.held.hold_as((ino, file.version), file.id)
        if has_changed:
            # after a restart, other series may not have been reviewed yet
            needed = (self._wanted.get(each, each.kept) for each in series.values())
            await self._own.held.keep_only(set().union(*needed))

    def has_copy(self, file: SavedFile) -> bool:
        return self._own.has(file.id)

    def is_readable(self, file: SavedFile) -> bool:
        attr = self._index.attr_by_number(file.ino)
        return attr is not None and bool(attr.cached)

    def has_all_copies(self, file: SavedFile) -> bool:
        return False

    def is_held(self, file: SavedFile) -> bool:
        return file.id in self._own.held

    def is_held_by_absent(self, files: Collection[SavedFile]) -> bool:
        return False

    def is_replicated(self, file: SavedFile) -> bool:
        return False

    def without(self, arenas: Collection[int]) -> LocalSite:
        return self

    def is_short_of_memory(self) -> bool:
        return False

    async def create(self, parent: int, name: bytes, file: SavedFile) -> None:
        node = self._index.node_ids.node(file.ino)
        blocks = self._own.held.bring_back(file.id, node)
        new = attr_of(file, node, cached=int(blocks > 0))._replace(blocks=blocks)
        op = Op(file.uid, file.gid)
        await self._catalog.make(parent, name, new, None, lambda ino: file.mtime_ns, op)
