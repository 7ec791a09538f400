"""Keeps the previous copy of a log while its newest version is only on another node.

Invariants:
- A previous copy is a file `logs/INODE-VERSION-SIZE` in the arena, so it survives the worker. Only its first SIZE bytes
  count: it may be longer, because the next version is appended to it.
- It begins as a hard link of the outdated backing file, and takes no additional memory.
"""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from typing import NamedTuple

from fs.cache.arena import DATA, Arena
from fs.types import Attr, InodeNumber

ANY_VERSION = 0  # in a request of another node: the previous copy, whatever its version is
_NAME = re.compile(r"(\d+)-(\d+)-(\d+)")


class PreviousCopy(NamedTuple):
    """A version of the log with the inode number *number*."""

    number: InodeNumber
    version: int
    size: int


class PreviousCopies:
    """At most one previous copy of each log in *arena*."""

    def __init__(self, arena: Arena) -> None:
        self._data = arena.root / DATA
        self._reclaimer = arena.reclaimer
        self._directory = arena.root / "logs"
        self._directory.mkdir(mode=0o700, exist_ok=True)
        self._copies: dict[InodeNumber, PreviousCopy] = {}
        self.get = self._copies.get
        matches = filter(None, map(_NAME.fullmatch, os.listdir(self._directory)))
        for number, *rest in sorted(tuple(map(int, match.groups())) for match in matches):
            copy = PreviousCopy(InodeNumber(number), *rest)
            self.drop(copy.number)  # a worker has died between two steps of `put`
            self._copies[copy.number] = copy

    def all(self) -> list[PreviousCopy]:
        return list(self._copies.values())

    def path(self, copy: PreviousCopy) -> Path:
        return self._directory / f"{copy.number}-{copy.version}-{copy.size}"

    def keep(self, number: InodeNumber, attr: Attr) -> None:
        """Keeps the backing file of a version that is about to be replaced."""
        with contextlib.suppress(OSError), open(self._data / str(attr.ino), "rb") as file:
            self.put(PreviousCopy(number, attr.version, attr.size), file.fileno())

    def put(self, copy: PreviousCopy, fd: int) -> None:
        """Makes an open file the previous copy. Raises OSError."""
        if copy != self.get(copy.number):
            # only with a directory descriptor does Python follow the link in /proc; absolute paths ignore it
            os.link(f"/proc/self/fd/{fd}", self.path(copy), src_dir_fd=fd)
            self.drop(copy.number)
            self._copies[copy.number] = copy

    def drop(self, number: InodeNumber) -> None:
        copy = self._copies.pop(number, None)
        if copy is not None:
            with contextlib.suppress(FileNotFoundError):
                self._reclaimer.unlink(str(self.path(copy)))

    def link_as_backing_file(self, copy: PreviousCopy, ino: int) -> None:
        """Gives the copy to an inode that has no backing file. Raises OSError."""
        os.truncate(self.path(copy), copy.size)
        os.link(self.path(copy), self._data / str(ino))
