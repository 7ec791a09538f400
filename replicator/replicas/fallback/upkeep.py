"""Looks after the previous copies of a node: uses those of lost files, and drops those that no file needs.

Invariant: a holder that waits for the next version of a file from a live node sends no request to etcd.
"""

import trio

from fs.threads import in_slices
from fs.types import InodeNumber
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.content_versions import age_s
from replicator.cluster.names.model.records import Record, name_key
from replicator.cluster.names.model.version_origins import Origin
from replicator.cluster.names.old_versions.previous_copies import PreviousCopy
from replicator.replicas.fallback.busy_files import BusyFiles
from replicator.replicas.fallback.copying import LogCopier, retrying_later
from replicator.replicas.fallback.lost_files import LostFiles
from replicator.replicas.locations import ReplicaLocations

POLL_S = 1.0
FORMER_HOLDER_KEEPS_S = 120.0  # the new holders of a log have a copy by then
EMPTY_KEEPS_S = 30.0  # a shell publishes an empty version before its command writes the file
RETRY_LOST_S = 600.0  # for a file that could not go back; an open tries at once


class Upkeep:
    """Polls the previous copies in *metadata*. `run` must be running."""

    def __init__(
        self,
        metadata: ClusterMetadata,
        locations: ReplicaLocations,
        copier: LogCopier,
        lost_files: LostFiles,
        busy_files: BusyFiles,
    ) -> None:
        self._metadata = metadata
        self._cache = metadata.cache
        self._inodes = metadata.inodes
        self._me = metadata.me
        self._previous = metadata.inodes.previous_logs
        self._locations = locations
        self._copier = copier
        self._lost_files = lost_files
        self._busy_files = busy_files
        self._retry_s: dict[PreviousCopy, float] = {}

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._busy_files.run)
            await self._poll()

    async def _poll(self) -> None:
        while True:
            await trio.sleep(POLL_S)
            if not self._metadata.is_offline:
                await self._check_copies()
            for ino in self._inodes.ahead():
                with retrying_later("restore a lost file"):
                    await self._publish_returned(ino)

    async def _check_copies(self) -> None:
        now_s = trio.current_time()
        self._retry_s = {copy: at_s for copy, at_s in self._retry_s.items() if at_s > now_s}
        # an error in one directory must not delay the others
        lost: dict[InodeNumber, list[PreviousCopy]] = {}
        async for copy in in_slices(self._previous.all()):
            with retrying_later("restore a lost file"):
                record = await self._needing(copy)
                if (
                    record
                    and copy not in self._retry_s
                    and await self._lost_files.find_lost([record])
                ):
                    await self._metadata.catalog.read_inode(copy.number)
                    for directory, _ in self._cache.places(copy.number)[:1]:
                        lost.setdefault(directory, []).append(copy)
        for copies in lost.values():
            with retrying_later("restore a lost file"):
                if await self._lost_files.fall_back([copy.number for copy in copies]):
                    self._retry_s |= dict.fromkeys(copies, now_s + RETRY_LOST_S)

    async def _needing(self, copy: PreviousCopy) -> Record | None:
        """Returns the record of the file that may need a copy. Drops the copy if there is none."""
        number = copy.number
        record = self._cache.published(number)
        is_told = record and self._me.arena in record.holders and record.version != copy.version
        if not (is_told or copy.is_log or copy in self._retry_s):
            await self._metadata.catalog.read_inode(number)
            await self._locations.refresh([number])
            await self._follow_name(copy)
            record = self._cache.published(number)
        if self._copier.lock(number).locked() or self._previous.get(number) != copy:
            return None
        if record is not None and self._is_needed(copy, record):
            return record
        self._previous.drop(number)
        return None

    async def _follow_name(self, copy: PreviousCopy) -> None:
        """Passes a copy on if further renames have replaced its file. Only the holders of that get a note."""
        name = self._previous.names.get(copy.number)
        if name is None or self._cache.published(copy.number) is not None:
            return
        place, uid = name
        self._inodes.learn(await self._metadata.transactions.read([name_key(place)]))
        record = self._cache.name(place)
        if record is None or record.uid != uid or Origin.REPLACED not in record.origin:
            return
        if self._previous.get(copy.number) == copy and self._previous.get(record.ino) is None:
            self._previous.rename(copy, copy._replace(number=record.ino))

    def _is_needed(self, copy: PreviousCopy, record: Record) -> bool:
        ino, locations = self._inodes.node(record.ino), self._locations
        if not record.size:
            return not copy.is_log and age_s(record.version) < EMPTY_KEEPS_S
        if self._copier.install(record.ino):
            return False
        is_uploaded = locations.is_uploaded(ino, record.version)
        if not locations.live_copies(record):
            return not is_uploaded
        if self._me.arena in record.holders:
            return True
        if copy.is_log:
            return age_s(record.version) <= FORMER_HOLDER_KEEPS_S
        return not (is_uploaded or locations.state(ino).is_replicated)

    def free(self, need_bytes: int) -> int:
        """Drops previous copies for local writers, but not those of logs that it holds. Returns the bytes freed."""
        freed_bytes = self._busy_files.free(need_bytes)
        freed_bytes += self._previous.give_up(need_bytes - freed_bytes)
        for copy in self._previous.all():
            record = self._cache.published(copy.number)
            if freed_bytes >= need_bytes or record is None or self._me.arena in record.holders:
                continue
            if copy.is_log and self._locations.live_copies(record):
                self._previous.drop(copy.number)
                freed_bytes += copy.size
        return freed_bytes

    async def _publish_returned(self, ino: int) -> None:
        """Publishes a version that the other nodes took for lost."""
        attr, record = self._inodes.index.attr(ino), self._locations.record(ino)
        if attr is None or record is None or not record.stands_in_for(attr.version):
            return
        if not record.is_log and self._inodes.open_files.has_unsaved_bytes(attr):
            return  # it may be inside a transaction; the next fsync or close publishes it
        if (now := self._inodes.observe(attr)) is not None:
            catalog = self._metadata.catalog
            await catalog.set_attr(now._replace(version=catalog.next_version(record.version)))
