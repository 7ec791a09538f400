"""Gives the holders of a file a recent version if it changes in place faster than they can copy it.

A file that is closed ten times a second has no version that lasts for one transfer. So its writer takes a snapshot
(fs.posix.snapshots), and the holders fetch that as their previous copy.

Invariants:
- A snapshot is taken while the application waits in open(2), and is discarded if the file has changed. An fsync needs
  none (replicator.replicas.fallback.sync_order).
- A file that its holders keep up with gets none. The larger a file, the longer the pause between two snapshots.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

import trio

from fs.cache.pins import Pin
from fs.posix.snapshots import OpenSnapshots
from fs.threads import in_slices
from fs.types import InodeNumber
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.model.content_versions import age_s, closed_ns
from replicator.cluster.names.model.records import Record
from replicator.cluster.names.model.version_origins import Origin
from replicator.cluster.names.old_versions.previous_copies import PreviousCopy
from replicator.replicas.fallback.copying import LogCopier, retrying_later
from replicator.replicas.fallback.offers import Offers
from replicator.replicas.locations import ReplicaLocations

MIN_PAUSE_S, POLL_S = 15.0, 3.0
COPIED_BYTES_PER_S = 32 << 20  # for one file, on average
KEPT_S = 600.0  # if no holder fetches it
MAX_FOLLOWED = 4096


class _Check(NamedTuple):
    """The version that a file had when its copies were checked last."""

    at_s: float
    version: int


def _is_changed_in_place(record: Record) -> bool:
    return bool(record.origin & (Origin.EDITED | Origin.CONTINUED)) and not record.is_log


class BusyFiles:
    """Offers and fetches snapshots. *waiting* returns the files that this node has yet to copy."""

    def __init__(
        self,
        inodes: Inodes,
        locations: ReplicaLocations,
        copier: LogCopier,
        offers: Offers,
        waiting: Callable[[], Iterable[InodeNumber]],
    ) -> None:
        self._inodes = inodes
        self._arena = inodes.me.arena
        self._previous = inodes.previous_logs
        self._locations = locations
        self._copier = copier
        self._offers = offers
        self._waiting = waiting
        self._taken: dict[InodeNumber, Pin] = {}
        self._checks: dict[InodeNumber, _Check] = {}

    # the writer

    async def before_write(self, ino: int, snapshots: OpenSnapshots) -> None:
        """Takes a snapshot of a file that is about to change, if one is due."""
        attr, record = self._inodes.index.attr(ino), self._locations.record(ino)
        if attr is None or record is None or not _is_changed_in_place(record):
            return
        if (record.writer, record.version) != (self._arena, attr.version) or not attr.cached:
            return
        if len(self._checks) >= MAX_FOLLOWED:
            self._checks.clear()
        now = _Check(trio.current_time(), attr.version)
        last = self._checks.setdefault(record.ino, now)
        is_due = now.at_s > last.at_s + max(MIN_PAUSE_S, attr.size / COPIED_BYTES_PER_S)
        if not is_due or len(record.holders) < 2 or record.ino in self._taken:
            return
        self._checks[record.ino] = now
        if not await self._locations.look_up([ino]) or self._newest_copy(record) >= last.version:
            return
        if (pin := await snapshots.take_closed(attr)) is not None:
            self._drop(record.ino)
            self._taken[record.ino] = pin

    def _newest_copy(self, record: Record) -> int:
        query = "SELECT ifnull(max(version),0) FROM copy WHERE ino=? AND arena!=?"
        return int(self._inodes.index.db.execute(query, (record.ino, self._arena)).fetchone()[0])

    def offered(self, number: InodeNumber) -> PreviousCopy | None:
        if (pin := self._taken.get(number)) is None or pin.is_lost:
            return None
        attr = pin.attr
        return PreviousCopy(number, attr.version, attr.size, attr.mtime_ns, closed_ns(attr.version))

    def free(self, need_bytes: int) -> int:
        """Drops snapshots for local writers. Returns their bytes."""
        freed_bytes = 0
        for number, pin in list(self._taken.items()):
            if freed_bytes < need_bytes:
                freed_bytes += pin.attr.size
                self._drop(number)
        return freed_bytes

    def _drop(self, number: InodeNumber) -> None:
        if (pin := self._taken.pop(number, None)) is not None:
            pin.close()

    async def _drop_if_fetched(self, number: InodeNumber) -> None:
        ino, names = self._inodes.node(number), self._locations.arenas()
        await self._locations.look_up([ino])
        copy, record = self.offered(number), self._locations.record(ino)
        if copy is None or record is None or not record.links:
            self._drop(number)
            return
        lacking = {*record.holders} & names.keys() - self._locations.copies(record)
        for arena in sorted(lacking - {self._arena}) if age_s(copy.version) < KEPT_S else ():
            offer = await self._offers.of_node(names[arena], record)
            if offer is None or offer.closed_ns < copy.closed_ns:
                return
        if self.offered(number) == copy:
            self._drop(number)

    # the holders

    async def _fetch(self, number: InodeNumber) -> None:
        record = self._inodes.cache.published(number)
        writer = record and self._locations.arenas().get(record.writer)
        if record is None or not writer or not _is_changed_in_place(record):
            return
        if record.writer == self._arena:
            return  # it has fallen back here, and the copy of its lost version is still queued
        offer = await self._offers.of_node(writer, record)
        async with self._copier.lock(number):
            own = self._previous.get(number)
            if offer is not None and (own is None or own.closed_ns < offer.closed_ns):
                await self._copier.fetch(offer.copy, offer.source)

    async def run(self) -> None:
        waiting: set[InodeNumber] = set()
        while True:
            await trio.sleep(POLL_S)
            before, waiting = waiting, {*self._waiting()}
            for number in list(self._taken):
                with retrying_later("drop a snapshot"):
                    await self._drop_if_fetched(number)
            async for number in in_slices(sorted(before & waiting)):
                with retrying_later("fetch a snapshot"):
                    await self._fetch(number)
