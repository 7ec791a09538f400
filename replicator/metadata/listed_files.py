"""Keeps close-to-open for files that the kernel knows from a listing: it opens them without a lookup."""

from __future__ import annotations

import errno
import stat
from collections import OrderedDict

import trio

from fs.errors import FsError
from fs.fuse.pending_calls import PendingCalls
from fs.types import Attr, DirEntry
from replicator.metadata.inodes import Inodes
from replicator.metadata.name_reader import NameReader
from replicator.metadata.offline.etcd_access import MAX_REMEMBERED, EtcdAccess

NO_THREAD = -1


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
        # files that the kernel may know only from a listing: when it was sent, and the thread whose open() failed
        self._unchecked: OrderedDict[int, tuple[float, int]] = OrderedDict()

    def note_listing(self, node: int, entries: list[DirEntry]) -> None:
        """Notes the files of a listing: the kernel then uses them for *cache_s* without a lookup."""
        now_s, unchecked = trio.current_time(), self._unchecked
        for entry in entries:
            if not stat.S_ISDIR(entry.attr.mode):
                unchecked[entry.attr.ino] = now_s, NO_THREAD
                unchecked.move_to_end(entry.attr.ino)
        while unchecked and (
            len(unchecked) > MAX_REMEMBERED
            or next(iter(unchecked.values()))[0] < now_s - 2 * self._cache_s
        ):
            unchecked.popitem(last=False)

    def note_lookup(self, node: int) -> None:
        self._unchecked.pop(node, None)

    def _was_listed(self, node: int) -> bool:
        listed_s, _ = self._unchecked.get(node, (float("-inf"), NO_THREAD))
        return trio.current_time() < listed_s + 2 * self._cache_s

    async def open_file(self, attr: Attr, request: int = 0) -> None:
        """Raises FsError ESTALE if the kernel knows a file only from a listing: it then looks up the path."""
        if self._access.is_offline or not self._was_listed(attr.ino):
            return
        listed_s, refused_pid = self._unchecked[attr.ino]
        pid = self._calls.pid_of(request)
        if pid == refused_pid and (pid or self._open_files.is_open(attr.ino)):
            return  # no lookup has followed: the thread opens an open descriptor again (/proc/self/fd)
        self._unchecked[attr.ino] = listed_s, pid
        raise FsError(errno.ESTALE)

    async def refresh_listed(self, node: int) -> None:
        """Reads the attributes of an inode again if the kernel may know it only from a listing."""
        if not self._access.is_offline and self._was_listed(node):
            with self._access.noticing_outage():
                await self._reader.read_inode(self._inodes.ino(node))
