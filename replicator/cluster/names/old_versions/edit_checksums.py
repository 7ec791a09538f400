"""Finds the checksums of the bytes that an edit has begun with. With passthrough, they show a mapping's stores.

A version that another node has read has checksums, so an open for writing computes none.

Invariant: the checksums of a node id that has lost its name are noted in the index, until its row is deleted.
"""

import contextlib
import os
from dataclasses import replace

import msgspec

from fs.cache.arena import Arena
from fs.metadata.database import Index
from fs.storage.checksums import MIN_BLOCK_BYTES, Digests, hash_file
from fs.threads import run_in_thread
from fs.types import Attr
from replicator.cluster.names.old_versions.kept_versions import KeptVersions

NOTE = "base/"
EMPTY = Digests(0, MIN_BLOCK_BYTES, b"")
_Noted = tuple[int, list[Digests]]  # the version of the node id


class Bases:
    """The bases of the files in *index*, by node id."""

    def __init__(self, index: Index, arena: Arena, kept: KeptVersions) -> None:
        self._index = index
        self._arena = arena
        self._kept = kept

    async def of(self, base: Attr) -> list[Digests]:
        """Returns the checksums of a version: none if they are unknown."""
        if known := self._recorded(base):
            return known
        if not base.size:
            return [EMPTY]
        if (served := self._kept.digests_like(base)) is not None:
            return [served]
        if (fd := self._kept.open(base.ino, base.version)) is None:
            return []
        try:
            return [(await run_in_thread(hash_file, fd, os.fstat(fd).st_size))[0]]
        finally:
            os.close(fd)

    def _recorded(self, base: Attr) -> list[Digests]:
        for version, known in filter(None, (self._noted(base.ino), self._computed(base.ino))):
            if known and version <= base.version and self._kept.is_unchanged_since(version, base):
                return known
        return []

    def _noted(self, node: int) -> _Noted | None:
        note = self._index.note(f"{NOTE}{node}")
        return None if note is None else msgspec.msgpack.decode(note, type=_Noted)

    def _computed(self, node: int) -> _Noted | None:
        query = "SELECT version,size,block_bytes,blocks FROM digest WHERE ino=?"
        row = self._index.db.execute(query, (node,)).fetchone()
        return None if row is None else (row[0], [Digests(*row[1:])])

    def keep(self, node: int) -> None:
        """Keeps the checksums of a node id that loses its name."""
        noted, computed = self._noted(node), self._computed(node)
        if computed is not None and (noted is None or noted[0] < computed[0]):
            self.note(node, *computed)

    async def ensure(self, attr: Attr) -> None:
        """Notes the checksums of a node id without a name that has just got its bytes. Computes them if it must."""
        if attr.nlink or not attr.size:
            return
        with contextlib.suppress(OSError, EOFError):
            if not (known := self._recorded(attr)):
                with self._arena.opened(attr.ino, os.O_RDONLY) as fd:
                    known = [(await run_in_thread(hash_file, fd, attr.size))[0]]
            with self._index.transaction():
                self.note(attr.ino, attr.version, self._recorded(attr) or known)

    def note_copy(self, source: Attr, node: int) -> None:
        self.note(node, source.version, self._recorded(source))

    def note(self, node: int, version: int, known: list[Digests]) -> None:
        """Notes the checksums of a version. Call it inside a transaction."""
        self._index.db.execute(
            "DELETE FROM note WHERE key GLOB ? AND NOT EXISTS"
            " (SELECT 1 FROM inode WHERE ino=CAST(substr(key,?) AS INTEGER))",
            (NOTE + "*", len(NOTE) + 1),
        )
        note = version, [replace(digests, pieces=b"") for digests in known]
        self._index.set_note(f"{NOTE}{node}", msgspec.msgpack.encode(note))
