"""Makes fsync(2), and the end of a move, wait until the bytes survive this node: on another node, or in the store.

Invariants:
- No timeout ends a wait with success. The size of a file does not shorten it.
- A file of a declared series with a safe save does not wait: a recovery would undo its save. Nor does a shard of
  the gateway, whose client asks only for RAM.
- Under fixed names, a correction looks like the start of the next save. So a process counts as saving only if it had
  synced such a file before the marker of the safe save, or if it writes its shard together with another rank.
- Without another node, the store has the only copy of the names too. So the rename that follows a sync waits too,
  a later one waits in the fsync of a directory, and so does the deletion of a journal, which is SQLite's commit.
"""

import errno
import os
import stat
from collections import OrderedDict
from functools import partial
from typing import TYPE_CHECKING

import trio

from fs.checkpoints.declared_series import GATEWAY_FILE, is_in_finished_save, patterns_of
from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.records import DeclaredSeries
from fs.errors import FsError
from fs.metadata.sidecars import JOURNAL
from fs.metadata.usage import FileUse, usage_of
from fs.policy.rules import Rule
from fs.types import ROOT_INO, Attr
from fs.writers.writes import SECOND_NS, Kind, Write, Writer
from mount.node.coordinator import Coordinator
from mount.node.core import Core
from mount.node.keeping import Keeping
from mount.node.uploads import Uploads
from mount.protocol.errors import CommandError
from mount.protocol.requests import FsyncRequest

if TYPE_CHECKING:
    from mount.node.cluster.member import ClusterMember

# More would use up their time limit in the queue of forwarded commands. The others wait without one.
FSYNCS_AT_ONCE = 64
MAX_SYNCED = 4096  # files whose new names wait
NAMING_S = 10.0  # a later rename is a rotation, whose steps should reach the store together
TOGETHER_NS = 10 * SECOND_NS  # the ranks of a save are no further apart


