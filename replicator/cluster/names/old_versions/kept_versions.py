"""Old versions of files that other nodes may still be reading.

A reader opens a version, and asks for its bytes a moment later. If the file is rewritten in between, the bytes of a
small file are still here. A larger one fails with ESTALE or EIO, unless it was closed again without a change.
A sparse file counts as small if little of it is filled.

Invariant: bounded memory. Only the last MAX_KEPT small versions are kept.
"""

import errno
import os
from collections import OrderedDict, deque
from typing import NamedTuple

from fs.cache.arena import Arena
from fs.metadata.node_ids import NodeIds
from fs.storage.checksums import Digests
from fs.syscalls import memfd_create
from fs.types import BLOCK_BYTES, Attr, InodeNumber

PAGE_BYTES = 4096
MAX_KEPT = 256
MAX_BYTES = 64 << 10
MAX_SCANNED_BYTES = 4 << 20  # a header and a last byte take a huge page each
MAX_UNCHANGED = 4096
MAX_OLD_DIGESTS = 4096
MAX_ALIKE = 8  # closes of one file whose transactions run at the same time


class _Kept(NamedTuple):
    """The contents of all versions from *first* to *last*: a file can be closed again without a change."""

    ino: InodeNumber
    first: int
    last: int
    fd: int


def _filled_pages(fd: int) -> dict[int, bytes] | None:
    """Returns the pages of a file that are not all zeros, by offset. None if there are too many."""
    pages: dict[int, bytes] = {}
    offset = 0
    for _ in range(MAX_SCANNED_BYTES // PAGE_BYTES + 1):
        try:
            offset = os.lseek(fd, offset, os.SEEK_DATA)
        except OSError as error:
            return pages if error.errno == errno.ENXIO else None
        if (page := os.pread(fd, PAGE_BYTES, offset)) != bytes(len(page)):
            pages[offset] = page
        if len(pages) * PAGE_BYTES > MAX_BYTES:
            break
        offset += PAGE_BYTES
    return None


class KeptVersions:
    """Old versions of the files in *arena*, which can have different node ids."""

    def __init__(self, arena: Arena, node_ids: NodeIds) -> None:
        self._arena = arena
        self._number_of = node_ids.ino
        self._kept: deque[_Kept] = deque()
        # versions with the same bytes: the first, and the last few
        self._unchanged_since: OrderedDict[InodeNumber, list[int]] = OrderedDict()
        # the index has only those of the current version of each file
        self._digests: OrderedDict[tuple[InodeNumber, int], Digests] = OrderedDict()

    def note_digests(self, ino: int, version: int, digests: Digests) -> None:
        """Notes the checksums of an old version that another node reads."""
        self._digests[self._number_of(ino), version] = digests
        if len(self._digests) > MAX_OLD_DIGESTS:
            self._digests.popitem(last=False)

    def digests(self, ino: int, version: int) -> Digests | None:
        return self._digests.get((self._number_of(ino), version))

    def digests_like(self, attr: Attr) -> Digests | None:
        """Returns the checksums of an old version that has the same bytes as *attr*."""
        known = (self.digests(attr.ino, version) for version in reversed(self._alike(attr)))
        return next(filter(None, known), None)

    def note_unchanged(self, before: Attr, version: int) -> None:
        """Notes that the next *version* of a file has the same bytes as *before*, judging by size and mtime."""
        first, *later = self._alike(before)
        self._unchanged_since[self._number_of(before.ino)] = [first, *later[-MAX_ALIKE:], version]
        if len(self._unchanged_since) > MAX_UNCHANGED:
            self._unchanged_since.popitem(last=False)

    def _alike(self, attr: Attr) -> list[int]:
        """Returns versions that have the same bytes as *attr*, the oldest first."""
        versions = self._unchanged_since.get(self._number_of(attr.ino), [])
        return versions if attr.version in versions else [attr.version]

    def keep(self, attr: Attr) -> None:
        """Keeps a version that is about to be overwritten, if it is small."""
        number = self._number_of(attr.ino)
        first = self._alike(attr)[0]
        is_sparse = attr.blocks * BLOCK_BYTES <= min(attr.size - 1, MAX_SCANNED_BYTES)
        is_small = attr.size <= MAX_BYTES or (is_sparse and not self._arena.is_on_disk(attr.ino))
        if not attr.size or not is_small or self._find(attr.ino, attr.version):
            return
        try:
            with self._arena.opened(attr.ino, os.O_RDONLY) as fd:
                parts = (
                    {0: os.pread(fd, attr.size, 0)} if attr.size <= MAX_BYTES else _filled_pages(fd)
                )
        except FileNotFoundError:
            return
        if parts is None:
            return
        copy = memfd_create("version")
        for offset, data in parts.items():
            os.pwrite(copy, data, offset)
        if attr.size > MAX_BYTES:
            os.ftruncate(copy, attr.size)
        self._kept.append(_Kept(number, first, attr.version, copy))
        if len(self._kept) > MAX_KEPT:
            os.close(self._kept.popleft().fd)

    def forget_sparse(self, ino: int) -> None:
        """Drops the large versions of a deleted file, so that nobody goes on hashing or copying their zeros."""
        number = self._number_of(ino)
        for kept in [kept for kept in self._kept if kept.ino == number]:
            if os.fstat(kept.fd).st_size > MAX_BYTES:
                self._kept.remove(kept)
                os.close(kept.fd)

    def _find(self, ino: int, version: int) -> _Kept | None:
        number, kept = self._number_of(ino), self._kept
        return next((x for x in kept if x.ino == number and x.first <= version <= x.last), None)

    def is_unchanged_since(self, version: int, attr: Attr) -> bool:
        """Returns whether the current contents of a file (*attr*) are also those of *version*."""
        return self._alike(attr)[0] <= version

    def open(self, ino: int, version: int) -> int | None:
        """Opens a version that was overwritten; returns a descriptor, which the caller closes."""
        found = self._find(ino, version)
        return None if found is None else os.dup(found.fd)
