"""Combines fetcher, eviction and admission for one node."""

from __future__ import annotations

from collections.abc import Awaitable

import trio

from fs.cache.admission import Admission
from fs.cache.block_download import ArenaRoom
from fs.cache.eviction import Evictor
from fs.cache.fetcher import Fetcher
from fs.cache.file_sizes import FileSizes
from fs.cache.open_files import OpenFiles
from fs.cache.options import CacheOptions, CacheOwner
from fs.cache.replica_reader import ReplicaIndex
from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys
from fs.storage.base import RangeReader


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
        self.admission = Admission(
            open_files,
            paths,
            FileSizes(index),
            self.evictor,
            owner,
            options.full_wait_s,
            saves_fit=options.saves_fit,
        )

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Downloads and evicts until cancelled."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self.fetcher.run)
            nursery.start_soon(self.evictor.run, self.admission.expected_write_bytes)
            nursery.start_soon(self.evictor.remove_leftovers)
            task_status.started()