class SyncWaits:
    """Implements fs.posix.vfs.Syncs for a mount with a store, a cluster, or both."""

    def __init__(
        self,
        core: Core,
        uploads: Uploads | None,
        cluster: ClusterMember | None,
        coordinator: Coordinator,
        keeping: Keeping,
    ) -> None:
        self.callers = core.kernel
        self._core = core
        self._uploads = uploads
        self._cluster = cluster
        self._coordinator = coordinator
        self._keeping = keeping
        self._fsyncs = trio.CapacityLimiter(FSYNCS_AT_ONCE)
        self._synced: OrderedDict[int, float] = OrderedDict()
        self._renamed: set[int] = set()  # those of them whose new names have not waited
        # by process and pattern: the markers that were safe at its first fsync
        self._first_marks: OrderedDict[tuple[int, str], set[int]] = OrderedDict()

    async def wait(self, ino: int, *, is_move: bool) -> None:
        core, cluster = self._core, self._cluster
        if (attr := core.index.attr(ino)) is None or ino == ROOT_INO:
            return
        if not attr.nlink:  # O_TMPFILE: its link waits
            self._note_synced(ino)
        if cluster is not None:
            core.paths.invalidate()  # other nodes may have renamed directories
        rules = {key: core.resources.policy.rule_for(key).rule for key in core.paths.keys(ino)}
        levels = {rule.fsync for rule in rules.values()}
        if levels == {"local"}:
            return
        if levels == {"safe"} and not is_move and self._is_of_declared_save(ino, rules):
            self._synced.pop(ino, None)
            return
        may_upload = self._uploads is not None and self._uploads.schedule.uploads_synced(ino)
        if may_upload and ("durable" in levels or not self._has_other_node(ino)):
            await self._until_durable(ino)
            self._note_synced(ino)
        if cluster is None or not stat.S_ISREG(attr.mode):
            return
        if "replicated" in levels:
            await cluster.checks.wait_replicated(ino)
        else:
            upload = partial(self._until_durable, ino) if may_upload else None
            await cluster.replicas.sync_order.wait_fsync(ino, upload, core.patience.read_timeout_s)

    async def wait_for_store(self, ino: int) -> None:
        if self._uploads is not None and self._uploads.schedule.uploads_synced(ino):
            await self._until_durable(ino)

    async def after_naming(self, attr: Attr) -> None:
        paths, since_s = self._core.paths, trio.current_time() - NAMING_S
        files = [attr.ino] if attr.ino in self._synced else []
        if self._synced and stat.S_ISDIR(attr.mode) and (top := paths.prefix(attr.ino)):
            files = [
                ino for ino in self._synced if any(key.startswith(top) for key in paths.keys(ino))
            ]
        for ino in files:
            if self._synced.get(ino, since_s) > since_s:
                await self.wait(ino, is_move=True)
            elif ino in self._synced:
                self._renamed.add(ino)

    async def after_unlink(self, parent: int, name: bytes) -> None:
        if name.endswith(JOURNAL):
            database = self._core.index.child(parent, name.removesuffix(JOURNAL))
            if database is not None and database.ino in self._synced:
                await self.wait(database.ino, is_move=True)

    async def wait_for_names(self) -> None:
        for ino in list(self._renamed):
            await self.wait(ino, is_move=False)
            self._renamed.discard(ino)

    def is_exposed(self, attr: Attr) -> bool:
        if self._cluster is None or not self._has_other_node(attr.ino):
            return self._uploads is not None and self._uploads.schedule.uploads_synced(attr.ino)
        locations, arena = self._cluster.replicas.locations, self._cluster.names.metadata.me.arena
        if (record := locations.record(attr.ino)) is None:
            return False
        if record.version < attr.version:
            return True  # a log, whose close is published later
        has_replica = bool(locations.copies(record) & (locations.arenas().keys() - {arena}))
        return record.writer == arena and record.size > 0 and not has_replica

    def _note_synced(self, ino: int) -> None:
        self._synced[ino] = trio.current_time()
        self._synced.move_to_end(ino)
        if len(self._synced) > MAX_SYNCED:
            self._renamed.discard(self._synced.popitem(last=False)[0])

    def _has_other_node(self, ino: int) -> bool:
        """Returns whether a file may get a replica."""
        if self._cluster is None:
            return False
        locations = self._cluster.replicas.locations
        return len(locations.arenas()) != 1 and locations.replicas_of(ino) > 0

    def _is_of_declared_save(self, ino: int, rules: dict[str, Rule]) -> bool:
        if all(key.rpartition("/")[2].startswith(GATEWAY_FILE) for key in rules):
            return True
        is_edited = usage_of(self._core.index, ino) & (FileUse.OUTPUT | FileUse.CONTINUED)
        if is_edited or self._core.open_files.writer_flags(ino) & os.O_APPEND:
            return False
        keys = [key for key, rule in rules.items() if rule.on_loss == "recover"]
        patterns = set[str]().union(*map(patterns_of, keys))
        has_other_node = self._has_other_node(ino)
        writer = self._core.own_files.entries.writer_of(ino)
        first_marks = {pattern: self._marks_at_first_sync(writer, pattern) for pattern in patterns}
        is_open = self._core.open_files.has_writers(ino)  # else anybody may have written it
        return any(
            (series.is_stored or has_other_node)
            and any(
                series.label
                or (is_open and series.marked_ns not in first_marks[pattern])
                or (is_open and self._is_saving_rank(writer, series))
                for pattern in patterns.intersection(series.patterns)
            )
            and not any(is_in_finished_save(key, series) for key in keys)
            for series in self._keeping.notes.declared.values()
        )

    def _is_saving_rank(self, number: int, series: DeclaredSeries) -> bool:
        """Returns whether a process writes __0_0.distcp just now, while another one writes __1_0.distcp."""
        journal = self._core.own_files.journal
        since_ns = journal.now_ns() - TOGETHER_NS

        def shards_of(rank: Writer) -> list[tuple[Write, set[str]]]:
            return [
                (write, patterns_of(write.key).intersection(series.patterns))
                for _, write in journal.entries_of(rank.id[1])
                if write.kind is Kind.FILE and (write.is_open or write.ended_ns > since_ns)
                if kind_of(write.key, 1 << 40, in_save=True) is WEIGHTS
                # A correction reads the weights and writes them back. A job trains in between.
                if all(read.ended_ns < write.began_ns - TOGETHER_NS for read in rank.reads)
            ]

        own = shards_of(journal.writer(number)) if number in journal else []
        return any(
            ours.key != theirs.key and not patterns.isdisjoint(their_patterns)
            for other in (journal.running() if own else ())
            if other.id[1] != number
            for theirs, their_patterns in shards_of(other)
            for ours, patterns in own
        )

    def _marks_at_first_sync(self, writer: int, pattern: str) -> set[int]:
        """*writer*: a number in the journal; 0 for a process that cannot be seen."""
        if (key := (writer, pattern)) not in self._first_marks:
            self._first_marks[key] = {
                one.marked_ns for one in self._keeping.notes.declared.values()
            }
            if len(self._first_marks) > MAX_SYNCED:
                self._first_marks.popitem(last=False)
        self._first_marks.move_to_end(key)
        return self._first_marks[key]

    async def _until_durable(self, ino: int) -> None:
        assert self._uploads is not None
        if self._cluster is None:
            await self._uploads.durability.until_durable(ino)
            return
        request = FsyncRequest(self._cluster.names.metadata.inodes.ino(ino))
        try:
            while True:  # each time, another node may publish
                async with self._fsyncs:
                    answer = await self._coordinator.require(
                        request, self._core.patience.read_timeout_s
                    )
                if not answer.timed_out:
                    return
        except CommandError as error:
            raise FsError(errno.EIO, str(error)) from None
