"""Watches a directory store that the mount covers. Its calls follow the job's looks (mount.node.others.store_looks).

Invariants:
- An idle job costs one look at the top directory in each pass, and one at another key in every SPARE_PASSES.
- A change counts at once if it is older than SETTLED_S. A newer one is examined again in the next pass.
"""

import itertools
import stat
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from weakref import WeakValueDictionary

import trio

from fs.metadata.object_table import StoredObject
from fs.storage.base import PlainDirectory
from fs.storage.directory.tree import parent_of
from fs.storage.object_metadata import key_part
from fs.threads import in_slices
from fs.types import ROOT_INO
from replicator.saves.book import SeriesBook
from replicator.writeback.context import TransferContext
from replicator.writeback.others.arrivals import Arrivals
from replicator.writeback.others.store_watch import PAGE_ROWS, WATCHED, StoreWatch

SETTLED_S = 30.0
SPARE_PASSES = 3
MAX_DUE = 10 * WATCHED


class CoveredWatch(StoreWatch):
    """A path has no "/" at its end, and need not exist. *book* has the safe checkpoints."""

    def __init__(
        self,
        store: PlainDirectory,
        transfer: TransferContext,
        arrivals: Arrivals,
        check: Callable[[list[StoredObject]], Awaitable[object]],
        book: SeriesBook,
    ) -> None:
        super().__init__(store, transfer, arrivals, check)
        self._book = book
        self._due: dict[str, None] = {}  # paths
        self._due_files: dict[str, None] = {}  # known ones, of which a data loader has too many
        self._passes = 0
        self._partial: set[str] = set()  # directories with new names that wait for their turn
        self._listing: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()

    def note(self, paths: Iterable[str]) -> None:
        """Lets the next passes compare paths with the store."""
        for path in paths:
            due = self._due_files if self._transfer.objects.get(path) else self._due
            if len(due) < MAX_DUE:
                due[path] = None

    async def compare(self, path: str) -> None:
        """Compares a path with the store now, if that is possible. Raises CkptfsError."""
        if self._transfer.may_commit():
            await self._visit([self._key_of(path)])
        else:
            self.note([path])

    def is_partial(self, path: str) -> bool:
        """Returns whether the mount has begun to add the new names in a directory, and lacks some."""
        return path in self._partial

    async def add_more(self, path: str) -> None:
        """Continues with a directory that `is_partial`, for a process that lists it. Raises CkptfsError."""
        self._added = 0
        key = self._key_of(path)
        status = await self._status(key) if self._transfer.may_commit() else None
        if status is None or not stat.S_ISDIR(status.st_mode):
            self._partial.discard(path)
        else:
            self.note(new.removesuffix("/") for new in await self._list(key, status.st_ctime_ns))

    async def _list(self, prefix: str, ctime_ns: int) -> list[str]:
        async with self._listing.setdefault(prefix, trio.Lock()):
            try:
                return await super()._list(prefix, ctime_ns)
            finally:
                if prefix not in self._cut_short:
                    self._partial.discard(prefix.removesuffix("/"))

    async def _add(self, key: str) -> bool:
        path = key.removesuffix("/")
        is_marked = key != path and path not in self._partial
        if is_marked:  # before another node can see the directory
            self._partial.add(path)
        if not (is_added := await super()._add(key)) and is_marked:
            self._partial.discard(path)
        return is_added

    def _key_of(self, path: str) -> str:
        return path + "/" if path and self._transfer.objects.get(path + "/") else path

    async def _choose(self) -> list[str]:
        self._passes += 1
        self._watched.clear()
        if len(self._listed) > MAX_DUE:
            self._listed.clear()
        paths = []
        for due in (self._due, self._due_files):
            for path in list(itertools.islice(due, 3 * WATCHED)):
                paths.append(path)
                del due[path]
        turn, rest = divmod(self._passes, SPARE_PASSES)
        spare = [] if rest else self._spare_keys(turn)
        return list(dict.fromkeys(["", *map(self._key_of, paths), *spare]))

    def _spare_keys(self, turn: int) -> list[str]:
        """Returns one key: in turns, that of a safe checkpoint and any other."""
        saves = [series.record.store.safe for series in self._book.series.values()]
        if turn % 2 and (safe := [save for save in saves if save and save.files]):
            return [safe[turn // 2 % len(safe)].largest().key]
        keys = [row.key for row in self._transfer.objects.page(self._after, 1)]
        self._after = keys[0] if keys else ""
        return keys

    async def _is_steady(self, key: str, state: object, ctime_ns: int | None = None) -> bool:
        above = key
        while ctime_ns is None:  # a removal has the time of the nearest directory
            if (status := await self._status(above)) is not None:
                ctime_ns = status.st_ctime_ns
            elif not above:
                return False
            above = parent_of(above)
        if time.time_ns() - ctime_ns > SETTLED_S * 1e9 or await super()._is_steady(key, state):
            return True
        self._due[key.removesuffix("/")] = None
        return False

    async def _report(self, row: StoredObject) -> None:
        rows = list(self._transfer.objects.below(row.key)) if row.key.endswith("/") else [row]
        for changed in reversed(rows):  # the files of a removed directory before itself
            await super()._report(changed)

    async def _examine_unknown(self, path: str) -> list[str]:
        parent = parent_of(path)
        if path.endswith("/") or (parent and not self._transfer.objects.get(parent)):
            return []  # the job has just made this directory
        if not self._arrivals.is_unknown(path) or await self._add(path):
            return []
        return [path + "/"] if await self._add(path + "/") else []

    async def _after_listing(self, prefix: str, keys: Sequence[str]) -> None:
        if prefix in self._cut_short:
            self._partial.add(prefix.removesuffix("/"))
            self._due[prefix.removesuffix("/")] = None
        index, objects = self._transfer.index, self._transfer.objects
        directory = self._transfer.paths.find(prefix) if prefix else index.attr(ROOT_INO)
        stored, cookie = {key.removesuffix("/") for key in keys}, 0
        while directory and (entries := index.children(directory.ino, cookie, PAGE_ROWS)):
            cookie = entries[-1].cookie
            async for entry in in_slices(entries):
                path = prefix + key_part(entry.name)
                if path not in stored and (row := objects.get(self._key_of(path))):
                    self._listed.pop(prefix, None)  # an open file stays until a later look
                    if await self._is_steady(row.key, (row, "missing")):
                        await self._report(row)
