"""The interfaces through which the keeper sees a mount: its names, its RAM and its object store."""

from collections.abc import Awaitable, Callable, Collection, Container, Iterable
from typing import TYPE_CHECKING, NamedTuple, Protocol

from fs.checkpoints.records import (
    MAX_FILES,
    Ending,
    OpenWriter,
    Restoration,
    Reversal,
    SavedFile,
    SeriesRecord,
    VersionId,
    WholeSave,
)
from fs.metadata.usage import FileUse
from fs.storage.manifests import Manifest
from fs.types import InodeNumber

if TYPE_CHECKING:
    from replicator.saves.book import KeptSeries

Recover = Callable[[Collection[Ending], str], Awaitable[None]]  # the lost arenas, and the cause
OnEnding = Callable[[Ending], None]


class Comeback(NamedTuple):
    """A lost arena that is a member again. Times are by its own clock; 0: its release does not report them.

    *settled_ns*: since when it has had a lease, and has sent all its changes; 0: not yet.
    """

    mounted_ns: int
    settled_ns: int


class Names(Protocol):
    """The namespace. Directories are "" or end in "/". Raises FsError."""

    def now_ns(self) -> int: ...

    def find(self, key: str) -> SavedFile | None: ...

    def names_of(self, ino: InodeNumber) -> list[SavedFile]:
        """Returns an inode under each of its names."""

    def usage_of(self, file: SavedFile) -> FileUse:
        """Returns how programs have written the current version of a file."""

    def known_below(self, ino: InodeNumber) -> list[InodeNumber]:
        """Returns the inodes in a directory, without asking the object store."""

    def changed_since(self, at_ns: int) -> list[InodeNumber]:
        """Returns the files that were changed after a time."""

    async def entries(self, directory: str) -> list[SavedFile]:
        """Returns the entries of a directory. Those of an existing bucket may have only a name and a size."""

    async def complete(self, files: list[SavedFile]) -> list[SavedFile]:
        """Returns entries with all their attributes."""

    def new_inos(self, count: int) -> list[InodeNumber]: ...

    async def restore(self, plan: Restoration, create: Callable[..., Awaitable[None]]) -> None:
        """Executes a recovery; it can be repeated. *create*: `Site.create`."""

    async def reverse(self, done: Reversal, restored: Container[VersionId]) -> None:
        """Undoes a recovery; it can be repeated. Replaces and removes only the versions *restored*."""

    async def remove_tree(self, directory: str) -> None: ...


async def files_below(names: Names, directory: str, *, with_empty: bool = False) -> list[SavedFile]:
    """Returns the files at and below a directory, and maybe the directories without entries. Stops above MAX_FILES."""
    files: list[SavedFile] = []
    directories = [directory]
    while directories and len(files) <= MAX_FILES:
        entries = await names.entries(key := directories.pop())
        if with_empty and not entries:
            files += await names.complete(list(filter(None, [names.find(key)])))
        directories += [entry.key for entry in entries if entry.key.endswith("/")]
        files += [entry for entry in entries if not entry.key.endswith("/")]
    return files


