"""State that all transfers share: store, tables, limits, error reports."""

import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from functools import cached_property
from typing import Protocol

import trio

from fs.cache.arena import Arena
from fs.cache.open_files import OpenFiles
from fs.fair_limiter import FairLimiter
from fs.metadata.catalog import no_fault
from fs.metadata.database import Index
from fs.metadata.object_table import ObjectTable, StoredObject
from fs.metadata.paths import ObjectKeys, paths_above
from fs.posix.snapshots import Snapshot
from fs.storage.base import ObjectStore, as_directory, lacks_space
from fs.storage.checksums import Digests
from fs.storage.part_requests import PartRequests
from fs.storage.retry import StoreCaller
from fs.storage.size_classes import BySize, hashing_limiters
from fs.types import Attr, Fault, InodeNumber
from replicator.priority import PeerPriority
from replicator.writeback.multipart_table import MultipartTable, UploadEntry

RETRY_S = 0.1  # before the round that follows an outdated one
LOOK_S = 1.0  # between two looks of a round that waits


class CutOutdated(Exception):
    """The object store is not as the plan expects."""


class Events(Protocol):
    """Wakes the tasks of the write-back. replicator.writeback.publisher describes the methods."""

    def wake(self) -> None: ...

    def reconsider(self) -> None: ...

    def review(self, key: str) -> None: ...

    def report_progress(self) -> None: ...

    async def next_progress(self) -> None: ...

    def start_task(self, task: Callable[[], Awaitable[None]]) -> None: ...


class SnapshotSource(Protocol):
    """The node that writes a file. fs.posix.snapshots describes the methods. Another node's raise StoreError."""

    async def pause(self, order_id: int) -> list[InodeNumber]: ...

    async def take(
        self, order_id: int, numbers: Collection[InodeNumber], edited: Collection[InodeNumber]
    ) -> list[Snapshot]: ...

    async def keep(self, order_id: int) -> None: ...

    async def end(self, order_id: int) -> None: ...


class RemoteFiles(Protocol):
    """The replicas of other nodes, from which files can be uploaded."""

    def has(self, ino: int) -> bool:
        """Returns whether a live node has the current version of a file."""
        ...

    def has_version(self, attr: Attr) -> bool:
        """Returns whether a live node has this version, also if the file was deleted or overwritten."""
        ...

    def has_lost_writer(self, attr: Attr) -> bool:
        """Returns whether the node that has written a version is no member any more."""
        ...

    def sender_of(self, attr: Attr, *, is_here: bool) -> str:
        """Returns the node that would upload this version now; "" for this one. *is_here*: it has a copy."""
        ...

    async def begin(
        self, key: str, attr: Attr, part_bytes: int, *, is_here: bool
    ) -> tuple[Digests, str] | None:
        """Lets another node hash a version and begin its upload. Returns the checksums and the ID of the upload.

        "": the caller has to begin it. None: no other node can upload the version. Raises KeyRefused.
        """
        ...

    async def send_parts(
        self,
        entry: UploadEntry,
        attr: Attr,
        on_progress: Callable[[int], None],
        *,
        is_here: bool,
        is_resumed: bool,
    ) -> tuple[Sequence[str], bytes] | None:
        """Lets other nodes upload all parts of a recorded upload. Returns their ETags, and a piece table to store.

        *on_progress* gets the bytes that the store has. None: the caller has to send the missing parts.
        Raises UploadMissing, KeyRefused.
        """
        ...

    def helpers(self) -> list[str]:
        """Returns the other nodes that answer."""
        ...

    async def copy_parts(
        self, node: str, entry: UploadEntry, source: StoredObject
    ) -> Sequence[str]:
        """Lets a node copy all parts of a recorded upload from an object. Returns their ETags; none if it fails.

        Raises UploadMissing.
        """
        ...

    def source_at(self, arena: int) -> SnapshotSource | None:
        """Returns the node of an arena, if it is alive and takes snapshots."""

    def source_of(self, attr: Attr) -> SnapshotSource | None:
        """Like `source_at`, for the writer of a version."""

    async def catch_up(self) -> None:
        """Returns when this node knows all changes that the others have made. Raises CutOutdated."""

    def holding(self, attrs: list[Attr]) -> AbstractAsyncContextManager[None]:
        """Makes other nodes hold these versions until the block ends, even if the files are deleted."""
        ...

    async def read(self, attr: Attr, offset: int = 0) -> bytes:
        """Returns the contents of a small file, or the end of a large one, which is not verified. Raises FsError."""
        ...

    async def read_small(self, attrs: Sequence[Attr]) -> dict[Attr, bytes]:
        """Returns the contents of small files, many for each request. `read` finds out why one is left out."""
        ...

    def reader(self, attr: Attr) -> Callable[[int, int], bytes]:
        """Returns a function for threads that reads a range of a version; no bytes if that fails."""
        ...

    async def digests(self, key: str, attr: Attr) -> Digests:
        """Returns the checksums of the current version of a file. Raises FsError."""
        ...


class UploadRecords(Protocol):
    """The multipart uploads that any node of a cluster can continue from the parts in the store."""

    async def record(self, entry: UploadEntry, attr: Attr) -> None:
        """Adds an upload with the attributes in its metadata."""

    def has(self, upload_id: str) -> bool:
        """Returns whether an upload is recorded with its checksum."""

    def began_with(self, upload_id: str, attr: Attr) -> bool:
        """Returns whether an upload is recorded with these attributes."""


