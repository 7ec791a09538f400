"""Finds out without the keeper that no recovery can change a directory, so that a silent elected node delays no reader.

Invariants:
- A series *rests* if its names in etcd show just the checkpoint that the keeper has recorded as replicated, and nobody
  writes another. In any doubt it does not, and the process waits for the next keeper.
- While the elected node answers, this sends no request to etcd.
"""

import math
from typing import TYPE_CHECKING

import trio

from fs.checkpoints.kinds import LOG, kind_of
from fs.checkpoints.records import SavedFile, SeriesRecord, WholeSave
from fs.errors import FsError
from fs.metadata.bucket_entries import path_of_key
from fs.metadata.paths import directory_of
from fs.threads import in_slices
from fs.types import ROOT_INO
from fs.writers.bursts import saves_of
from fs.writers.known import KnownWriters
from mount.node.core import Core
from replicator.cluster.etcd import EtcdError
from replicator.cluster.names.requests.journal_rows import rows_head
from replicator.saves.cluster.writer_records import WriterRecords
from replicator.saves.evidence.deaths import unknown_homes
from replicator.saves.evidence.listing import is_pointer
from replicator.saves.recovery_rules.comparison import NOTICED_NS

if TYPE_CHECKING:
    from mount.node.cluster.member import ClusterMember

LATE_S, SILENT_S = 0.25, 0.25  # for the keeper's answer, and then for a new connection to its node
SHARED_S = 2.0  # the looks of this time share one reading of the records


class RestingSeries:
    """The series of a cluster, as a node that is not elected can see them."""

    def __init__(self, core: Core, cluster: ClusterMember) -> None:
        self._tree = core.tree
        self._cluster = cluster
        self._records: list[SeriesRecord] | None = None
        self._writers = KnownWriters()  # of the elected node
        self._read_s = -math.inf
        self._reading = trio.Lock()

    async def needs_no_keeper(self, directory: str) -> bool:
        """Returns whether the elected node is silent, and all series that a job finds by a directory rest."""
        try:
            records = await self._read_if_silent()
            for record in records or ():
                if await self._is_seen_in(record, directory) and (
                    _has_late_sibling(record, records or []) or not await self._rests(record)
                ):
                    return False
        except EtcdError, FsError:
            return False
        return records is not None and not self._has_unknown_names(directory)

    def _has_unknown_names(self, directory: str) -> bool:
        """Returns whether a job on the elected node has just saved in a directory, under names of no series."""
        group_of, since_ns = self._cluster.names.book.group_of, self._tree.now_ns() - NOTICED_NS
        return any(
            directory in unknown_homes([writer], group_of)
            and (writer.loaded or len(saves_of(writer.writes, group_of)) > 1)
            for writer in self._writers.last_active_below(directory, since_ns)
        )

    async def _read_if_silent(self) -> list[SeriesRecord] | None:
        if trio.current_time() > self._read_s + SHARED_S:
            await trio.sleep(LATE_S)
        async with self._reading:
            if trio.current_time() > self._read_s + SHARED_S:
                if await self._elected_answers():
                    return None
                self._records = await self._cluster.keeper_records.read_series()
                names = self._cluster.names
                if elected := names.membership.members.get(names.election.elected_name()):
                    await WriterRecords(names.metadata.etcd, self._writers).load(
                        rows_head(elected.arena)
                    )
                self._read_s = trio.current_time()
            return self._records

    async def _elected_answers(self) -> bool:
        names, losses = self._cluster.names, self._cluster.replicas.site.losses
        elected = names.membership.members.get(names.election.elected_name())
        with trio.move_on_after(SILENT_S):
            return elected is not None and not await losses.find_silent([elected.arena])
        return False

    async def _is_seen_in(self, record: SeriesRecord, directory: str) -> bool:
        """Returns whether a directory has the checkpoints of a series, or a pointer, or has lost their directory."""
        companions = (file for files in record.companions.values() for file in files)
        if directory in record.homes or any(file.key == directory for file in companions):
            return True
        below = {home for home in record.homes if directory_of(home) == directory}
        entries = await self._list(directory) if below else {}
        return not below <= entries.keys() or any(map(is_pointer, entries.values()))

    async def _rests(self, record: SeriesRecord) -> bool:
        safe, replicas = record.ram.safe, self._cluster.replicas
        if safe is None or not safe.files or record.restoration is not None:
            return False
        saved = {file.key: file for file in (*safe.files, *safe.pointers)}
        entries: dict[str, SavedFile] = {}
        for directory in sorted({*record.homes, *map(directory_of, saved)}):
            entries |= await self._list(directory)
        async for file in in_slices(list(saved.values())):
            entry = entries.pop(file.key, None)
            if (
                entry is None
                or entry.id != file.id
                or not replicas.rules.replicas_of_path(file.key)
            ):
                return False
        async for entry in in_slices(list(entries.values())):
            if self._is_newer(entry, safe):
                return False
        for writer in await replicas.marks.read():
            place = self._cluster.names.book.locate(writer.key)
            if writer.key in saved or (place is not None and place.series == record.name):
                return False
        return True

    def _is_newer(self, entry: SavedFile, safe: WholeSave) -> bool:
        """Returns whether an entry that is no file of the safe checkpoint may belong to a later save."""
        if any(one.key == entry.key for one in safe.directories) or kind_of(entry.key) is LOG:
            return False
        place, own = map(self._cluster.names.book.locate, (entry.key, safe.files[0].key))
        group, own_group = place and place.group, own and own.group
        if group and own_group and group.numbers > own_group.numbers:
            return True
        return entry.mtime_ns > safe.saved_ns

    async def _list(self, directory: str) -> dict[str, SavedFile]:
        """Reads the entries of a directory from etcd; none if it does not exist."""
        reader, node = self._cluster.catalog.reader, ROOT_INO
        for name in path_of_key(directory.rstrip("/")) or ():
            if (attr := await reader.look_up(node, name, 0)) is None:
                return {}
            node = attr.ino
        await reader.listed(node)
        return {entry.key: entry for entry in await self._tree.entries(directory)}


def _has_late_sibling(record: SeriesRecord, records: list[SeriesRecord]) -> bool:
    """Returns whether a series may be a part of an unfinished save: model/step_5 exists, and only optim/step_4."""
    parents, safe = set(map(directory_of, record.homes)), record.ram.safe
    for other in records:
        if safe and other.ram.safe and not parents.isdisjoint(map(directory_of, other.homes)):
            behind_ns = safe.saved_ns - other.ram.safe.saved_ns
            if record.pause_ns / 2 < behind_ns < record.pause_ns * 2:
                return True
    return False