class Site(Protocol):
    """The RAM of a single mount or of a cluster, and the place of the keeper's records. Raises CkptfsError, FsError."""

    has_replicas: bool

    async def load(self) -> dict[str, bytes]:
        """Returns all records by id."""

    async def save(self, record_id: str, data: bytes | None) -> None: ...

    async def run(self, recover: Recover, on_ending: OnEnding) -> None:
        """Reports changes of writers and copies to the book, losses and the ends of processes, until cancelled."""

    def endings(self, arena: int) -> Iterable[Ending]:
        """Returns how the last writers in an arena have ended, as far as that was reported."""

    def writers(self) -> Iterable[OpenWriter]: ...

    def writer_of(self, file: SavedFile) -> int:
        """Returns the arena in which a version was written."""

    def is_edited(self, file: SavedFile) -> bool:
        """Returns whether a version that can be lost was made by changing its file in place."""

    def closed_ns(self, file: SavedFile) -> int:
        """Returns when a version was closed, by the clock of its writer."""

    async def find_returned(self, arenas: Collection[int]) -> dict[int, Comeback]:
        """Returns those of some lost arenas that are members again. The names then show all that these have sent."""

    async def find_silent(self, arenas: Collection[int]) -> set[int]:
        """Returns those arenas that do not answer, and whose loss is still to be handled."""

    async def find_cut_off(self, arenas: Collection[int]) -> set[int]:
        """Like `find_silent`, but also returns those that answer, and cannot save because they lack etcd."""

    def away_ns(self, arena: int) -> int:
        """Returns when an arena was last without a lease; 0 if this keeper has not seen that."""

    async def catch_up_writers(self) -> None:
        """Returns when the record of writers has all changes that the names show now."""

    async def forget_closed(self) -> None:
        """Removes the files from `writers` whose nodes have already reported that they are closed."""

    def suspect(self, arenas: Collection[int]) -> None:
        """Begins to find out whether arenas, or those that a `reader` waits for, are lost before their leases end."""

    async def look_up(self, files: Collection[SavedFile]) -> None:
        """Finds out which nodes have files."""

    def reader(self, file: SavedFile) -> Callable[[int, int], bytes] | None:
        """Returns a function that reads (offset, length) in a thread; None: no node has the version."""

    async def hold(self, record: SeriesRecord, files: Collection[SavedFile]) -> None:
        """Keeps exactly these versions of a series in RAM, and their twins under the new inodes of a recovery."""

    def has_copy(self, file: SavedFile) -> bool:
        """Returns whether a node has a version, with or without a name."""

    def is_readable(self, file: SavedFile) -> bool:
        """Returns whether a node serves a file under its name."""

    def has_all_copies(self, file: SavedFile) -> bool:
        """Returns whether as many nodes as wanted, and at least two, serve a file under its name."""

    def is_held(self, file: SavedFile) -> bool: ...

    def is_held_by_absent(self, files: Collection[SavedFile]) -> bool:
        """Returns whether only one node is left, and others that may return hold any of the files."""

    def is_replicated(self, file: SavedFile) -> bool:
        """Returns whether as many nodes as wanted hold a version."""

    def without(self, arenas: Collection[int]) -> Site:
        """Returns a view in which some arenas have no copies. It is only for questions."""

    def is_short_of_memory(self) -> bool: ...

    async def create(self, parent: int, name: bytes, file: SavedFile) -> None:
        """Creates an inode for a version that is held, or in the object store, under this inode number."""


class StoreSide(Protocol):
    """The object store. Raises StoreError."""

    async def find_unfinished(self) -> list[SeriesRecord]:
        """Returns the series that were being uploaded when an earlier mount ended."""

    async def tend(self, series: KeptSeries) -> None:
        """Reads the manifest of a series, and writes it whenever its target is uploaded, until cancelled."""

    def is_full(self) -> bool: ...

    def retains(self) -> bool:
        """Returns whether a rule may retain checkpoints in this store, or has done so."""

    def has(self, file: SavedFile) -> bool:
        """Returns whether an object has a version, under any key."""

    def stored_version(self, key: str) -> SavedFile | None:
        """Returns the version that the object of a key has. The job may have overwritten it since."""

    async def manifest_of(self, name: str) -> Manifest | None:
        """Reads the manifest of a series."""

    def outside_work(self, series: KeptSeries, plan: Restoration) -> str:
        """Returns a key that shows that a plan would undo the work of other programs in the store, or ""."""

    def is_in_doubt(self, file: SavedFile) -> bool:
        """Returns whether it depends on a request without an answer if the store has a version."""

    def reader(self, file: SavedFile) -> Callable[[int, int], bytes] | None: ...

    async def is_due(self, checkpoint: WholeSave, safe: WholeSave | None) -> bool:
        """Returns whether the rules upload a checkpoint now."""

    def is_milestone(self, checkpoint: WholeSave) -> bool:
        """Returns whether the store must get a checkpoint even if the job deletes it."""

    async def can_upload(self, checkpoint: WholeSave) -> bool: ...

    async def is_uploaded(self, checkpoint: WholeSave) -> bool: ...

    async def is_replaceable(self, target: WholeSave) -> bool:
        """Returns whether no round has taken a target yet, so that the next cut would bring a newer save."""

    async def select(self, checkpoint: WholeSave) -> WholeSave:
        """Returns a checkpoint without the files that rules exclude."""

    async def reassign(self, file: SavedFile, ino: InodeNumber) -> None:
        """Gives the objects of a version to a new inode, except those that are being replaced or deleted."""

    async def deleted_below(self, directories: Iterable[str]) -> set[InodeNumber]:
        """Returns the inodes without a name that still have an object below some directories."""

    def spared_keys(self, series: KeptSeries) -> dict[str, InodeNumber]:
        """Returns the keys of the objects whose deletion was put off for a series, except spare copies."""

    def forget(self, name: str) -> None:
        """Forgets a series whose directories were removed."""

    async def on_change(self, series: KeptSeries, inos: Collection[InodeNumber]) -> None:
        """Plans the uploads of a series again. The objects of *inos* may no longer be needed."""
