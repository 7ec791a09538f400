"""Keeps half of the arena free of data sets that wait for their upload, so that saves find room.

Invariants:
- A *source* is the files of one user in one top-level directory. Only sources with a large part of the backlog wait.
- No file waits in or beside a directory with any sign of saving, and the others only if there is such a directory.
  Nor do logs, pointers and temporary names wait.
- A wait forces a cut, unless that would delete or replace stored weights.
- A file waits before its first byte, and only while uploads advance. So this causes no ENOSPC.
- A source that waits makes room with its own uploaded files, and leaves the cached checkpoints of others alone.
"""

import itertools
from collections import Counter, OrderedDict, defaultdict

import trio

from fs.cache.file_sizes import LARGE_BYTES
from fs.cache.options import CacheOwner
from fs.cache.replica_reader import ReplicaIndex
from fs.cache.space.eviction import LOOKUP_FILES, NOT_DURABLE, RESCAN_S, Evictor
from fs.checkpoints.kinds import LOG, POINTER, Suffix, kind_of
from fs.checkpoints.names import has_temporary, is_staged
from fs.metadata.database import Index
from fs.metadata.paths import directory_of
from fs.storage.nested_stores import prefixes_above

FULL_SHARE, RESUME_SHARE = 0.5, 0.4  # of the arena
STALL_S = 10.0
HURRY_S = 1.0
MAX_FILES = 50_000  # of a source; a further one is counted with the file before it
MAX_REMEMBERED = 50_000
Source = tuple[int, str]


class BulkWrites:
    """Counts the closed files in RAM that may not be durable yet."""

    def __init__(
        self, index: Index, objects: ReplicaIndex, evictor: Evictor, owner: CacheOwner
    ) -> None:
        self._index = index
        self._objects = objects
        self._evictor = evictor
        self._owner = owner
        self._files = defaultdict[Source, dict[int, int]](dict)  # the size of each inode
        self._bytes = Counter[Source]()
        self._savers = OrderedDict[Source, None]()
        self._recent_keys = OrderedDict[str, int]()  # the inode of each
        self._looking = defaultdict[Source, trio.Lock](trio.Lock)

    def source_of(self, ino: int, key: str) -> Source | None:
        """Returns the source of a file that may have to wait."""
        if not (self._owner.shares_uploads(key, ino) and (attr := self._index.attr(ino))):
            return None
        source = attr.uid, key[: key.find("/") + 1]
        if kind_of(key, may_point=True) in (LOG, POINTER):
            return None
        # A data set writes each name once. A job with fixed names overwrites them, or deletes them first.
        is_repeated = attr.version or self._recent_keys.get(key, ino) != ino
        if is_repeated or Suffix.WRITTEN_WHOLE.fits(key) or self._owner.may_be_of_save(key):
            run = attr.uid, directory_of(directory_of(key)) or source[1]  # of run/step_1/model.pt
            self._savers[run] = None
            self._savers.move_to_end(run)
        self._recent_keys[key] = ino
        for recent in (self._savers, self._recent_keys):
            if len(recent) > MAX_REMEMBERED:
                recent.popitem(last=False)
        is_in_run = any(
            (attr.uid, one) in self._savers for one in (source[1], *prefixes_above(key))
        )
        return None if is_in_run or has_temporary(key) or is_staged(key) else source

    def note_closed(self, source: Source, ino: int, size_bytes: int) -> None:
        files = self._files[source]
        self._bytes[source] += size_bytes - files.pop(ino, 0)
        if len(files) >= MAX_FILES and size_bytes < LARGE_BYTES:
            size_bytes += files.popitem()[1]
        files[ino] = size_bytes

    async def must_wait(self, source: Source, coming_bytes: int, arena_bytes: int) -> bool:
        """Returns whether a source may open no further file. *coming_bytes*: the expected size of its open ones."""
        if not self._exceeds(source, FULL_SHARE * arena_bytes - coming_bytes):
            return False
        room_bytes = RESUME_SHARE * arena_bytes - coming_bytes
        for other in list(self._files):
            while self._exceeds(source, room_bytes) and await self._forget_durable(other):
                pass
        return self._exceeds(source, room_bytes)

    async def wait(
        self, source: Source, coming_bytes: int, arena_bytes: int, stall_s: float
    ) -> None:
        """Returns when the backlog has shrunk, or uploads have stood still for *stall_s*."""
        async with self._looking[source]:
            advanced_s, hurry_s = trio.current_time(), 0.0
            while self._exceeds(source, RESUME_SHARE * arena_bytes - coming_bytes):
                now_s = trio.current_time()
                has_shrunk = await self._forget_durable(source, evicts=True)
                if has_shrunk or self._owner.is_uploading():
                    advanced_s = now_s
                elif now_s > advanced_s + stall_s:
                    self._forget(source, list(self._files[source]))
                if now_s >= hurry_s and (files := self._files.get(source)):
                    # Otherwise the next cut would wait for the close of the file that waits here.
                    await self._owner.hurry_upload(next(reversed(files)))
                    hurry_s = trio.current_time() + HURRY_S
                await trio.sleep(0 if has_shrunk else RESCAN_S)

    def _exceeds(self, source: Source, room_bytes: float) -> bool:
        own_bytes, total_bytes = self._bytes[source], self._bytes.total()
        is_large = own_bytes > 0 and 2 * own_bytes * len(self._bytes) >= total_bytes
        is_in_the_way = bool(self._savers) and source not in self._savers
        return is_in_the_way and is_large and total_bytes > room_bytes

    async def _forget_durable(self, source: Source, *, evicts: bool = False) -> bool:
        """Looks at the next files of a source. Returns whether any of them no longer waits for its upload."""
        inos = list(itertools.islice(self._files.get(source, ()), LOOKUP_FILES))
        if evicts:
            reasons = await self._evictor.evict_if_durable(inos)
        else:
            await self._objects.look_up(inos)
            reasons = {ino: self._evictor.reason_to_keep(ino) for ino in inos}
        done = [ino for ino, reason in reasons.items() if reason != NOT_DURABLE]
        files = self._files[source]
        files.update([(ino, files.pop(ino)) for ino in inos if ino in files])
        self._forget(source, done)
        return bool(done)

    def _forget(self, source: Source, inos: list[int]) -> None:
        files = self._files[source]
        self._bytes[source] -= sum(files.pop(ino, 0) for ino in inos)
        if not files:
            del self._files[source], self._bytes[source]
