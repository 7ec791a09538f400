"""Has the publishing node import names from a large directory store, before this node depends on them.

The record of a directory says how much of it etcd has (replicator.cluster.names.model.records.UNLISTED_MARK).

Invariants:
- A name in an unlisted directory is missing only if the store has said so. Without an answer, the call waits.
- Marks only weaken. So an outdated record causes a needless question, but never a wrong answer.
- A directory that was made in the mount has no mark, and costs nothing here.
"""

from typing import Protocol

from fs.types import InodeNumber
from replicator.cluster.names.cache.etcd_access import EtcdAccess
from replicator.cluster.names.cache.record_cache import RecordCache
from replicator.cluster.names.model.records import name_key


class ImportNames(Protocol):
    async def __call__(self, directory: InodeNumber, name: bytes, *, is_deep: bool) -> None:
        """Returns when etcd has a name of the store, or with b"" all in the directory. Raises FsError."""


class UnlistedDirectories:
    """The marked directories in *cache*. All methods raise FsError."""

    def __init__(self, access: EtcdAccess, cache: RecordCache, ask: ImportNames) -> None:
        self._access = access
        self._cache = cache
        self._ask = ask

    async def import_name(self, directory: InodeNumber, name: bytes) -> None:
        """Reads a name that etcd did not have, from the store."""
        await self._ask(directory, name, is_deep=False)
        await self._read(directory, name_key((directory, name)))

    async def import_entries(self, directory: InodeNumber) -> None:
        """Returns when etcd has all names in a directory."""
        if self._cache.is_unlisted(directory):
            await self._ask(directory, b"", is_deep=False)
            await self._read(directory)

    async def import_tree(self, directory: InodeNumber) -> None:
        """Returns when etcd has all names below a directory."""
        remembered = self._cache.remembered(directory)
        if remembered is not None and remembered[1].has_unlisted:
            await self._ask(directory, b"", is_deep=True)
            await self._read(directory)

    async def _read(self, directory: InodeNumber, *keys: bytes) -> None:
        """Reads the mark of a directory again, and further keys."""
        remembered = self._cache.remembered(directory)
        await self._access.read([*keys, name_key(remembered[0])] if remembered else keys)
