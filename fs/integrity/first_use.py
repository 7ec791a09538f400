"""Verifies a replica before it is first opened on the node that holds it.

A replica may lie in RAM for days, and the kernel reads it without the worker. Each worker verifies each version once.
"""

import errno
import os
from collections import OrderedDict

import trio

from fs.cache.arena import data_name
from fs.cache.open_files import OpenFiles
from fs.cache.replica_reader import ReplicaIndex
from fs.errors import FsError
from fs.integrity.scrubber import DAMAGED, Scrubber
from fs.storage.checksums import Digests, hash_file
from fs.storage.size_classes import hashing_limiters
from fs.threads import run_in_thread
from fs.types import Attr

MAX_REMEMBERED = 1 << 16


class FirstUseCheck:
    """Compares files with their checksums in *copies*, and lets *scrubber* repair them."""

    def __init__(self, open_files: OpenFiles, copies: ReplicaIndex, scrubber: Scrubber) -> None:
        self._open_files = open_files
        self._copies = copies
        self._scrubber = scrubber
        self._limiters = hashing_limiters()
        self._verified: OrderedDict[int, int] = OrderedDict()  # versions by inode
        self._running: dict[int, trio.Event] = {}

    async def require_intact(self, attr: Attr) -> None:
        """Raises FsError EIO if a cached file is damaged and cannot be repaired."""
        ino = attr.ino
        while ino in self._running:
            await self._running[ino].wait()
        if self._verified.get(ino) == attr.version or self._open_files.has_writers(ino):
            return
        digests = self._copies.digests(ino, attr.version)
        # fs.integrity.disk_check verifies sealed files
        if digests is None or self._open_files.arena.places.checksum(data_name(ino)):
            return
        limiter = self._limiters.of(attr.size)
        self._running[ino] = trio.Event()
        try:
            if not await run_in_thread(self._matches, ino, digests, limiter=limiter):
                finding = await self._scrubber.scrub(ino)  # it can tell damage from a change
                if finding.outcome == DAMAGED:
                    raise FsError(errno.EIO, finding.text)
                return
        finally:
            self._running.pop(ino).set()
        self._verified[ino] = attr.version
        if len(self._verified) > MAX_REMEMBERED:
            self._verified.popitem(last=False)

    def _matches(self, ino: int, digests: Digests) -> bool:
        try:
            with self._open_files.arena.opened(ino, os.O_RDONLY | os.O_NOATIME) as fd:
                return hash_file(fd, digests.size)[0] == digests
        except OSError, EOFError:
            return False
