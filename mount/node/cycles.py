"""Lists every reference from a part of a worker to a part that is built after it.

Invariants:
- A part gets either finished parts, or a stand-in from `Cycles`. There is no other way to reach a later part.
- A constructor may store a stand-in, but not use it. All stand-ins work when `build_worker` returns.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:
    from fs.cache.options import CacheOwner
    from fs.cache.replica_reader import BlockFinder
    from fs.integrity.scrubber import ScrubOwner
    from fs.posix.fences import FileFences
    from fs.posix.snapshots import OpenSnapshots
    from fs.posix.vfs import Vfs
    from fs.storage.base import RangeReader
    from fs.types import Attr
    from mount.node.commands.job import Job
    from mount.protocol.answers import Answer
    from mount.protocol.requests import Request
    from replicator.cluster.membership import LocalNode
    from replicator.cluster.names.lookup.unlisted import ImportNames
    from replicator.cluster.names.requests.after_lost_lease import Judge
    from replicator.cluster.names.writing.inode_writer import HolderChooser
    from replicator.cluster.transport.messages import RunCommand
    from replicator.replicas.locations import ReplicaLocations
    from replicator.replicas.open_versions import OpenVersions
    from replicator.saves.site import Site
    from replicator.writeback.context import Commits, RemoteFiles
    from replicator.writeback.others.object_check import ObjectRecords


class Cycles:
    """The cycles between the parts of one worker. Each comment gives both directions."""

    def __init__(self) -> None:
        # The vfs uses all parts. The keeper changes files through it, and catalogs report deletions.
        self.vfs: Forward[Vfs] = Forward()
        self.on_name_removed: Forward[Callable[[Attr | None], None]] = Forward()
        # The vfs waits for uploads. A cut asks it for the contents of open files.
        self.snapshots: Forward[OpenSnapshots] = Forward()
        # Uploads and replicas use the cache. It asks them which files it may evict or repair.
        self.cache_owner: Forward[CacheOwner] = Forward()
        self.scrub_owner: Forward[ScrubOwner] = Forward()
        self.expects_room: Forward[Callable[[], Awaitable[bool]]] = Forward()
        # All parts may ask the coordinator. It runs the requests that this node answers, which use all parts.
        self.execute: Forward[Callable[[Request[Answer], Job], Awaitable[Answer | None]]] = (
            Forward()
        )
        # The catalog wakes the publisher. The publisher's keeper restores files through the catalog.
        self.site: Forward[Site] = Forward()

        # A cluster keeps its replicas in the cache. The cache finds and reads those of other nodes.
        self.locations: Forward[ReplicaLocations] = Forward()
        self.open_versions: Forward[OpenVersions] = Forward()
        self.peers: Forward[RangeReader] = Forward()
        self.block_finder: Forward[BlockFinder] = Forward()
        self.may_wait: Forward[Callable[[], bool]] = Forward()
        # The leader runs the uploads. They ask it before they commit, and read files from other nodes.
        self.commits: Forward[Commits] = Forward()
        self.object_records: Forward[ObjectRecords] = Forward()
        self.remote_files: Forward[RemoteFiles] = Forward()
        # Most parts use the membership. It publishes their state, and notifies them of new members.
        self.local_node: Forward[LocalNode] = Forward()
        # Locks use the namespace. After the end of a lease, it has them checked before it changes anything.
        self.judge: Forward[Judge] = Forward()
        self.file_fences: Forward[FileFences] = Forward()
        # Replication uses the namespace. That needs holders for new files, and names from peers without etcd.
        self.holders: Forward[HolderChooser] = Forward()
        # The coordinator uses the cluster. The peer server passes it the commands of other nodes.
        self.answer_peer: Forward[Callable[[RunCommand], Awaitable[bytes | None]]] = Forward()
        # The coordinator uses the cluster. Lost files ask it whether the keeper has recovered their directory.
        self.is_recovered: Forward[Callable[[str], Awaitable[bool]]] = Forward()
        # The coordinator uses the cluster. The namespace asks it for names that only a directory store has.
        self.import_names: Forward[ImportNames] = Forward()
        # The cluster uses the uploads. They pause during a save, unless one of its nodes needs them.
        self.wait_for_save: Forward[Callable[[], Awaitable[None]]] = Forward()

    def require_closed(self) -> None:
        """Raises RuntimeError if a part has a stand-in for one that was never built."""
        if names := [name for name, forward in vars(self).items() if forward.is_open]:
            raise RuntimeError(f"parts are needed, but were not built: {', '.join(names)}")


class Forward[T]:
    """The forward declaration of one part or function."""

    def __init__(self) -> None:
        self._part: T | None = None
        self._is_needed = False

    def stand_in(self) -> T:
        """Returns an object that passes calls and reads of attributes to the part."""
        self._is_needed = True
        return cast("T", _Proxy(self))

    def bind(self, part: T) -> None:
        """Closes the cycle."""
        assert self._part is None
        self._part = part

    @property
    def is_open(self) -> bool:
        return self._is_needed and self._part is None

    def require(self, use: str) -> T:
        """Returns the part. Raises RuntimeError, which names the *use*, before `bind`."""
        if self._part is None:
            raise RuntimeError(f"{use} of a part is used before the part is built")
        return self._part


class _Proxy:
    __slots__ = ("_forward",)  # so that an assignment fails, instead of missing the part

    def __init__(self, forward: Forward[Any]) -> None:
        self._forward = forward

    def __getattr__(self, name: str) -> Any:
        return getattr(self._forward.require(name), name)

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self._forward.require("__call__")(*args, **options)
