"""Reserves RAM for replicas of other nodes' files, and drops them when local writes need the space.

Invariants:
- A node accepts a replica only if some free space remains. Otherwise it publishes the size that did not fit, and the
  other nodes choose another one for such files (replicator.replicas.placement). It still accepts smaller ones.
- A replica goes to the local disk, if there is one, when RAM is short (fs.cache.space.spill).
- Files that are written or prefetched here take precedence over replicas. If no uploaded file can be evicted, replicas
  are dropped, the oldest first.
- The last copy is never dropped, even if several nodes drop theirs at the same time: the transaction that removes this
  node from the holders requires that another one has a complete copy and is alive, and that one has just confirmed its
  copy. Without etcd nothing is dropped.
- A replica of a safe checkpoint or a target is dropped only if two other copies remain, and only for a call that waits.
  Otherwise it can only move (replicator.replicas.relocation).
- Replicas that an fsync has waited for are never dropped (*is_promised*).
"""

import contextlib
import logging
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import trio
import trio.lowlevel

from fs.cache.manager import CacheManager
from fs.errors import FsError
from fs.types import BLOCK_BYTES, NO_INODE, InodeNumber
from replicator.cluster.etcd import EtcdError
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.records import Record, View, copy_key
from replicator.cluster.schema import NodeRecord, node_key
from replicator.replicas.locations import ReplicaLocations

log = logging.getLogger("ckptfs.copies")

SCAN_ROWS = 512
DROP_ATTEMPTS = 5
MAX_REPORTED = 10_000
RESCAN_S = 1.0  # minimum time between two searches for replicas to drop
REFUSE_S = 30.0  # refuse replicas of a size for this long after one did not fit


class _Replica(NamedTuple):
    is_held: bool
    mtime_ns: int
    ino: int
    size_bytes: int


