"""Adds up the memory and the objects below a path, by run and by user. It runs where all names are known.

Invariants:
- It counts only in directories that the caller may list. A deleted directory counts only for the owners of its files.
- It ends after COUNT_S, and then says that it is incomplete.
"""

import contextlib
import stat
from collections.abc import Container

import trio

from fs.checkpoints.kinds import SMALL_BYTES
from fs.checkpoints.records import SavedFile, VersionId
from fs.errors import CkptfsError, FsError
from fs.metadata.paths import directory_of
from fs.threads import in_slices
from fs.types import BLOCK_BYTES, PROVISIONAL, ROOT_INO
from mount.node.commands.paths import PAGE_ENTRIES
from mount.node.node import Node
from mount.protocol.history import COUNT_S, Usage
from mount.protocol.permissions import READ, SEARCH, caller
from replicator.saves.history.places import account_of

MAX_ROWS = 2000  # then further directories count for the top one


class UsageCounter:
    """Counts below the directory *top*. A file belongs to the nearest of *runs*, or else to an entry of *top*."""

    def __init__(self, node: Node, top: str, runs: Container[str]) -> None:
        self.rows: dict[tuple[str, int], Usage] = {}
        self._node = node
        self._top = top
        self._runs = runs
        self._owners: dict[str, int] = {}  # of the directories that the caller may list
        self._counted: set[VersionId] = set()

    async def count(self) -> bool:
        """Fills `rows`. Returns whether they are complete."""
        is_complete = False
        with trio.move_on_after(COUNT_S), contextlib.suppress(CkptfsError, FsError):
            await self._count_names()
            is_complete = True
        await self._count_held()
        await self._count_objects()
        return is_complete

    def _row(self, key: str, uid: int) -> Usage:
        directory = account_of(directory_of(key), self._top, self._runs)
        is_known = directory in self._runs or (directory, uid) in self.rows
        if not is_known and len(self.rows) >= MAX_ROWS:
            directory = self._top
        return self.rows.setdefault((directory, uid), Usage(directory, uid))

    def _may_see(self, key: str, uid: int) -> bool:
        is_open = directory_of(key) in self._owners or caller.get().acts_for(uid)
        return is_open and key.startswith(self._top)

    async def _count_names(self) -> None:
        core, cluster, waiting = self._node.core, self._node.cluster, [self._top]
        while waiting:
            await trio.lowlevel.checkpoint()
            entries = await core.tree.entries(directory := waiting.pop())
            attr = core.paths.find(directory) if directory else core.index.attr(ROOT_INO)
            if attr is None or not caller.get().may(attr, READ | SEARCH):
                continue
            self._owners[directory] = attr.uid
            waiting += [entry.key for entry in entries if stat.S_ISDIR(entry.mode)]
            files = [entry for entry in entries if stat.S_ISREG(entry.mode)]
            if cluster is not None:
                large = (file.ino for file in files if file.size > SMALL_BYTES)
                await cluster.replicas.locations.refresh(large)
            async for file in in_slices(files):
                self._add_memory(file, self._memory_of(file))

    def _memory_of(self, file: SavedFile) -> int:
        core, cluster = self._node.core, self._node.cluster
        if (attr := core.index.attr_by_number(file.ino)) is None:
            return 0
        if cluster is not None:
            return file.size * len(cluster.replicas.locations.live(attr.ino))
        if core.open_files.arena.is_on_disk(attr.ino):
            return 0
        return self._node.vfs.getattr(attr.ino).blocks * BLOCK_BYTES

    def _add_memory(self, file: SavedFile, size_bytes: int) -> None:
        if size_bytes and file.id not in self._counted:
            self._counted.add(file.id)
            self._row(file.key, file.uid).memory_bytes += size_bytes

    async def _count_held(self) -> None:
        """Counts the deleted files that a safe checkpoint still needs."""
        node = self._node
        for series in list(node.keeper.book.series.values()) if node.keeper else ():
            async for file in in_slices(series.record.files()):
                if file.id in self._counted or not self._may_see(file.key, file.uid):
                    continue
                others = node.cluster.replicas.site.copies_of(file.id) if node.cluster else ()
                is_here = file.id in node.core.own_files.held
                self._add_memory(file, file.size * (len(others) + is_here))

    async def _count_objects(self) -> None:
        after = self._top
        while after.startswith(self._top) and (
            page := self._node.core.objects.page(after, PAGE_ENTRIES)
        ):
            async for stored in in_slices(page):
                uid = stored.uid
                if stored.version == PROVISIONAL:  # a listing of the store names no owners
                    uid = self._owners.get(directory_of(stored.key), uid)
                if stored.size and self._may_see(stored.key, uid):
                    self._row(stored.key, uid).store_bytes += stored.size
            after = page[-1].key
