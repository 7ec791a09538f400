"""Reads ahead for a thread that lists a directory, and then calls stat(2) on the same name in each subdirectory.

Jobs find their finished checkpoints like that: checkpoint-*/trainer_state.json.

Invariants:
- Only that thread gets such answers, and one for each path and listing. They were read after the listing, and are at
  most *cache_s* old.
- They are always regular files. That a name is missing is never known in advance.
- open(2) looks such a file up again, like any file of a listing (replicator.metadata.listed_files).
- Reading ahead ends when few of its answers are used, and after a lookup that was not for attributes. So a loop that
  creates task-*/lock with O_EXCL gets none.
"""

from __future__ import annotations

import math
import stat
from collections import OrderedDict
from dataclasses import dataclass, field

import trio

from fs.fuse.pending_calls import PendingCalls
from fs.types import Attr, InodeNumber
from replicator.metadata.inodes import Inodes
from replicator.metadata.name_reader import NameReader
from replicator.metadata.offline.etcd_access import EtcdAccess

EVIDENCE = 4  # subdirectories in which the thread has found the name
MAX_AHEAD = 480  # subdirectories
MIN_USED_SHARE = 1 / 8
MAX_ENTRIES = 4096  # of a listing that are considered
MAX_SCANS, MAX_NAMES = 64, 8
IDLE_S = 5.0  # then a scan has ended


@dataclass
class _Search:
    """The search for one name. *ahead*: the directories in which it was read in advance.

    *unconfirmed*: the last file that was found, until the kernel asks for its attributes.
    """

    visited: set[InodeNumber] = field(default_factory=set)
    found: int = 0
    unconfirmed: int = 0
    ahead: set[InodeNumber] = field(default_factory=set)
    used: int = 0  # of these
    valid_until_s: float = -math.inf

    def is_worth_reading(self) -> bool:
        return self.found >= EVIDENCE and self.used >= MIN_USED_SHARE * len(self.ahead)


@dataclass
class _Scan:
    used_s: float
    searches: dict[bytes, _Search] = field(default_factory=dict)


class Scans:
    """Passes requests of the kernel on to *reader*, and recognises scans among them."""

    def __init__(
        self, access: EtcdAccess, reader: NameReader, inodes: Inodes, calls: PendingCalls
    ) -> None:
        self._access = access
        self._reader = reader
        self._inodes = inodes
        self._calls = calls
        # by thread and listed directory, the least recently used first
        self._scans: OrderedDict[tuple[int, InodeNumber], _Scan] = OrderedDict()

    async def open_directory(self, node: int, request: int = 0) -> None:
        await self._reader.open_directory(node, request)
        if thread := self._calls.pid_of(request):
            key = thread, self._inodes.ino(node)
            self._scans[key] = _Scan(trio.current_time())
            self._scans.move_to_end(key)
            if len(self._scans) > MAX_SCANS:
                self._scans.popitem(last=False)

    async def refresh(self, node: int) -> None:
        for scan in self._scans.values():
            for search in scan.searches.values():
                if search.unconfirmed == node:
                    search.unconfirmed = 0
        await self._reader.refresh(node)

    async def look_up(self, parent: int, name: bytes, request: int) -> tuple[Attr | None, bool]:
        """Returns the inode of a name, and whether it was read in advance."""
        directory = self._inodes.ino(parent)
        if (scanned := self._find_search(directory, name, request)) is None:
            return await self._reader.look_up(parent, name, request), False
        top, search = scanned
        if not self._is_ahead(search, directory) and search.is_worth_reading():
            with self._access.noticing_outage():
                await self._read_ahead(search, top, directory, name)
        search.visited.add(directory)
        attr = self._inodes.index.lookup(directory, name)
        is_early = (
            self._is_ahead(search, directory)
            and attr is not None
            and stat.S_ISREG(attr.mode)
            and not self._calls.creates(request, name)
        )
        if is_early:
            search.used += 1
        else:
            attr = await self._reader.look_up(parent, name, request)
        if attr is not None and stat.S_ISREG(attr.mode):
            search.found, search.unconfirmed = search.found + 1, attr.ino
        return attr, is_early

    def _find_search(
        self, directory: InodeNumber, name: bytes, request: int
    ) -> tuple[InodeNumber, _Search] | None:
        """Returns the listed directory and the search that a lookup continues, if any."""
        now_s = trio.current_time()
        while self._scans and next(iter(self._scans.values())).used_s < now_s - IDLE_S:
            self._scans.popitem(last=False)
        if not self._scans or self._access.is_offline:
            return None
        if (remembered := self._inodes.cache.remembered(directory)) is None:
            return None
        (top, _), _ = remembered
        scan = self._scans.get(key := (self._calls.pid_of(request), top))
        if scan is None or (name not in scan.searches and len(scan.searches) >= MAX_NAMES):
            return None
        search = scan.searches.setdefault(name, _Search())
        if search.unconfirmed or directory in search.visited or len(search.visited) >= MAX_ENTRIES:
            return None
        scan.used_s = now_s
        self._scans.move_to_end(key)
        return top, search

    def _is_ahead(self, search: _Search, directory: InodeNumber) -> bool:
        return directory in search.ahead and trio.current_time() < search.valid_until_s

    async def _read_ahead(
        self, search: _Search, top: InodeNumber, first: InodeNumber, name: bytes
    ) -> None:
        """Reads a name in the next subdirectories of *top*. Raises EtcdError."""
        entries = self._inodes.index.children(self._inodes.node(top), 0, MAX_ENTRIES)
        places = {
            self._inodes.ino(entry.attr.ino): (top, entry.name)
            for entry in entries
            if stat.S_ISDIR(entry.attr.mode)
        }
        if first not in places:
            search.found = -MAX_ENTRIES  # the listing is too long, so give up
            return
        wanted = [first, *(ino for ino in places if ino not in search.visited)][:MAX_AHEAD]
        search.valid_until_s = await self._reader.read_in(
            {ino: places[ino] for ino in wanted}, name
        )
        search.ahead, search.used = set(wanted), 0
