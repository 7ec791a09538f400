"""Remembers where the last downloads have come from, for `ckptfs report`, and what they have delivered."""

from fs.storage.piece_tables import REPLICA_PREFIX
from fs.types import Source

FILES_KEPT = 1024


class Sources:
    """The farthest source of each version of a file."""

    def __init__(self) -> None:
        self._sources: dict[tuple[int, int], Source] = {}
        self.prefetched: dict[int, int] = {}  # versions by inode, from the store at a cold start
        self._checksums: dict[tuple[int, int], dict[int, bytes]] = {}

    def note(self, ino: int, version: int, copy_key: str) -> None:
        """Notes that a copy has delivered bytes."""
        source = Source.NODE if copy_key.startswith(REPLICA_PREFIX) else Source.STORE
        self._sources[ino, version] = max(source, self._sources.pop((ino, version), source))
        if len(self._sources) > FILES_KEPT:
            del self._sources[next(iter(self._sources))]

    def of(self, ino: int, version: int) -> Source:
        return self._sources.get((ino, version), Source.UNKNOWN)

    def checksums_of(self, ino: int, version: int) -> dict[int, bytes]:
        """Returns the checksums of the blocks that have arrived, by offset, if the store has none for the file.

        Downloads add to the result. With it, other nodes verify the blocks that they get from this one.
        """
        checksums = self._checksums[ino, version] = self._checksums.pop((ino, version), {})
        if len(self._checksums) > FILES_KEPT:
            del self._checksums[next(iter(self._checksums))]
        return checksums
