"""The second stage of a worker, if files have copies elsewhere: on other nodes, or in an object store."""

from __future__ import annotations

from fs.cache.manager import CacheManager
from fs.cache.options import CacheOptions
from fs.cache.replica_reader import CopyRank, ReplicaIndex
from fs.integrity.scrubber import Scrubber, ScrubContext
from fs.metadata.object_table import StoredObject
from fs.storage.base import RangeReader
from mount.node.core import Core
from mount.node.cycles import Cycles


class Cache:
    """Downloads, evicts and repairs files."""

    def __init__(self, core: Core, cycles: Cycles, *, in_cluster: bool) -> None:
        resources, settings = core.resources, core.settings
        copies: ReplicaIndex
        reader: RangeReader
        rank_of = None
        if in_cluster:
            locations = cycles.locations.stand_in()
            copies, reader = locations, cycles.peers.stand_in()

            def rank_of(found: StoredObject) -> CopyRank:
                return locations.rank_of(found)

        else:
            assert resources.store is not None
            copies = core.objects
            reader = resources.store if resources.claim is None else resources.claim.store
        self.manager = CacheManager(
            core.index,
            core.open_files,
            copies,
            core.paths,
            reader,
            cycles.cache_owner.stand_in(),
            CacheOptions(
                settings.transfers,
                settings.read_timeout_s,
                settings.full_wait_s,
                settings.reserve_share(),
                cycles.block_finder.stand_in() if in_cluster else None,
                resources.fault,
                rank_of,
                settings.first_save_fits,
            ),
        )
        self.scrubber = Scrubber(
            ScrubContext(core.index, core.open_files, copies, reader, core.paths, resources.fault),
            cycles.scrub_owner.stand_in(),
            rate_bytes_s=settings.scrub_mib_s * (1 << 20),
            period_s=settings.scrub_period_s,
        )
