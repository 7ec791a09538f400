"""Answers the questions of cache, scrubber and vfs about the copies of files in the store and on other nodes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from fs.cache.eviction_policy import EvictionClass
from fs.cache.options import CacheOwner
from fs.types import Attr
from mount.node.cache import Cache
from mount.node.core import Core

if TYPE_CHECKING:
    from mount.node.cluster.node import ClusterNode
    from mount.node.uploads import Uploads


class Tiers(CacheOwner):
    """Combines the answers of *uploads* and *cluster*. A read-only mount has neither."""

    def __init__(
        self, core: Core, cache: Cache, uploads: Uploads | None, cluster: ClusterNode | None
    ) -> None:
        self._kernel = core.kernel
        self._fetcher = cache.manager.fetcher
        self._uploads = uploads
        self._cluster = cluster
        self._publishing = None if cluster is None else cluster.publishing
        self._publishing_node = None if cluster is None else cluster.publishing_node

    # for the cache

    def is_clean(self, ino: int) -> bool:
        if self._publishing is not None:
            return self._publishing.is_clean(ino)
        return self._uploads is None or self._uploads.differences.is_clean(ino)

    async def confirm(self, files: Sequence[Attr]) -> set[int]:
        if self._uploads is None:
            return {attr.ino for attr in files}
        return await self._uploads.object_check.confirmed(files)

    def eviction_class(self, ino: int) -> EvictionClass:
        if self._uploads is None:
            return EvictionClass.PLAIN
        return self._uploads.schedule.eviction_class(ino)

    async def drop_replicas(self, need_bytes: int, *, is_forecast: bool) -> int:
        if self._cluster is None:
            return 0
        replicas = self._cluster.replicas
        freed_bytes = replicas.log_fallback.free(need_bytes)
        return freed_bytes + await replicas.space.drop_replicas(
            need_bytes - freed_bytes, is_forecast=is_forecast
        )

    def on_evicted(self, ino: int) -> None:
        # without an object store, a node stops being a holder before it evicts a file
        if self._cluster is not None and self._uploads is not None:
            self._cluster.replicas.holders.resign(ino)

    def on_pressure(self, has_memory_pressure: bool) -> None:
        """Uploads delayed files too when memory is short, so that they can be evicted."""
        if self._uploads is None:
            return
        if self._publishing is None:
            self._uploads.schedule.has_memory_pressure = has_memory_pressure
        else:
            self._publishing.leader.has_memory_pressure = has_memory_pressure
        self._uploads.publisher.reconsider()

    def uses_passthrough(self, ino: int) -> bool | None:
        return self._kernel.uses_passthrough(ino)

    def has_passthrough(self) -> bool:
        return self._kernel.has_passthrough()

    # for the scrubber

    def is_busy(self) -> bool:
        if self._fetcher.is_busy:
            return True
        return (
            self._uploads is not None and self._uploads.transfer.caller.limiter.borrowed_tokens > 0
        )

    def on_repaired(self, ino: int) -> None:
        self._kernel.forget_pages(ino)

    # for the vfs

    async def persist(self, key: str) -> None:
        """Uploads everything at or below a key, whatever the rules say. Raises FsError."""
        if self._uploads is not None:
            await (self._publishing_node or self._uploads.durability).persist(key)

    async def wait_fsync(self, ino: int) -> None:
        if self._uploads is not None and self._uploads.schedule.waits_for_durable(ino):
            await (self._publishing_node or self._uploads.durability).until_durable(ino)
        if self._cluster is not None:
            await self._cluster.checks.wait_fsync(ino)

    async def check_contents(self, attr: Attr, flags: int) -> None:
        if self._cluster is not None:
            await self._cluster.checks.check_contents(attr, flags)
