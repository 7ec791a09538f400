"""Old versions of files that other nodes may still be reading.

A reader opens a version, and asks for its bytes a moment later. If the file is rewritten in between, the bytes of a
small file are still here. A larger one fails with ESTALE or EIO, unless it was closed again without a change.

Invariant: bounded memory. Only the last MAX_KEPT small versions are kept.
"""

from __future__ import annotations

import os
from collections import OrderedDict, deque
from typing import NamedTuple

from fs.cache.arena import Arena
from fs.metadata.node_ids import NodeIds
from fs.syscalls import memfd_create
from fs.types import Attr, InodeNumber

MAX_KEPT = 256
MAX_BYTES = 64 << 10
MAX_UNCHANGED = 4096
MAX_ALIKE = 8  # closes of one file whose transactions run at the same time


class _Kept(NamedTuple):
    """The contents of all versions from *first* to *last*: a file can be closed again without a change."""

    ino: InodeNumber
    first: int
    last: int
    fd: int


class KeptVersions:
    """Old versions of the files in *arena*, which can have different node ids."""

    def __init__(self, arena: Arena, node_ids: NodeIds) -> None:
        self._arena = arena
        self._number_of = node_ids.ino
        self._kept: deque[_Kept] = deque()
        # versions with the same bytes: the first, and the last few
        self._unchanged_since: OrderedDict[InodeNumber, list[int]] = OrderedDict()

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
        if not 0 < attr.size <= MAX_BYTES or self._find(attr.ino, attr.version):
            return
        try:
            with open(self._arena.open(attr.ino, os.O_RDONLY), "rb") as file:
                data = file.read(attr.size)
        except FileNotFoundError:
            return
        copy = memfd_create("version")
        os.write(copy, data)
        self._kept.append(_Kept(number, first, attr.version, copy))
        if len(self._kept) > MAX_KEPT:
            os.close(self._kept.popleft().fd)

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
