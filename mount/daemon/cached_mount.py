"""The parts of a mount whose files have copies elsewhere: on other nodes, or in an object store."""

from __future__ import annotations

from functools import cached_property

import trio

from fs.cache.manager import CacheManager
from fs.cache.options import CacheOptions, CacheOwner
from fs.cache.replica_reader import BlockFinder, ReplicaIndex
from fs.integrity.scrubber import Scrubber, ScrubContext
from fs.policy.keeping.tree import FileTree
from fs.posix.vfs import Vfs
from fs.posix.xattrs import DurabilityControl, FileStates, VirtualXattrs
from fs.storage.base import RangeReader
from fs.types import Attr
from fs.upload.recorder import Recorder
from mount.daemon.local_mount import LocalMount

PROGRESS_S = 2.0


class CachedMount(LocalMount, CacheOwner):
    """A cache, and the scrubber that repairs files in it. Subclasses know the other copies, and override the defaults.

    *recorder*, *durability*: only with an object store.
    """

    @cached_property
    def recorder(self) -> Recorder | None:
        return None

    @cached_property
    def durability(self) -> DurabilityControl | None:
        return None

    @cached_property
    def tree(self) -> FileTree:
        def forget_name(parent: int, name: bytes) -> None:
            if self.table.init_request:  # else the kernel has not asked for any name yet
                self.session.forget_name(parent, name)

        return FileTree(self.index, self.paths, lambda: self.vfs, forget_name)

    @cached_property
    def copies(self) -> ReplicaIndex:
        raise NotImplementedError

    @cached_property
    def copy_reader(self) -> RangeReader:
        raise NotImplementedError

    @cached_property
    def block_finder(self) -> BlockFinder | None:
        return None

    @cached_property
    def vfs(self) -> Vfs:
        return Vfs(
            self.index,
            self.catalog,
            self.open_files,
            self.fault,
            self.cache,
            VirtualXattrs(
                self.index, self.open_files, self.durability, self.file_states, self.persist
            ),
            self.wait_fsync,
            check_contents=self.check_contents,
        )

    @cached_property
    def cache(self) -> CacheManager:
        return CacheManager(
            self.index,
            self.open_files,
            self.copies,
            self.paths,
            self.copy_reader,
            self,
            CacheOptions(
                self.settings.transfers,
                self.settings.read_timeout_s,
                self.settings.full_wait_s,
                self.settings.reserve_share(),
                self.block_finder,
                self.fault,
            ),
        )

    @cached_property
    def scrubber(self) -> Scrubber:
        return Scrubber(
            ScrubContext(
                self.index,
                self.open_files,
                self.copies,
                self.copy_reader,
                self.paths,
                self.is_clean,
                self.fault,
            ),
            rate_bytes_s=self.settings.scrub_mib_s * (1 << 20),
            period_s=self.settings.scrub_period_s,
            busy=self.is_busy,
            on_repaired=lambda ino: self.session.forget_pages(ino),
        )

    async def until_recovered(self) -> None:
        """Delays a new mount while a recovery is pending, so that a job that starts next finds a whole checkpoint."""

        async def report_progress() -> None:
            while True:
                self.on_progress()
                await trio.sleep(PROGRESS_S)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(report_progress)
            await self.keeping.until_recovered()
            nursery.cancel_scope.cancel()

    # callbacks of the parts above; subclasses override them

    def is_busy(self) -> bool:
        """Returns whether transfers are running, so that scrubbing should be slow."""
        return self.cache.fetcher.is_busy

    def uses_passthrough(self, ino: int) -> bool | None:
        return self.backings.uses_passthrough(ino)

    def has_passthrough(self) -> bool:
        return self.backings.passthrough

    def file_states(self) -> FileStates | None:
        """Returns the part that knows the states of files."""
        return self.durability

    async def persist(self, key: str) -> None:
        """Uploads everything at or below a key, whatever the rules say. Raises FsError."""
        if self.durability is not None:
            await self.durability.persist(key)

    async def check_contents(self, attr: Attr, flags: int) -> None:
        """Checks a file of a cluster before an open that keeps its contents. Raises FsError."""

    async def wait_fsync(self, ino: int) -> None:
        """Waits in fsync(2) for the copies that the rules require. Raises FsError."""
