"""Fetches files before a program asks for them: for a node that replaces another, and for a job that starts cold.

Invariants:
- It takes only free memory, and evicts nothing.
- A guess leaves half of the arena free. Its files stay *speculative* until they are used
  (fs.cache.downloads.partial_file).
- A guess keeps no more requests running than the source answers promptly. So other traffic finds no long queue there.
- A cancelled guess ends its running requests (fs.storage.cancellation), and keeps the blocks that have arrived.
- A failure is only logged: the job then reads the file as usual.
"""

import logging
import math
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import NamedTuple

import trio

from fs.cache.downloads.block_download import SLOW_S
from fs.cache.downloads.partial_file import RANGE_BYTES, PartialFile
from fs.cache.manager import CacheManager
from fs.cache.open_files import OpenFiles
from fs.cache.replica_reader import BlockFinder
from fs.errors import CkptfsError
from fs.metadata.bucket_entries import path_of_key
from fs.metadata.catalog import Catalog
from fs.threads import for_each
from fs.types import ROOT_INO, Attr

log = logging.getLogger("ckptfs.fetch")

# a block that is this much slower than the fastest has waited in a queue
QUEUED_FACTOR, JITTER_S = 1.2, 0.15
# Each request takes bandwidth from other readers. So a slow source gets one more only after this many prompt answers.
SLOW_STEP_BLOCKS = 8
FILES_AT_ONCE = 16  # each may cost a request for its checksums
BUCKET_BLOCK_S = 0.2  # Amazon S3 needs about that for a block, however few requests are running


class FileRange(NamedTuple):
    """The blocks of a file that begin at *offsets*."""

    key: str
    attr: Attr
    offsets: range


def part_of(files: Sequence[FileRange], position: int, nodes: int) -> list[FileRange]:
    """Returns one node's part of whole files. It is contiguous, because the client of a filesystem reads ahead."""
    total_bytes, parts = sum(file.attr.size for file in files), []
    start, end = total_bytes * position // nodes, total_bytes * (position + 1) // nodes
    for file in files:
        if offsets := range(max(0, start), min(end, file.attr.size)):
            parts.append(file._replace(offsets=offsets))
        start, end = start - file.attr.size, end - file.attr.size
    return parts


class RequestWindow:
    """The number of blocks to request at once, up to *most*. As in LEDBAT, it grows until delays do. Pure.

    *usual_s*: the time of a block without any queue, if that is known. A faster block then comes from another node, or
    is short, and says nothing about the store's other answers.
    """

    def __init__(self, most: int, usual_s: float = 0.0) -> None:
        self.size = 1
        self._most = most
        self._usual_s = usual_s
        self._fastest_s = math.inf
        self._prompt_blocks = 0  # since the last change

    def note_block(self, took_s: float, size_bytes: int = RANGE_BYTES) -> None:
        if size_bytes == RANGE_BYTES:
            self._fastest_s = min(self._fastest_s, max(took_s, self._usual_s))
        elif took_s > self._usual_s:
            return  # its time cannot be compared with that of the others
        self._prompt_blocks += 1
        if took_s > self._fastest_s * QUEUED_FACTOR + JITTER_S:
            self.size, self._prompt_blocks = max(1, self.size - 1), 0
        elif took_s < SLOW_S or self._prompt_blocks >= SLOW_STEP_BLOCKS:
            self.size, self._prompt_blocks = min(self._most, self.size + 1), 0


