"""The second stage of a worker, if files can be elsewhere: on other nodes, in an object store, or on a local disk."""

import errno
import math

import trio

from fs.cache.manager import CacheManager
from fs.cache.options import CacheOptions
from fs.cache.replica_reader import CopyRank, ReplicaIndex
from fs.errors import FsError
from fs.integrity.disk_check import DiskCheck
from fs.integrity.scrubber import Scrubber, ScrubContext
from fs.metadata.object_table import StoredObject
from fs.storage.base import ObjectInfo, RangeReader
from fs.types import Attr
from mount.node.core import Core
from mount.node.cycles import Cycles
from mount.node.memory.room import keep_own_room


class _Nowhere:
    """The store of a mount without one."""

    def url(self, key: str) -> str:
        return key

    def read_into(self, key: str, offset: int, buffer: memoryview, etag: str | None) -> None:
        self.head(key)

    def head(self, key: str) -> ObjectInfo:
        raise FsError(errno.EIO, f"{key} is only in a store: mount with --durable to read it")


class Cache:
    """Downloads, evicts and repairs files."""

    def __init__(self, core: Core, cycles: Cycles, *, in_cluster: bool) -> None:
        resources, settings = core.resources, core.settings
        self._resources = resources
        copies: ReplicaIndex
        reader: RangeReader
        rank_of = hold = None
        if in_cluster:
            locations = cycles.locations.stand_in()
            open_versions = cycles.open_versions.stand_in()
            copies, reader = open_versions, cycles.peers.stand_in()

            async def hold(attr: Attr) -> None:
                await open_versions.hold(attr)

            def rank_of(found: StoredObject) -> CopyRank:
                return locations.rank_of(found)

        elif resources.store is None:
            copies, reader = core.objects, _Nowhere()
        else:
            copies = core.objects
            reader = resources.store if resources.claim is None else resources.claim.store
        is_patient = resources.claim is not None and core.patience.full_wait_s == math.inf
        if is_patient and resources.arena.overflow is not None:
            resources.arena.overflow.outwait_pauses()
        self.manager = CacheManager(
            core.index,
            core.open_files,
            copies,
            core.paths,
            reader,
            cycles.cache_owner.stand_in(),
            CacheOptions(
                settings.transfers,
                core.patience.read_timeout_s,
                settings.full_wait_s,
                settings.reserve_share(),
                cycles.block_finder.stand_in() if in_cluster else None,
                resources.fault,
                rank_of,
                settings.first_save_fits,
                core.has_copies,
                hold,
                cycles.expects_room.stand_in() if is_patient else None,
                cycles.may_wait.stand_in() if in_cluster else lambda: True,
                1 if resources.store is None else resources.store.limits.reads_per_block,
            ),
        )
        self.scrubber = Scrubber(
            ScrubContext(core.index, core.open_files, copies, reader, core.paths, resources.fault),
            cycles.scrub_owner.stand_in(),
            rate_bytes_s=settings.scrub_mib_s * (1 << 20),
            period_s=settings.scrub_period_s,
        )
        self.disk_check = None
        if (spiller := self.manager.spiller) is not None:
            limits = settings if resources.arena.overflow is None else core.patience
            self.disk_check = DiskCheck(
                core.index, core.open_files, copies, spiller, self.scrubber, limits.read_timeout_s
            )

    async def check_files(self) -> None:
        """Looks for damaged files, and keeps room for those of the mount itself, until cancelled."""
        index, arena = self._resources.index, self._resources.arena
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.scrubber.run)
            if arena.shares_memory and arena.has_size_limit:
                state_dir = self._resources.settings.state_dir
                nursery.start_soon(keep_own_room, index, arena.root.parent, state_dir)
            if self.disk_check is not None:
                nursery.start_soon(self.disk_check.run)