class Commits(Protocol):
    """Coordinates the changes of objects with the other nodes of a cluster."""

    @property
    def uploads(self) -> UploadRecords: ...

    def may_commit(self) -> bool:
        """Returns whether this node may change objects."""

    async def announce(self, before: StoredObject | None, now: StoredObject | None) -> None:
        """Notifies the other nodes of a change: the previous object, and the new one."""

    async def record_intent(self, unit: str, keys: list[str]) -> None:
        """Records which keys of a unit are about to change, for the node that takes over after a crash."""

    async def record_former_modes(self, modes: dict[InodeNumber, int]) -> None:
        """Records `ObjectTable.former_mode` of some files, for the node that takes over."""


MAX_RELAYED_BYTES = 1 << 20  # larger files of other nodes do not pass through this one
DAMAGED_COPY = (
    "the file is damaged in memory, and no other node has sent an intact copy: "
    "run `ckptfs verify` on it, or save it again"
)


@dataclass(frozen=True)
class TransferSizes:
    """Sizes and limits of uploads. *part_bytes* grows for files that would have too many parts.

    *file_part_bytes*: a larger size for parts that are sent from a file, and so need no buffer. Those of a large file
    grow up to *grown_part_bytes*: one prefix of Amazon S3 takes 3,500 parts a second, whatever their size.
    """

    part_bytes: int = 16 << 20
    single_put_bytes: int = 8 << 20
    uploads: int = 4
    file_part_bytes: int = 0
    grown_part_bytes: int = 0


@dataclass
class TransferContext:
    """Everything that the uploads of one node share.

    - *stored*: called after each upload.
    - *is_failing*: whether the last request to the store has failed.
    - *holds*: whether an open file on any node still needs the object under a key.
    - *commits*, *remote*: only in a cluster.
    - *wait_for_save*: delays the hashing of a large file while the job needs the cores.
    """

    index: Index
    open_files: OpenFiles
    objects: ObjectTable
    paths: ObjectKeys
    multipart_table: MultipartTable
    store: ObjectStore
    caller: StoreCaller
    snapshots: SnapshotSource
    fault: Fault = no_fault
    sizes: TransferSizes = field(default_factory=TransferSizes)
    stored: Callable[[], None] = lambda: None
    is_failing: Callable[[], bool] = lambda: False
    holds: Callable[[str], bool] = lambda key: False
    commits: Commits | None = None
    remote: RemoteFiles | None = None
    hashing: BySize[trio.CapacityLimiter] = field(default_factory=hashing_limiters)
    priority: PeerPriority = field(default_factory=PeerPriority)
    wait_for_save: Callable[[], Awaitable[None]] | None = None

    @property
    def arena(self) -> Arena:
        """The arena of the files."""
        return self.open_files.arena

    @cached_property
    def own_parts(self) -> PartRequests:
        """Sends the publisher's own parts. In a cluster they must not delay requests for other nodes."""
        limiter = self.caller.limiter
        if self.remote is not None and isinstance(limiter, FairLimiter):
            limiter = FairLimiter(limiter.total_tokens, beside=limiter)
        return PartRequests(self.store, limiter)

    @property
    def is_covered(self) -> bool:
        """Whether the store is a directory that the mount covers."""
        directory = as_directory(self.store)
        return directory is not None and directory.is_covered

    def version_of(self, file: Attr | StoredObject) -> tuple[InodeNumber, int]:
        return self.index.version_id(file.ino, file.version)

    def is_full(self) -> bool:
        """Returns whether an upload fails for lack of space."""
        return any(lacks_space(problem.reason) for problem in self.caller.troubles.values())

    def may_commit(self) -> bool:
        return self.commits is None or self.commits.may_commit()

    async def announce(self, before: StoredObject | None, now: StoredObject | None) -> None:
        if self.commits is not None:
            await self.commits.announce(before, now)

    async def record_intent(self, unit: str, keys: list[str]) -> None:
        if self.commits is not None:
            await self.commits.record_intent(unit, keys)

    def sender_of(self, attr: Attr, *, is_here: bool) -> str:
        """Returns the node that uploads the parts of a file; "" for this one."""
        return "" if self.remote is None else self.remote.sender_of(attr, is_here=is_here)

    def source_at(self, arena: int) -> SnapshotSource | None:
        return self.snapshots if self.remote is None else self.remote.source_at(arena)

    def source_of(self, attr: Attr) -> SnapshotSource | None:
        return self.snapshots if self.remote is None else self.remote.source_of(attr)

    def is_path_taken(self, key: str) -> bool:
        """Returns whether the store has a file where a directory is needed, or the reverse, and cannot have both."""
        if not self.store.limits.names_are_paths:
            return False
        above = (path for path in paths_above(key) if path != key)
        is_file = not key.endswith("/")
        return (is_file and self.objects.has_below(key + "/")) or any(map(self.objects.get, above))

    def is_damaged(self, attr: Attr, found: Digests) -> bool:
        """Returns whether contents with the checksums *found* differ from those that were replicated, or moved to disk.

        A writer that has the file open may change it before it gets a new version. That is no damage.
        """
        ino, open_files = attr.ino, self.open_files
        is_recorded = self.remote is not None or open_files.arena.is_on_disk(ino)
        if not is_recorded or open_files.has_writers(ino) or ino in open_files.outside:
            return False
        known = self.objects.digests(ino, attr.version)
        if known is None or (known.size, known.block_bytes) != (found.size, found.block_bytes):
            return False
        return known != found and not open_files.may_be_mapped(ino)

    def now_ns(self) -> int:
        """Returns the current time, ns since the epoch."""
        return time.time_ns()
