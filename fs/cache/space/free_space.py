"""Tells statfs how much room a writer would get: the free space, and that of the copies which would be evicted for it.

Invariants:
- A file counts only if the evictor may take it now, and no rule wants to keep it.
- A search begins only when a program asks. After a long one, its result is used for a while, so that searches take at
  most SCAN_SHARE of the time. Space that was freed since then is deducted: it may have been that of these files.
- statfs waits at most WAIT_S, also if etcd is silent. The search goes on for the next call.
"""

import logging
import math

import trio

from fs.cache.arena import Arena
from fs.cache.downloads.fetcher import Fetcher
from fs.cache.eviction_policy import EvictionClass
from fs.cache.replica_reader import ReplicaIndex
from fs.cache.space.eviction import LOOKUP_FILES, SCAN_SHARE, Evictor
from fs.types import SpaceUse

log = logging.getLogger("ckptfs.evict")

WAIT_S = 0.5
CHEAP_S = 0.01  # a shorter search is repeated for each call
LOOK_UP_EVERY_S = 1.0


class FreeSpace:
    """Counts the evictable bytes of *arena*."""

    def __init__(
        self, arena: Arena, objects: ReplicaIndex, fetcher: Fetcher, evictor: Evictor
    ) -> None:
        self._arena = arena
        self._objects = objects
        self._fetcher = fetcher
        self._evictor = evictor
        self._evictable_bytes = 0
        self._used_bytes = self._evicted_bytes = 0  # when the last search began
        self._search_again_s = self._look_up_again_s = -math.inf
        self._searched: trio.Event | None = None  # None: no search is running

    async def space(self, nursery: trio.Nursery) -> SpaceUse:
        """Returns the space, with evictable copies as free. A search runs in *nursery*."""
        if self._searched is None and trio.current_time() >= self._search_again_s:
            self._searched = trio.Event()
            nursery.start_soon(self._search, self._searched)
        if self._searched is not None:
            with trio.move_on_after(WAIT_S):
                await self._searched.wait()
        space = self._arena.total_space()
        freed_bytes = max(
            self._used_bytes - space.used_bytes, self._evictor.evicted_bytes - self._evicted_bytes
        )
        evictable_bytes = max(0, self._evictable_bytes - freed_bytes) + self._fetcher.idle_bytes()
        return space._replace(used_bytes=max(0, space.used_bytes - evictable_bytes))

    async def _search(self, searched: trio.Event) -> None:
        try:
            unknown = await self._count()
            if unknown and trio.current_time() >= self._look_up_again_s:
                # A node learns only by asking that its replicas have been uploaded.
                await self._objects.look_up(unknown)
                self._look_up_again_s = trio.current_time() + LOOK_UP_EVERY_S
                if any(self._evictor.reason_to_keep(ino) is None for ino in unknown):
                    await self._count()
        except Exception:
            log.exception("cannot count the files that could be evicted")
        finally:
            self._searched = None
            searched.set()

    async def _count(self) -> list[int]:
        """Counts the evictable bytes. Returns the largest files that are not known to be durable."""
        began_s = trio.current_time()
        before = self._arena.total_space().used_bytes, self._evictor.evicted_bytes
        durable, not_durable = await self._evictor.find_candidates(
            lambda ino: not self._evictor.is_stranded(ino)
        )
        self._evictable_bytes = sum(
            file.memory_bytes for file in durable if file.eviction_class < EvictionClass.KEPT
        )
        self._used_bytes, self._evicted_bytes = before
        if (took_s := trio.current_time() - began_s) > CHEAP_S:
            # a search may count twice
            self._search_again_s = trio.current_time() + 2 * took_s / SCAN_SHARE
        not_durable.sort(key=lambda file: -file.memory_bytes)
        return [file.ino for file in not_durable[:LOOKUP_FILES]]
