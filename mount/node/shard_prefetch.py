"""Fetches the start of a save's shards from a bucket while a program reads the index of that save.

Invariants:
- It fetches into free memory, as much as readahead might, and once in REFILL_S. It leaves the allowance to the load,
  because the guess may be wrong.
- A node takes the shards that its ranks will probably read (fs.checkpoints.shares), and none if it has one of the save.
- No call waits for it, and a failure is only logged.
"""

import logging
import math
import posixpath
import stat
from functools import partial
from typing import TYPE_CHECKING

import trio

from fs.cache.downloads.partial_file import RANGE_BYTES, PartialFile
from fs.cache.downloads.readahead import REFILL_S
from fs.cache.manager import CacheManager
from fs.cache.prefetch import Prefetcher
from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.pointers import is_index, shards_of_rank
from fs.checkpoints.shares import in_order, share_of
from fs.errors import CkptfsError
from fs.metadata.catalog import Catalog
from fs.storage.object_metadata import key_part
from fs.threads import for_each
from fs.types import ROOT_INO
from mount.node.core import Core

if TYPE_CHECKING:
    from mount.node.cluster.member import ClusterMember

log = logging.getLogger("ckptfs.fetch")

# Each node lists the directory. For a larger job, that costs more than the one round trip that it saves.
MAX_NODES, MAX_NAMES = 64, 1000
MIN_SHARD_BYTES = 1 << 20


class ShardPrefetch:
    """Follows the opens of *cache*."""

    def __init__(
        self,
        core: Core,
        cache: CacheManager,
        catalog: Catalog,
        cluster: ClusterMember | None,
    ) -> None:
        self._core = core
        self._fetcher = cache.fetcher
        self._prefetcher = Prefetcher(
            catalog, core.open_files, cache, core.settings.reserve_share()
        )
        self._catalog = catalog
        self._cluster = cluster
        self._next_s = -math.inf

    async def run(self) -> None:
        """Works until cancelled."""
        async for ino in self._fetcher.cold_opens:
            if trio.current_time() < self._next_s:
                continue
            for key in filter(is_index, self._core.paths.current_keys(ino)[:1]):
                try:
                    await self._fetch_beside(key)
                except (OSError, CkptfsError) as error:
                    log.info("cannot prefetch the shards of %s: %s", key, error)

    async def _fetch_beside(self, index: str) -> None:
        most_blocks = self._fetcher.allowed_bytes() // RANGE_BYTES
        keys = (await self._own_shards(index))[:most_blocks] if most_blocks else []
        started_bytes = 0
        if keys:
            self._next_s = trio.current_time() + REFILL_S

        async def fetch_start(key: str) -> None:
            nonlocal started_bytes
            attr = await self._prefetcher.look_up(key)
            if attr is None or attr.size < MIN_SHARD_BYTES:
                return
            start_bytes = min(attr.size, most_blocks // len(keys) * RANGE_BYTES)
            started_bytes += start_bytes
            if not self._prefetcher.has_room_for_guess(started_bytes):
                return
            file = await self._fetcher.begin_speculative(attr)
            if file is not None and file.block_bytes == RANGE_BYTES:
                blocks = file.blocks(0, start_bytes)
                await for_each(blocks, partial(fetch_block, file), len(blocks))

        async def fetch_block(file: PartialFile, block: int) -> None:
            await self._fetcher.fetch_speculative(file, block)

        await for_each(keys, fetch_start, len(keys))

    async def _own_shards(self, index: str) -> list[str]:
        """Returns the keys of the weights beside an index that this node is likely to read."""
        node, nodes = "", [""]
        if (cluster := self._cluster) is not None:
            node, nodes = cluster.node, [*cluster.names.membership.members]
        prefix = posixpath.dirname(index)
        directory = self._core.paths.find(prefix) if prefix else self._core.index.attr(ROOT_INO)
        if directory is None or len(nodes) > MAX_NODES or node not in nodes:
            return []
        entries = await self._catalog.entries(directory.ino, 0, MAX_NAMES)
        files = {posixpath.join(prefix, key_part(entry.name)): entry.attr for entry in entries}
        shards = {
            key: attr
            for key, attr in files.items()
            if stat.S_ISREG(attr.mode) and kind_of(key) is WEIGHTS
        }
        if (of_rank := shards_of_rank(index, shards.__contains__)) is not None:
            return list(of_rank)
        is_warm = any(attr.cached and attr.size >= MIN_SHARD_BYTES for attr in shards.values())
        if is_warm or len(entries) == MAX_NAMES:
            return []
        share = share_of(shards, in_order(nodes).index(node), len(nodes))
        return share.own + share.common
