"""Reads ahead for a thread that lists a directory, and then calls stat(2) on the same name in each subdirectory.

Jobs find their finished checkpoints like that: checkpoint-*/trainer_state.json.

Invariants:
- Only that thread gets such answers, and one for each path and listing. They were read after the listing, and are at
  most *cache_s* old.
- They are always regular files. That a name is missing is never known in advance.
- Only a call that /proc shows to be stat(2) or access(2) gets one, and the kernel does not cache it. So a call that
  opens, creates or changes a file always asks etcd. Without the permission to trace the thread, every call does.
- Reading ahead pauses when few of its answers are used.
"""

import math
import os
import stat
from collections import OrderedDict
from dataclasses import dataclass, field

import trio

from fs.fuse.pending_calls import PendingCalls
from fs.metadata.orders import usual_orders
from fs.types import Attr, InodeNumber
from replicator.cluster.names.cache.etcd_access import EtcdAccess
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.lookup.name_reader import NameReader

EVIDENCE = 4  # subdirectories in which the thread has found the name
# subdirectories that are read at once, if the order of the scan is known, and if not
AHEAD_IN_ORDER, MAX_AHEAD = 60, 480
MIN_USED_SHARE = 1 / 8
MAX_ENTRIES = 4096  # of a listing that are considered
MAX_SCANS, MAX_NAMES = 64, 8
IDLE_S = 5.0  # then a scan has ended
# stat, lstat, access, and their later forms
_STAT_CALLS = {"x86_64": (4, 6, 21, 262, 269, 332, 439), "aarch64": (48, 79, 291, 439)}
RENAME_CALLS = {"x86_64": (82, 264, 316), "aarch64": (38, 276)}


def is_in_call(pid: int, calls: dict[str, tuple[int, ...]]) -> bool:
    """Returns whether thread *pid* is known to be in one of some system calls, which are given by machine."""
    for _ in range(3):
        try:
            with open(f"/proc/{pid}/syscall", "rb", buffering=0) as file:
                number = file.read(16).partition(b" ")[0]
        except OSError:
            return False
        if number.isdigit():
            return int(number) in calls.get(os.uname().machine, ())
        os.sched_yield()  # it has not begun to wait for its answer yet
    return False


@dataclass
class _Search:
    """The search for one name. *ahead*: the directories in which it was read in advance."""

    visited: dict[InodeNumber, None] = field(default_factory=dict)
    found: int = 0
    ahead: set[InodeNumber] = field(default_factory=set)
    used: int = 0  # of these
    missed: int = 0  # lookups in etcd since
    valid_until_s: float = -math.inf

    def is_worth_reading(self) -> bool:
        has_paid = self.used >= MIN_USED_SHARE * len(self.ahead) or self.missed >= len(self.ahead)
        return self.found >= EVIDENCE and has_paid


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

    async def look_up(self, parent: int, name: bytes, request: int) -> tuple[Attr | None, bool]:
        """Returns the inode of a name, and whether it was read in advance."""
        directory = self._inodes.ino(parent)
        if (scanned := self._find_search(directory, name, request)) is None:
            return await self._reader.look_up(parent, name, request), False
        top, search = scanned
        if not self._is_ahead(search, directory) and search.is_worth_reading():
            await self._access.look(self._read_ahead, search, top, directory, name)
        search.visited[directory] = None
        attr = self._inodes.index.lookup(directory, name)
        is_early = (
            self._is_ahead(search, directory) and attr is not None and stat.S_ISREG(attr.mode)
        )
        if is_early:
            search.used += 1
        else:
            search.missed += 1
            attr = await self._reader.look_up(parent, name, request)
        if attr is not None and stat.S_ISREG(attr.mode):
            search.found += 1
        return attr, is_early

    def _find_search(
        self, directory: InodeNumber, name: bytes, request: int
    ) -> tuple[InodeNumber, _Search] | None:
        """Returns the listed directory and the search that a lookup continues, if any."""
        now_s = trio.current_time()
        while self._scans and next(iter(self._scans.values())).used_s < now_s - IDLE_S:
            self._scans.popitem(last=False)
        if not self._scans:
            return None
        if (remembered := self._inodes.cache.remembered(directory)) is None:
            return None
        (top, _), _ = remembered
        scan = self._scans.get(key := (self._calls.pid_of(request), top))
        if scan is None or (name not in scan.searches and len(scan.searches) >= MAX_NAMES):
            return None
        search = scan.searches.setdefault(name, _Search())
        if directory in search.visited or len(search.visited) >= MAX_ENTRIES:
            return None
        if not is_in_call(key[0], _STAT_CALLS):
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
        wanted = _next_directories(
            {ino: place[1] for ino, place in places.items()}, [*search.visited, first]
        )
        search.valid_until_s = await self._reader.read_in(
            {ino: places[ino] for ino in wanted}, name
        )
        search.ahead, search.used, search.missed = set(wanted), 0, 0


def _next_directories(
    names: dict[InodeNumber, bytes], visited: list[InodeNumber]
) -> list[InodeNumber]:
    """Returns the last visited directory, and those that are likely to follow. *names*: as they are listed."""
    recent = visited[-AHEAD_IN_ORDER:]
    done, count = set(visited), MAX_AHEAD
    following = list(names)
    for order in usual_orders(names):
        end = order.index(recent[-1]) + 1
        if order[:end][-len(recent) :] == recent:
            following, count = order[end:], AHEAD_IN_ORDER
            break
    return [recent[-1], *(ino for ino in following if ino not in done)][:count]
