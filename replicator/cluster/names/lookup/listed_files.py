"""Keeps close-to-open for files that the kernel knows from a listing: it opens them without a lookup.

Such an open gets ESTALE, so the kernel looks up the path and repeats it, but only once.

Invariant: no listing fails the repeated open, also if it comes between that lookup and the open.
"""

import errno
import math
import os
import stat
from collections import OrderedDict

import trio

from fs.errors import FsError
from fs.fuse.pending_calls import PendingCalls
from fs.types import Attr, DirEntry
from replicator.cluster.names.cache.etcd_access import MAX_REMEMBERED, EtcdAccess
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.lookup.name_reader import NameReader
from replicator.cluster.names.model.records import Place

REPEAT_S = 10.0  # the kernel has repeated an open by then
_RENAME_CALLS = {"x86_64": (82, 264, 316), "aarch64": (38, 276)}.get(os.uname().machine, ())


def _is_renaming(thread: int) -> bool:
    """Returns whether /proc shows a thread in rename(2)."""
    for _ in range(3):
        try:
            with open(f"/proc/{thread}/syscall", "rb", buffering=0) as file:
                number = file.read(16).partition(b" ")[0]
        except OSError:
            return False
        if number.isdigit():
            return int(number) in _RENAME_CALLS
        os.sched_yield()  # it has not begun to wait for its answer yet
    return False


class ListedFiles:
    """The files of recent listings, which the kernel caches for *cache_s*."""

    def __init__(
        self,
        access: EtcdAccess,
        reader: NameReader,
        inodes: Inodes,
        calls: PendingCalls,
        cache_s: float,
    ) -> None:
        self._access = access
        self._reader = reader
        self._inodes = inodes
        self._open_files = inodes.open_files
        self._calls = calls
        self._cache_s = cache_s
        # files that the kernel may know only from a listing: when it was sent, and whether an open has failed since
        self._unchecked: OrderedDict[int, tuple[float, bool]] = OrderedDict()
        self._uncached_until_s = float("-inf")
        # files: the name that the kernel has got last, and until when it may use that one, and an older one
        self._names: dict[int, tuple[tuple[int, bytes], float, float]] = {}
        self._refused: dict[int, tuple[object, bool]] = {}  # by thread; see `note_lookup`

    def listing_timeout_s(self) -> float:
        """Returns how long the kernel may cache the files of a listing that is sent now."""
        return self._cache_s if trio.current_time() >= self._uncached_until_s else 0.0

    def note_listing(self, node: int, entries: list[DirEntry]) -> None:
        """Notes the files of a listing: the kernel then uses them for *cache_s* without a lookup."""
        now_s, unchecked = trio.current_time(), self._unchecked
        for entry in entries:
            if now_s < self._note_name(entry.attr, (node, entry.name)):  # see `note_lookup`
                self._uncached_until_s = max(self._uncached_until_s, now_s + self._cache_s)
        if not self.listing_timeout_s():
            return
        for entry in entries:
            if not stat.S_ISDIR(entry.attr.mode):
                unchecked[entry.attr.ino] = now_s, False
                unchecked.move_to_end(entry.attr.ino)
        while unchecked and (
            len(unchecked) > MAX_REMEMBERED
            or next(iter(unchecked.values()))[0] < now_s - 2 * self._cache_s
        ):
            unchecked.popitem(last=False)

    def note_lookup(self, attr: Attr, place: tuple[int, bytes], request: int) -> None:
        """Raises FsError ESTALE if the name is the target of a rename that another node has just made too.

        The kernel would find one inode under todo/x and done/x, and report a success without a request. It may ask
        twice for done/x before it repeats the call. Only a lookup of another name shows that repetition.
        """
        # at any time, because an outage may have delayed this lookup
        is_renamed = self._note_name(attr, place) > -math.inf
        thread, asked = self._calls.pid_of(request), (attr.ino, place)
        refused, is_repeated = self._refused.pop(thread, (asked, False))
        is_due = is_renamed and not (is_repeated and refused == asked)
        if is_due and _is_renaming(thread) and self._calls.creates(request, place[1]):
            self._refused[thread] = asked, False
            raise FsError(errno.ESTALE)
        if refused != asked:
            self._refused[thread] = refused, True
        self._unchecked.pop(attr.ino, None)

    def note_rename(self, place: Place) -> None:
        """Notes a rename by this node's kernel, which drops the old name."""
        if (attr := self._inodes.index.lookup(*place)) is not None:
            self._names.pop(attr.ino, None)

    def _note_name(self, attr: Attr, place: tuple[int, bytes]) -> float:
        """Returns until when the kernel may cache a name that the file has lost."""
        if attr.nlink != 1:
            return -math.inf
        if len(self._names) >= MAX_REMEMBERED:
            self._names, self._refused = {}, {}
        last, last_s, older_s = self._names.get(attr.ino, (place, 0, -math.inf))
        older_s = older_s if last == place else last_s
        self._names[attr.ino] = place, trio.current_time() + 2 * self._cache_s, older_s
        return older_s

    def _was_listed(self, node: int) -> bool:
        listed_s, _ = self._unchecked.get(node, (float("-inf"), False))
        return trio.current_time() < listed_s + 2 * self._cache_s

    async def open_file(self, attr: Attr, request: int = 0) -> None:
        """Raises FsError ESTALE if the kernel knows a file only from a listing: it then looks up the path."""
        if not self._was_listed(attr.ino):
            return
        if not request or self._calls.is_repeated(request):
            return  # no cached entry of the kernel has led to the file
        if not self._calls.pid_of(request):
            # From another PID namespace, a repeated open looks like a new one. So no listing is cached meanwhile.
            listed_s, has_failed = self._unchecked[attr.ino]
            if has_failed and self._open_files.is_open(attr.ino):
                return  # no lookup has followed: the thread opens an open descriptor again (/proc/self/fd)
            self._unchecked[attr.ino] = listed_s, True
            self._uncached_until_s = trio.current_time() + REPEAT_S
        raise FsError(errno.ESTALE)

    async def refresh_listed(self, node: int) -> None:
        """Reads the attributes of an inode again if the kernel may know it only from a listing."""
        if self._was_listed(node):
            await self._access.ask(self._reader.read_inode, self._inodes.ino(node))
