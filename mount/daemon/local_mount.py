"""A mount whose files are only in this node's RAM, and the base of all other kinds of mounts.

    LocalMount                 files only in RAM
      CachedMount              files that have copies elsewhere, so that they can be evicted
        ReadOnlyMount          follows an object store that another mount writes (--read-only)
        UploadingMount         files that are uploaded to an object store
          DurableMount         a single node with an object store (--durable)
        ClusterNode            a node of a cluster (--cluster)
          DurableClusterNode   both; it is also an UploadingMount

Each part of a mount is a property of one of these classes, which creates it from other parts when it is first used. So
the code states every dependency, and the order follows from them. Where two parts need each other, one gets a function
that finds the other later. A subclass overrides only the parts that differ.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec
import trio

from fs.cache.arena import Arena
from fs.cache.manager import CacheManager
from fs.cache.open_files import OpenFiles
from fs.fuse.backing import BackingFiles
from fs.fuse.pending_calls import PendingCalls
from fs.fuse.session import Session
from fs.fuse.takeover import OpenTable, SuspendedRequests
from fs.metadata.catalog import Catalog, LocalCatalog
from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys
from fs.metadata.store_identity import record_untracked_mount
from fs.policy.keeping.local_site import OwnFiles
from fs.policy.rules import Policy
from fs.posix.vfs import Vfs
from fs.storage.request_metrics import MeteredStore
from fs.types import Fault
from mount.config.settings import Settings
from mount.control.handlers.keeper import KeeperCommands
from mount.control.interfaces import CommandHandlers
from mount.monitoring.file_stats import FileStats
from replicator.cluster_state import require_no_cluster


class LocalMount:
    """The parts of a mount. Call `open`, then `open_session`, then `start`.

    *arguments*: from mount.lifecycle. *fresh*: a new mount, not only a new worker. *on_progress*: called from time to
    time if `open` takes long.
    """

    backings: BackingFiles
    session: Session

    def __init__(
        self,
        arguments: dict[str, Any],
        table: OpenTable,
        fault: Fault,
        *,
        fresh: bool,
        on_progress: Callable[[], None],
    ) -> None:
        self.arguments = arguments
        # after an upgrade, a supervisor of the previous version may pass keys that no longer exist
        keys = arguments["settings"].keys() & Settings.__struct_fields__
        values = {key: arguments["settings"][key] for key in keys}
        self.settings = msgspec.convert(values, Settings)
        self.run_dir = Path(arguments["run_dir"])
        self.table = table
        self.fault = fault
        self.fresh = fresh
        self.on_progress = on_progress
        self.index = Index(self.run_dir / "index/index.sqlite", check=fresh)
        arena = Arena(self.run_dir / "arena", size_bytes=arguments["bound_bytes"])
        self.activity = FileStats(self.index)
        self.open_files = OpenFiles(arena, self.activity)
        self.calls = PendingCalls()

    def open(self) -> None:
        """Checks that the arena belongs to this kind of mount, and recovers from a crash. Raises CkptfsError."""
        require_no_cluster(self.index)
        record_untracked_mount(self.index)
        self.recover()

    def recover(self) -> None:
        """Takes over the open files of a dead worker. After a new mount, checks all backing files."""
        self.vfs.recover(self.table.opens(), fresh_mount=self.fresh)

    @cached_property
    def catalog(self) -> Catalog:
        return LocalCatalog(self.index, self.fault)

    @cached_property
    def vfs(self) -> Vfs:
        return Vfs(self.index, self.catalog, self.open_files, self.fault)

    @cached_property
    def cache(self) -> CacheManager | None:
        return None

    @cached_property
    def store(self) -> MeteredStore | None:
        return None

    @cached_property
    def commands(self) -> CommandHandlers:
        return CommandHandlers()

    @cached_property
    def policy(self) -> Policy:
        return Policy(self.settings.rules)

    @cached_property
    def paths(self) -> ObjectKeys:
        return ObjectKeys(self.index)

    @cached_property
    def own_files(self) -> OwnFiles:
        return OwnFiles(self.index, self.open_files, self.paths, 0)

    @cached_property
    def keeping(self) -> KeeperCommands:
        return KeeperCommands(self.own_files, self.policy, None, 0.0)

    def open_session(self, device_fd: int) -> None:
        """Opens the connection to the kernel, and takes over from the previous worker if there was one."""
        self.backings = BackingFiles(device_fd, self.open_files.arena, self.table)
        is_new = not self.table.init_request
        self.session = Session(
            device_fd,
            self.table,
            self.backings,
            self.calls,
            passthrough=not self.settings.force_plain,
            cancel_open=self.open_files.note_release,
            suspended=SuspendedRequests(self.run_dir / "index", fresh=is_new),
            cache=self.cache,
            nodes=self.index.node_ids if self.catalog.is_shared else None,
        )
        if not is_new:
            self.session.take_over()
            self.fault("taken_over")

    async def start(self, nursery: trio.Nursery) -> None:
        """Starts background tasks. Raises CkptfsError if the mount cannot serve."""

    async def leave(self) -> None:
        """Leaves the cluster and releases the object store."""

    def count_changes(self) -> int:
        """Returns how many files differ from the object store."""
        return 0