class ReplicaSpace:
    """Reserves space for replicas, and frees it for local writes.

    *share*: part of the arena to keep free. *is_promised* returns whether fsync(2) waits for the replicas of a file.
    """

    def __init__(
        self,
        metadata: ClusterMetadata,
        locations: ReplicaLocations,
        cache: CacheManager,
        *,
        share: float,
        is_promised: Callable[[int], bool],
    ) -> None:
        self._metadata = metadata
        self._arena = metadata.open_files.arena
        self._open_files = metadata.open_files
        self._locations = locations
        self._me = metadata.me
        self._share = share
        self._evictor = cache.evictor
        self._admission = cache.admission
        self._is_promised = is_promised
        self._refuse_until_s = float("-inf")
        self._refused_bytes = 0
        self._oldest: deque[_Replica] = deque()
        self._scan_again_s = float("-inf")
        # inode numbers of dropped replicas; the scans of their other holders find those that do not fit
        self._on_drop, self.dropped = trio.open_memory_channel[InodeNumber](MAX_REPORTED)

    # space for replicas

    @property
    def refuses_bytes(self) -> int:
        """Size of a replica that recently did not fit, and still would not; 0: there is room."""
        is_recent = trio.current_time() < self._refuse_until_s
        size, disk = self._refused_bytes, self._arena.disk
        fits_on_disk = disk is not None and size <= disk.space().free_bytes
        return size if is_recent and self._missing(size) > 0 and not fits_on_disk else 0

    def refuse(self, size: int) -> None:
        """Asks other nodes to place no replicas of this size here while they do not fit."""
        before = self.refuses_bytes
        if not before:
            log.info(
                "no room for a replica of %d bytes; asking other nodes to hold such files", size
            )
        self._refused_bytes = min(size, before or size)
        self._refuse_until_s = trio.current_time() + REFUSE_S

    def _missing(self, size: int) -> int:
        """Returns how many bytes must be freed for a replica; negative: so many bytes remain free."""
        space = self._arena.space()
        spare = int(space.size_bytes * self._share)
        expected_bytes = self._arena.incoming_bytes() + self._admission.expected_write_bytes()
        return size + spare + expected_bytes - space.free_bytes

    def short_bytes(self) -> int:
        """Returns how many bytes the reserve, and the reads and writes on this node, lack."""
        written_bytes = sum(size for _, size in self._evictor.space_requests)
        read_bytes = max(self._evictor.room_requests, default=0) - self._arena.space().free_bytes
        return max(0, self._missing(written_bytes), read_bytes)

    def has_room(self, node: NodeRecord, size: int) -> bool:
        """Returns whether another node can accept *size* bytes without evicting anything, as its record says."""
        return node.used_bytes + node.lag_bytes + size <= node.arena_bytes * (1 - self._share)

    async def reserve(self, ino: int, size: int, *, is_previous: bool = False) -> bool:
        """Reserves space for a replica until `release`. Returns False if there is no room.

        *is_previous*: for a previous copy, which needs RAM and displaces no other one.
        """
        if not is_previous and await self._arena.wants_disk(size, True):
            self._arena.replicas[ino] = 0
            return True
        missing = self._missing(size)
        fits = size < self._arena.space().size_bytes * (1 - self._share)
        if missing > 0 and fits:
            missing -= await self._evictor.free(missing, for_local_use=False)
        if missing > 0 and fits and not is_previous:
            missing -= self._metadata.inodes.previous_logs.give_up(missing, spares_synced=True)
            await self._arena.reclaimer.wait()
        if missing > 0:
            if not is_previous:
                self.refuse(size)
            return False
        self._arena.replicas[ino] = size
        return True

    def release(self, ino: int) -> None:
        """Ends a reservation: the copy is complete, or was given up."""
        del self._arena.replicas[ino]

    # space from replicas

    async def drop_replicas(self, need_bytes: int, *, is_forecast: bool = False) -> int:
        """Drops replicas that other nodes have too, until *need_bytes* are freed. Returns the number of bytes freed."""
        freed_bytes = 0
        while freed_bytes < need_bytes:
            if not self._oldest and trio.current_time() >= self._scan_again_s:
                await self._scan()
            if not self._oldest:
                break
            replica = self._oldest.popleft()
            if is_forecast and self._open_files.pins.held.of_file(replica.ino):
                continue
            try:
                if await self._drop(replica.ino):
                    with contextlib.suppress(trio.WouldBlock):
                        self._on_drop.send_nowait(self._metadata.inodes.ino(replica.ino))
                    self.refuse(replica.size_bytes)  # keep the freed space for local writers
                    freed_bytes += await self._evictor.evict_replicated(replica.ino)
            except EtcdError as error:
                log.warning(
                    "memory is full, but cannot drop replicas of other nodes' files: %s", error
                )
                self._scan_again_s = trio.current_time() + RESCAN_S
                self._oldest.clear()
                break
        return freed_bytes

    async def _scan(self) -> None:
        found: list[_Replica] = []
        after = NO_INODE
        while page := self._metadata.cache.stored(after, SCAN_ROWS):
            for record in page:
                attr = self._metadata.index.attr_by_number(record.ino)
                if record.writer != self._me.arena and attr is not None and attr.cached:
                    is_held = bool(self._open_files.pins.held.of_file(attr.ino))
                    found.append(
                        _Replica(is_held, attr.mtime_ns, attr.ino, attr.blocks * BLOCK_BYTES)
                    )
            after = page[-1].ino
            await trio.lowlevel.checkpoint()
        self._oldest = deque(sorted(each for each in found if each.size_bytes))
        self._scan_again_s = trio.current_time() + RESCAN_S

    async def _find_other_holders(self, record: Record) -> set[int]:
        """Returns as many other holders as must remain, if they confirm their copies; else none. Prefers the writer."""
        others = (self._locations.copies(record) & {*record.holders}) - {self._me.arena}
        needed, confirmed = self._locations.copies_to_leave(record), set[int]()
        if len(others) >= needed:
            for arena in sorted(others, key=lambda each: (each != record.writer, each)):
                if await self._locations.confirms(arena, record):
                    confirmed.add(arena)
                    if len(confirmed) == needed:
                        return confirmed
        return set()

    async def _drop(self, ino: int) -> bool:
        """Stops being a holder of a file if enough others remain. Returns whether this node did. Raises EtcdError."""
        if self._open_files.is_open(ino) or self._is_promised(ino):
            return False
        if self._evictor.is_stranded(ino):
            return False
        number = self._metadata.inodes.ino(ino)
        await self._locations.refresh([number])
        known = self._metadata.cache.published(number)
        if known is None or not (staying := await self._find_other_holders(known)):
            return False
        namespace, now_ns = self._metadata.namespace, self._metadata.now_ns()

        def decide(view: View) -> bool:
            record = namespace.locate(view, [number]).get(number)
            names = self._locations.arenas()
            if record is None or record.version != known.version or not staying <= names.keys():
                return False
            if not {self._me.arena, *staying} <= {*record.holders}:
                return False
            if len(staying) < self._locations.copies_to_leave(record):
                return False  # it has become part of a target meanwhile
            view.present.update(node_key(names[arena]) for arena in staying)
            view.present.update(copy_key(number, arena) for arena in staying - {record.writer})
            namespace.resign(view, record, now_ns)
            return True

        try:
            return await self._metadata.transactions.change(
                self._metadata.inodes, decide, attempts=DROP_ATTEMPTS
            )
        except FsError:  # other nodes may have changed the file
            return False
