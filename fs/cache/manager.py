"""Combines fetcher, eviction and admission for one node."""

from collections.abc import Awaitable

import trio

from fs.cache.downloads.block_download import ArenaRoom
from fs.cache.downloads.fetcher import Fetcher
from fs.cache.file_sizes import FileSizes
from fs.cache.open_files import OpenFiles
from fs.cache.options import CacheOptions, CacheOwner
from fs.cache.replica_reader import ReplicaIndex
from fs.cache.space.admission import Admission
from fs.cache.space.bulk_writes import BulkWrites
from fs.cache.space.eviction import Evictor
from fs.cache.space.free_space import FreeSpace
from fs.cache.space.overflow_spill import OverflowSpiller
from fs.cache.space.spill import Spiller
from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys
from fs.storage.base import RangeReader
from fs.types import SpaceUse


class CacheManager:
    """The cache of one node. Its parts are used directly; `run` must be running."""

    def __init__(
        self,
        index: Index,
        open_files: OpenFiles,
        objects: ReplicaIndex,
        paths: ObjectKeys,
        store: RangeReader,
        owner: CacheOwner,
        options: CacheOptions,
    ) -> None:
        def make_room(need_bytes: int, prefer_eviction: bool) -> Awaitable[bool]:
            return self.evictor.make_room(need_bytes, prefer_eviction)

        def try_make_room(
            need_bytes: int, prefer_eviction: bool, may_replace: bool
        ) -> Awaitable[bool]:
            return self.evictor.try_make_room(need_bytes, prefer_eviction, may_replace)

        room = ArenaRoom(make_room, try_make_room)
        self.fetcher = Fetcher(index, open_files, objects, store, owner, options, room)
        self.evictor = Evictor(index, open_files, objects, self.fetcher, owner, options)
        self._arena = open_files.arena
        self._free_space = FreeSpace(self._arena, objects, self.fetcher, self.evictor)
        self._nursery: trio.Nursery | None = None
        self._is_patient = options.expects_room is not None
        self.spiller = None
        if (disk := open_files.arena.disk) is not None:
            kind = Spiller if open_files.arena.overflow is None else OverflowSpiller
            self.spiller = kind(
                disk, index, open_files, objects, paths, self.fetcher, self.evictor, owner, options,
                lambda: self.admission.expected_write_bytes(),
            )  # fmt: skip
        self.admission: Admission = Admission(
            open_files,
            paths,
            FileSizes(index),
            self.evictor,
            owner,
            options.full_wait_s,
            saves_fit=options.saves_fit,
            spiller=self.spiller,
            bulk=None if disk else BulkWrites(index, objects, self.evictor, owner),
        )

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Downloads and evicts until cancelled."""
        self._arena.places.remove_temporaries()
        async with trio.open_nursery() as nursery:
            if self.spiller is not None:
                await nursery.start(self.spiller.run)
            await nursery.start(self.fetcher.run)
            nursery.start_soon(self.evictor.run, self.admission.expected_write_bytes)
            nursery.start_soon(self.evictor.remove_leftovers)
            if self._is_patient:
                nursery.start_soon(self.evictor.waits.run)
            if self._arena.shares_memory:
                nursery.start_soon(self.evictor.give_way)
            self._nursery = nursery
            try:
                task_status.started()
                await trio.sleep_forever()
            finally:
                self._nursery = None

    async def space_for_writers(self) -> SpaceUse:
        """Returns the space for statfs. With an overflow that is the store's, which no eviction changes."""
        if self._nursery is None or self._arena.overflow is not None:
            return self._arena.total_space()
        return await self._free_space.space(self._nursery)