class Prefetcher:
    """Fills the free memory of *cache*. *reserve_share*: part of the arena to keep free."""

    def __init__(
        self, catalog: Catalog, open_files: OpenFiles, cache: CacheManager, reserve_share: float
    ) -> None:
        self._catalog = catalog
        self._arena = open_files.arena
        self._cache = cache
        self._reserve_share = reserve_share
        self._fetching: dict[int, int] = {}  # sizes of whole files, by inode
        self._guesses: dict[int, PartialFile] = {}  # by inode
        self.guessed_bytes = 0

    async def look_up(self, key: str) -> Attr | None:
        """Returns the entry of the mount that has a key. Raises FsError."""
        parent, attr = ROOT_INO, None
        for name in path_of_key(key) or ():
            if (attr := await self._catalog.lookup(parent, name)) is None:
                return None
            parent = attr.ino
        return attr

    async def fetch_whole(self, attr: Attr) -> bool:
        """Fetches a file that the job will need, if it fits. Returns whether it is cached. Raises FsError."""
        if attr.cached or attr.ino in self._fetching:
            return bool(attr.cached)
        if attr.size > self._spare_bytes() and not await self._arena.wants_disk(attr.size, False):
            return False
        self._fetching[attr.ino] = attr.size
        try:
            await self._cache.fetcher.ensure_cached(attr.ino)
        finally:
            del self._fetching[attr.ino]
        return True

    async def fetch_guess(
        self,
        ranges: Sequence[FileRange],
        window: RequestWindow,
        wait_for_turn: Callable[[], Awaitable[None]],
    ) -> bool:
        """Fetches blocks that the job may need, each after *wait_for_turn*. Returns False if they do not all fit."""
        slots = trio.CapacityLimiter(window.size)

        async def fetch(key: str, file: PartialFile, block: int) -> None:
            began_s, length = trio.current_time(), file.extent(block)[1]
            self._arena.sources.prefetched[file.ino] = file.version
            try:
                if await self._cache.fetcher.fetch_speculative(file, block):
                    self.guessed_bytes += length
                    window.note_block(trio.current_time() - began_s, length)
                    slots.total_tokens = window.size
            except (OSError, CkptfsError) as error:
                log.info("cannot prefetch %s: %s", key, error)
            finally:
                slots.release_on_behalf_of((key, block))

        async with trio.open_nursery() as nursery:
            for at, (key, attr, offsets) in enumerate(ranges):
                if at % FILES_AT_ONCE == 0:
                    await wait_for_turn()
                    await for_each(ranges[at : at + FILES_AT_ONCE], self._begin, FILES_AT_ONCE)
                if (file := self._guesses.get(attr.ino)) is None:
                    continue
                first, end = (-(-at // file.block_bytes) for at in (offsets.start, offsets.stop))
                for block in range(first, end):
                    if file.valid[block] or file.is_closed or file.failed:
                        continue
                    await slots.acquire_on_behalf_of((key, block))
                    await wait_for_turn()
                    need_bytes = slots.borrowed_tokens * file.extent(block)[1]
                    if not (file.is_on_disk or self.has_room_for_guess(need_bytes)):
                        return False
                    nursery.start_soon(fetch, key, file, block)
        return True

    async def drop_guess_besides(self, wanted: Collection[int]) -> bool:
        """Drops the last file that it has guessed, unless that is *wanted* or in use. Returns whether there was one."""
        for file in reversed(self._guesses.values()):
            is_idle = file.is_speculative and not (file.is_closed or file.downloads)
            if is_idle and file.ino not in wanted:
                self._cache.fetcher.drop(file.ino)
                await self._arena.reclaimer.wait()
                return True
        return False

    async def announce(self, finder: BlockFinder) -> None:
        """Asks *finder* about the guessed blocks that have arrived. It then sends other readers to this node."""
        for file in list(self._guesses.values()):
            block = 0
            while not file.is_closed and (block := file.valid.find(1, block)) >= 0:
                count = len(file.valid[block:].partition(b"\0")[0])
                offset = file.extent(block)[0]
                block += len(
                    await finder.name_nodes(file.ino, file.version, file.size, offset, count)
                )

    async def _begin(self, wanted: FileRange) -> None:
        """Adds a file to the guesses, unless it is cached, replaced or unreadable."""
        self._guesses.pop(wanted.attr.ino, None)
        try:
            if (file := await self._cache.fetcher.begin_speculative(wanted.attr)) is not None:
                self._guesses[file.ino] = file
        except (OSError, CkptfsError) as error:
            log.info("cannot prefetch %s: %s", wanted.key, error)

    def has_room_for_guess(self, need_bytes: int) -> bool:
        # the first save has files of unknown sizes, and the job itself has yet to allocate its memory
        space = self._arena.space()
        most_bytes = min(space.size_bytes // 2, self._arena.room.cache_bytes)
        return need_bytes <= min(most_bytes - space.used_bytes, self._spare_bytes())

    def _spare_bytes(self) -> int:
        """Returns how much memory is free, and not needed by writers, replicas or running downloads."""
        arena, space = self._arena, self._arena.space()
        running = (
            max(0, size - arena.allocated_bytes(ino)) for ino, size in self._fetching.items()
        )
        expected_bytes = arena.incoming_bytes() + self._cache.admission.expected_write_bytes()
        reserve_bytes = int(space.size_bytes * self._reserve_share)
        return space.free_bytes - reserve_bytes - expected_bytes - sum(running)
