"""Knows which versions other nodes have open, and holds them when their files are deleted or overwritten here.

Invariants:
- A reader costs nothing while the file keeps its contents. Its version becomes a held version (fs.cache.pins) just
  before they are changed or freed. On the publishing node, its object gets a spare key instead of disappearing.
- A node stops being a reader when it says so, when it is silent and has lost its lease, or after `SILENT_S`. The
  node of a job may pause for longer.
- The versions are recorded in the index. A new worker keeps them until their readers had time to repeat their requests.
"""

import stat
import time
from collections.abc import Container, Iterable

from fs.cache.open_files import OpenFiles
from fs.cache.pins import VersionId
from fs.metadata.database import Index
from fs.types import Attr, InodeNumber
from replicator.cluster.names.old_versions.kept_versions import KeptVersions

NOTE = "read:"
UNKNOWN_READER = ""  # has asked an earlier worker
GRACE_S = 20.0  # a reader pauses for up to 16 s after a failed call
SILENT_S = 300.0
MAX_VERSIONS = 1 << 16


def _note_key(version: VersionId) -> str:
    return f"{NOTE}{version[0]}-{version[1]}"


class RemoteReaders:
    """The readers of the versions in this arena and, on the publishing node, in the object store."""

    def __init__(self, index: Index, open_files: OpenFiles, kept: KeptVersions) -> None:
        self._index = index
        self._open_files = open_files
        self._held = open_files.pins.held
        self._kept = kept
        # by inode, version and node: when that node has asked last
        self._asked_s: dict[InodeNumber, dict[int, dict[str, float]]] = {}
        for (key,) in index.db.execute("SELECT key FROM note WHERE key GLOB ?", (f"{NOTE}*",)):
            number, version = map(int, key.removeprefix(NOTE).split("-"))
            self._note_reader(UNKNOWN_READER, (InodeNumber(number), version))

    def _note_reader(self, reader: str, version: VersionId) -> None:
        self._asked_s.setdefault(version[0], {}).setdefault(version[1], {})[reader] = (
            time.monotonic()
        )
        self._held.read.add(version)

    def add(self, reader: str, versions: Iterable[VersionId]) -> None:
        """Notes that a node has versions open. Raises FsError if the index is full."""
        with self._index.transaction():
            for version in versions:
                if version in self._held.read:
                    self._note_reader(reader, version)
                elif len(self._held.read) < MAX_VERSIONS:
                    self._index.set_note(_note_key(version), b"")
                    self._note_reader(reader, version)

    def remove(self, reader: str, version: VersionId) -> None:
        """Notes that a node no longer needs a version. Raises FsError if the index is full."""
        versions = self._asked_s.get(version[0], {})
        readers = versions.get(version[1], {})
        if readers.keys() != {reader}:
            readers.pop(reader, None)
            return
        with self._index.transaction():
            self._index.db.execute("DELETE FROM note WHERE key=?", (_note_key(version),))
        del versions[version[1]]
        if not versions:
            del self._asked_s[version[0]]
        self._held.read.remove(version)
        if version in self._held:
            self._held.changes += 1  # replicator.saves.cluster.holder releases it

    def expire(self, version: VersionId, members: Container[str], *, may_pause: bool) -> None:
        """Forgets the readers of a version that have stopped asking. *members*: the nodes that have a lease."""
        for reader, asked_s in list(self._asked_s.get(version[0], {}).get(version[1], {}).items()):
            if may_pause and reader in members:
                continue
            if time.monotonic() > asked_s + (SILENT_S if reader in members else GRACE_S):
                self.remove(reader, version)

    def hold(self, node: int) -> None:
        """Holds the open versions of a file (node id) whose contents are about to be changed or freed."""
        if self._open_files.has_writers(node):
            return  # they could change the held bytes
        number = self._index.node_ids.ino(node)
        for version in self._asked_s.get(number, ()):
            if size := self.size_in(self._index.attr(node), version):
                self._held.hold_for_readers((number, version), node, size)

    def size_in(self, attr: Attr | None, version: int) -> int:
        """Returns the size of a version if the backing file of *attr* has its bytes, else 0."""
        if attr is None or not attr.cached or not stat.S_ISREG(attr.mode) or attr.version < version:
            return 0
        if attr.ino in self._open_files.logs:
            return self._open_files.logs.size_of(attr, version) or 0
        if self._open_files.has_writers(attr.ino) and self._open_files.has_unsaved_bytes(attr):
            return 0
        return attr.size if self._kept.is_unchanged_since(version, attr) else 0
