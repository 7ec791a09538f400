"""Keeps the previous copy of a file while its newest version is only on another node.

Invariants:
- A previous copy is a file in `logs/` of the arena, with its description as its name, so it survives the worker.
- It begins as a hard link of the outdated backing file. If a rename has replaced that file, the copy belongs to the
  inode that has the name now.
- Of a log, only the first *size* bytes count, because the next version is appended to it. Any other copy is dropped if
  it changes: a process here may still have it open.
- Copies of other files than logs yield to writers and replicas, except for the smallest ones. Those for which an
  fsync has waited yield only to writers, and last.
"""

import contextlib
import os
import re
from collections import OrderedDict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from fs.cache.arena import Arena, data_name
from fs.types import BLOCK_BYTES, InodeNumber
from replicator.cluster.names.model.content_versions import arena_of
from replicator.cluster.names.model.records import Place, Record
from replicator.cluster.names.model.version_origins import Origin

DIRECTORY = "logs"
KEPT_SHARE = 0.01  # of the arena, when memory is short
MAX_SYNCED = 512  # files whose last fsync a node remembers
_NAME = re.compile(r"\d+-\d+-\d+(?:-\d+-\d+-\d+)?")


class PreviousCopy(NamedTuple):
    """Contents for the inode *number*, which other nodes can read as *version*. A log has no times.

    *closed_ns*: when they were published. *replaced_ns*: when their direct successor was; 0: unknown.
    """

    number: InodeNumber
    version: int
    size: int
    mtime_ns: int = 0
    closed_ns: int = 0
    replaced_ns: int = 0

    @property
    def is_log(self) -> bool:
        return not self.closed_ns

    @property
    def is_synced(self) -> bool:
        return self.version > 0 and not arena_of(self.version)


def synced_label(version: int) -> int:
    """Returns the version of a copy that has the synced bytes of *version*, or later ones. It names no arena."""
    return version - arena_of(version)


def goes_on(record: Record) -> bool:
    """Returns whether a version builds on the bytes of the one before it."""
    return record.is_log or bool(record.origin & (Origin.EDITED | Origin.CONTINUED))


def _name(copy: PreviousCopy) -> str:
    return f"{DIRECTORY}/" + "-".join(map(str, copy[:3] if copy.is_log else copy))


