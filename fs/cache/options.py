"""Settings of the cache, and its interface to the rest of the node."""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from fs.cache.eviction_policy import EvictionClass
from fs.cache.replica_reader import BlockFinder, CopyRank
from fs.metadata.catalog import no_fault
from fs.metadata.object_table import StoredObject
from fs.types import Attr, Fault


class CacheOwner:
    """The node, as its cache sees it. This base class serves a node whose files have copies, but no rules."""

    def is_clean(self, ino: int) -> bool:
        """Returns whether a file has no change that waits for its upload."""
        return True

    async def confirm(self, files: Sequence[Attr]) -> set[int]:
        """Returns the inodes of files that may be evicted, because other copies exist."""
        return {attr.ino for attr in files}

    def eviction_class(self, ino: int) -> EvictionClass:
        """Returns the eviction class that the policy gives a file."""
        return EvictionClass.PLAIN

    async def drop_replicas(self, need_bytes: int, *, is_forecast: bool) -> int:
        """Deletes replicas of other nodes' files. Returns how many bytes that freed. *is_forecast*: no call waits."""
        return 0

    def on_evicted(self, ino: int) -> None:
        """Called after a file was evicted."""

    def on_moved(self, ino: int, fd: int) -> None:
        """Called after a file got another backing file with the same contents, which is open as *fd*."""

    def is_replicated_log(self, ino: int) -> bool:
        """Returns whether the next version of a file will be appended to its copy here, which must be in RAM."""
        return False

    async def read_directly(self, ino: int, offset: int, size: int) -> tuple[int, int] | None:
        """Reads an open file that another program has changed in the store. None: it is no such file.

        Returns the fields of a fs.cache.downloads.fetcher.CachedRange. Raises FsError.
        """
        return None

    def is_read_directly(self, ino: int) -> bool:
        """Returns whether `read_directly` serves a file, so that no block of it may be cached."""
        return False

    def on_pressure(self, has_memory_pressure: bool, has_room_left: bool) -> None:
        """Called when the arena becomes full of files that cannot be evicted, and when it no longer is.

        *has_room_left*: that is only a forecast, and no writer waits yet.
        """

    def shares_uploads(self, key: str, ino: int) -> bool:
        """Returns whether a file will be uploaded, from a mount that may serve several runs."""
        return False

    def may_be_of_save(self, key: str) -> bool:
        """Returns whether a key belongs to a numbered checkpoint, or would replace a known object."""
        return False

    def is_uploading(self) -> bool:
        """Returns whether this node is sending requests that the store answers."""
        return False

    async def hurry_upload(self, ino: int) -> None:
        """Lets a file be uploaded without a wait for a cut."""

    def uses_passthrough(self, ino: int) -> bool | None:
        """Returns whether the kernel writes to a file directly. None: the file is not open."""
        return None

    def has_passthrough(self) -> bool:
        """Returns whether the kernel supports passthrough."""
        return False


class CacheOptions(NamedTuple):
    """How the cache of a node behaves.

    - *fetch_concurrency*: number of concurrent downloads.
    - *read_timeout_s*: how long a read waits for a store that does not answer.
    - *full_wait_s*: how long a write waits for free space.
    - *reserve_share*: the share of the arena that is always kept free.
    - *finder*: finds other nodes that have cached a block.
    - *rank_of*: how soon a copy is expected to answer, if files have copies on other nodes.
    - *saves_fit*: writers of files with unknown sizes need not be able to wait.
    - *has_copies*: there is an object store or a cluster. Otherwise the cache only serves the local disk.
    - *hold*: asks other nodes to keep the version of a file that is being opened. Raises FsError ESTALE.
    - *may_wait*: see fs.cache.replica_reader.
    - *expects_room*: see fs.cache.space.room_waits. With it, a call waits beyond *full_wait_s* for a slow or silent
      store.
    - *reads_per_block*: see fs.storage.base.Limits.
    """

    fetch_concurrency: int = 8
    read_timeout_s: float = 60.0
    full_wait_s: float = 60.0
    reserve_share: float = 0.05
    finder: BlockFinder | None = None
    fault: Fault = no_fault
    rank_of: Callable[[StoredObject], CopyRank] | None = None
    saves_fit: bool = False
    has_copies: bool = True
    hold: Callable[[Attr], Awaitable[None]] | None = None
    expects_room: Callable[[], Awaitable[bool]] | None = None
    may_wait: Callable[[], bool] = lambda: True
    reads_per_block: int = 1