class PreviousCopies:
    """At most one previous copy of each file in *arena*.

    *names*: the name and the owner of each copy that a rename has replaced.
    """

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._places = arena.places
        (arena.root / DIRECTORY).mkdir(mode=0o700, exist_ok=True)
        self._copies: dict[InodeNumber, PreviousCopy] = {}
        self.names: dict[InodeNumber, tuple[Place, int]] = {}
        self._synced: OrderedDict[InodeNumber, int] = OrderedDict()  # with the version
        self._changing: set[InodeNumber] = set()
        names = filter(_NAME.fullmatch, os.listdir(arena.root / DIRECTORY))
        for number, *rest in sorted(tuple(map(int, name.split("-"))) for name in names):
            # a file has two copies if a worker has died before it could drop the older one
            self._add(PreviousCopy(InodeNumber(number), *rest))

    def all(self) -> list[PreviousCopy]:
        return list(self._copies.values())

    def get(self, number: InodeNumber) -> PreviousCopy | None:
        copy = self._copies.get(number)
        if copy is None or copy.is_log or number in self._changing:
            return copy
        with contextlib.suppress(OSError):
            status = self._places.stat(_name(copy))
            if (status.st_size, status.st_mtime_ns) == (copy.size, copy.mtime_ns):
                return copy
        self.drop(number)
        return None

    def note_synced(self, number: InodeNumber, version: int) -> None:
        """Notes that an fsync waits until this node has a version."""
        self._synced[number] = version
        self._synced.move_to_end(number)
        if len(self._synced) > MAX_SYNCED:
            self._synced.popitem(last=False)

    def note_version(self, record: Record) -> None:
        """Forgets the fsync of a file that has begun anew."""
        if not goes_on(record) and record.version > self._synced.get(record.ino, record.version):
            del self._synced[record.ino]

    def is_synced(self, number: InodeNumber) -> bool:
        return number in self._synced

    def offered(self, number: InodeNumber) -> PreviousCopy | None:
        """Returns a copy for a lost file. It has a `synced_label` if the fsyncs of the file wait for this node."""
        copy = self.get(number)
        if copy is None or number not in self._synced:
            return copy
        return copy._replace(version=synced_label(copy.version))

    def readable(self, number: InodeNumber, version: int) -> PreviousCopy | None:
        """Returns the copy that another node means by *version*."""
        if self.is_changing(number) or (copy := self.get(number)) is None:
            return None
        return copy if version in (copy.version, synced_label(copy.version)) else None

    @contextlib.contextmanager
    def changing(self, number: InodeNumber) -> Iterator[None]:
        """Keeps a copy while it is patched in place."""
        self._changing.add(number)
        try:
            yield
        finally:
            self._changing.remove(number)

    def is_changing(self, number: InodeNumber) -> bool:
        return number in self._changing

    def path(self, copy: PreviousCopy) -> Path:
        return self._arena.root / _name(copy)

    def is_shared(self, copy: PreviousCopy) -> bool:
        """Returns whether an open file or a held version has the same memory."""
        return self._places.lstat(_name(copy)).st_nlink > 1

    def keep(self, copy: PreviousCopy, ino: int) -> None:
        """Keeps the backing file of a version that is about to be replaced."""
        known = self._copies.get(copy.number)
        if (known is not None and known.version == copy.version) or copy.mtime_ns < 0:
            return
        if not (copy.is_log and self._arena.is_on_disk(ino)):  # appending would break its checksum
            with contextlib.suppress(OSError):
                self._places.link(data_name(ino), _name(copy))
                self._add(copy)

    def put(self, copy: PreviousCopy, fd: int) -> None:
        """Makes an open file in RAM the previous copy. Raises OSError."""
        if copy != self.get(copy.number):
            if not copy.is_log:
                os.utime(fd, ns=(copy.mtime_ns, copy.mtime_ns))
            # only with a directory descriptor does Python follow the link in /proc; absolute paths ignore it
            os.link(f"/proc/self/fd/{fd}", self.path(copy), src_dir_fd=fd)
            self._add(copy)

    def rename(self, copy: PreviousCopy, new: PreviousCopy) -> None:
        """Gives a copy to another inode, or another version. Raises OSError."""
        self._places.rename(_name(copy), _name(new))
        del self._copies[copy.number]
        name = self.names.pop(copy.number, None)
        self._add(new)
        if name is not None:
            self.names[new.number] = name

    def _add(self, copy: PreviousCopy) -> None:
        if self._copies.get(copy.number) != copy:
            self.drop(copy.number)
            self._copies[copy.number] = copy

    def drop(self, number: InodeNumber) -> None:
        self.names.pop(number, None)
        copy = self._copies.pop(number, None)
        if copy is not None:
            with contextlib.suppress(FileNotFoundError):
                self._places.remove(_name(copy))

    def give_up(self, need_bytes: int, *, spares_synced: bool = False) -> int:
        """Drops copies, the largest first, until *need_bytes* of RAM are free. Returns the bytes freed."""
        copies = [copy for copy in self._copies.values() if not copy.is_log]
        copies = [copy for copy in copies if not self._places.file_of(_name(copy))]
        left_bytes, freed_bytes = sum(copy.size for copy in copies), 0
        kept_bytes = KEPT_SHARE * self._arena.space().size_bytes if copies else 0
        for copy in sorted(copies, key=lambda copy: (copy.number in self._synced, -copy.size)):
            if spares_synced and copy.number in self._synced:
                break
            if freed_bytes >= need_bytes or left_bytes <= kept_bytes:
                break
            if not self.is_shared(copy):
                freed_bytes += self._places.lstat(_name(copy)).st_blocks * BLOCK_BYTES
            left_bytes -= copy.size
            self.drop(copy.number)
        return freed_bytes

    def link_as_backing_file(self, copy: PreviousCopy, ino: int) -> None:
        """Gives the copy to an inode that has no backing file. Raises OSError."""
        if copy.is_log:
            os.truncate(self.path(copy), copy.size)
        self._places.link(_name(copy), data_name(ino))
