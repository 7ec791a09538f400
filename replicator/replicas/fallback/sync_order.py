"""Lets no change pass bytes that were synced before it, and that only this node has.

Names are in etcd at once, so they survive this node. Therefore fsync waits until the holders have its bytes
(replicator.replicas.fallback.sync_requests), as it waits for the server of NFS. That also orders the changes of other
nodes.

Invariants:
- The fsync of a fresh part of a save does not wait: the keeper undoes a save that loses a part. If that file stays
  open, or may be no save (replicator.replicas.fallback.results), the next change on this node waits for it.
- With passthrough, O_SYNC and msync send no request. The next change on this node waits for such files too. Other
  nodes cannot, so a warning names them.
"""

import errno
import os
from functools import partial

import trio

from fs.checkpoints.kinds import LOG, UNSURE, kind_of
from fs.checkpoints.names import is_part_of_save
from fs.errors import FsError
from fs.metadata.paths import ObjectKeys
from fs.metadata.usage import FileUse, usage_of
from fs.policy.grouping import Grouping
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.origins import Origin
from replicator.cluster.names.previous_logs import goes_on
from replicator.cluster.names.records import Record
from replicator.cluster.names.versions import age_s
from replicator.cluster.transport.lateness import LATE_S
from replicator.replicas.fallback.results import QUICK_COPY_BYTES, SyncedResults
from replicator.replicas.fallback.sync_requests import SyncRequests
from replicator.replicas.locations import ReplicaLocations

MAX_SEARCHED_BYTES = 64 << 20  # of a mapping with passthrough: each change hashes all of it
CLOSE_S = 0.05  # the time that a save has between its fsync and its close


class SyncOrder:
    """Decides which calls wait for which files. Files are given by node id."""

    def __init__(
        self,
        metadata: ClusterMetadata,
        locations: ReplicaLocations,
        requests: SyncRequests,
        grouping: Grouping,
    ) -> None:
        self._catalog = metadata.catalog
        self._inodes = metadata.inodes
        self._open_files = metadata.open_files
        self._paths = ObjectKeys(metadata.index)
        self._locations = locations
        self._requests = requests
        self._grouping = grouping
        self._fresh: dict[int, int] = {}  # open files whose fsync has not waited, with its version
        self._told: set[int] = set()  # open files that have had an fsync, or a warning
        self._results = SyncedResults(metadata.inodes, self._is_save_name, requests.has_waited)

    async def wait_fsync(self, ino: int) -> None:
        """Waits until other nodes have the version of a file, unless it is a fresh part of a save."""
        if self._open_files.has_writers(ino):
            self._told.add(ino)
        if (record := self._requests.only_here(ino)) is None:
            if version := self._requests.overtaken_version(ino):
                await self._require_kept(ino, version)
            return
        if not self._is_fresh_part(ino, record):
            await self._requests.wait(ino, record.version)
            self._fresh.pop(ino, None)
            await self._require_kept(ino, record.version)
            return
        if self._open_files.has_writers(ino):
            self._fresh[ino] = record.version
        self._results.note_fsync(ino)

    async def _require_kept(self, ino: int, version: int) -> None:
        """Raises FsError if the others may have gone back behind a version. That also ends the wait of an fsync."""
        if age_s(version) < LATE_S and not self._catalog.is_offline:
            return  # no node counts as dead so soon
        ask = self._catalog.access.ask
        await ask(self._catalog.reader.read_inode, self._inodes.ino(ino))
        now = self._locations.record(ino)
        if now is None or now.version == version or (now.follows(version) and not now.is_fallback):
            return
        # Later writes erase the mark of a fallback.
        if now.stands_in_for(version) or await ask(self._locations.was_dead_since, version):
            raise FsError(errno.EIO, "this node has counted as dead before the file had a copy")

    def _is_fresh_part(self, ino: int, record: Record) -> bool:
        if record.is_log or self._open_files.writer_flags(ino) & os.O_APPEND:
            return False
        if FileUse.OUTPUT in usage_of(self._inodes.index, ino):
            return False
        if self._inodes.changes.is_synchronous(ino):
            return False
        if not goes_on(record):  # __0_0.distcp, but also the first frames of traj.xtc
            return record.size > QUICK_COPY_BYTES or self._is_named_like_a_save(ino)
        if (
            ino in self._fresh
            or self._requests.has_waited(ino)
            or not self._is_named_like_a_save(ino)
        ):
            return False
        # A forked child has closed model.pt halfway, or the job has opened it again only to sync it.
        attr = self._inodes.index.attr(ino)
        is_same = attr is not None and self._inodes.kept.is_unchanged_since(attr.version - 1, attr)
        return is_same or Origin.EDITED not in record.origin

    def _is_named_like_a_save(self, ino: int) -> bool:
        return any(map(self._is_save_name, self._paths.current_keys(ino)))

    def _is_save_name(self, key: str) -> bool:
        return kind_of(key, in_save=self._grouping.place(key)[1] is not None) not in (LOG, UNSURE)

    async def wait_copied(self, ino: int) -> None:
        if (record := self._requests.only_here(ino)) is not None:
            await self._requests.wait(ino, record.version)

    def synced_unseen(self, changed: int, uid: int) -> list[int]:
        """Returns the open files whose programs may have synced them before a change, without a request."""
        open_files, files = self._open_files, []
        for ino in open_files.writing_inodes():
            is_synchronous = open_files.writer_flags(ino) & os.O_DSYNC
            if not (is_synchronous or self._is_hidden_array(ino)):
                continue
            if not self._locations.replicas_of(ino) or len(self._locations.arenas()) < 2:
                continue
            self._warn_if_hidden(ino)
            if not self._precedes(ino, changed, uid):
                continue
            if is_synchronous:
                files.append(ino)
            elif (size := open_files.arena.stat(ino).st_size) <= MAX_SEARCHED_BYTES:
                self._inodes.lost_lines.note_search(self._inodes.ino(ino), size)
                files.append(ino)
        return files

    def _warn_if_hidden(self, ino: int) -> None:
        """Warns once of an output whose syncs no other node waits for."""
        open_files, attr = self._open_files, self._inodes.index.attr(ino)
        if attr is None or ino in self._told or self._inodes.changes.sees_writes(ino):
            return
        if self._inodes.changes.is_synchronous(ino):
            cause = "passthrough hides O_SYNC, because the file was open before; call fsync too"
        else:
            is_stored_to = open_files.stamp(ino) == (
                attr.size,
                attr.mtime_ns,
            ) and open_files.has_unsaved_bytes(attr)
            is_mapped = is_stored_to or open_files.was_mapped(ino)
            if not (is_mapped and FileUse.OUTPUT in usage_of(self._inodes.index, ino)):
                return
            cause = "passthrough hides its msync; call fsync too, or map it in mode r+"
        self._told.add(ino)
        self._requests.warn(ino, cause)

    def _is_hidden_array(self, ino: int) -> bool:
        """Returns whether a file keeps its size, is no running save, and may be mapped with passthrough."""
        open_files, index = self._open_files, self._inodes.index
        if not open_files.may_hide_stores(ino) or ino in open_files.shared_memory:
            return False
        attr, stamp = index.attr(ino), open_files.stamp(ino)
        if attr is None or stamp is None or not stamp.size:
            return False
        if attr.size != stamp.size:
            return not attr.size and self._may_be_new_array(ino)
        if FileUse.OUTPUT in usage_of(index, ino):
            return True
        is_sized = (
            open_files.was_mapped(ino)
            or open_files.is_unfinished(ino)
            or self._requests.has_waited(ino)
        )
        return is_sized and not any(map(is_part_of_save, self._paths.current_keys(ino)))

    def _may_be_new_array(self, ino: int) -> bool:
        """Returns whether a program may have filled a new file in order to map it. mkstemp uses O_EXCL."""
        record, flags = self._locations.record(ino), self._open_files.writer_flags(ino)
        if (record is not None and record.size) or flags & (os.O_EXCL | os.O_APPEND):
            return False
        keys = self._paths.current_keys(ino)
        return not any(is_part_of_save(key) or self._is_save_name(key) for key in keys)

    def _precedes(self, ino: int, changed: int, uid: int) -> bool:
        attr = self._inodes.index.attr(ino)
        if ino == changed or attr is None or not attr.nlink or uid not in (0, attr.uid):
            return False
        # the ranks of a save do not wait for each other
        return self._saves_of(ino).isdisjoint(self._saves_of(changed))

    def _saves_of(self, ino: int) -> set[str]:
        """Returns the numbered checkpoints of a file that may be part of a save, or else its directories."""
        flags, saves = self._open_files.writer_flags(ino), set[str]()
        if flags & os.O_APPEND or FileUse.OUTPUT in usage_of(self._inodes.index, ino):
            return saves
        for key in self._paths.current_keys(ino):
            if (group := self._grouping.place(key)[1]) is not None:
                saves.add(group.entry)
            elif not flags & os.O_DSYNC and self._is_named_like_a_save(ino):
                saves.add(key.rpartition("/")[0])
        return saves

    async def before_change(self, changed: int, uid: int, new_key: str) -> None:
        """Waits for the files whose fsync has not. *changed*: the file that gets a version, or the name *new_key*."""
        for ino in self._results.due(changed, new_key):
            if ino == changed or self._precedes(ino, changed, uid):
                await self.wait_copied(ino)
                self._results.note_copied(ino, new_key if ino == changed else "")
        for ino, version in list(self._fresh.items()):
            if not self._precedes(ino, changed, uid):
                continue
            with trio.move_on_after(CLOSE_S):
                while ino in self._fresh:
                    await self._requests.changed.next.wait()
            if ino in self._fresh and self._open_files.has_writers(ino):
                await self._requests.wait(ino, version, partial(self._fresh.__contains__, ino))
            if self._fresh.get(ino) == version:
                del self._fresh[ino]

    async def before_rename(self, ino: int) -> None:
        """Waits for the rest of a synced file. Under its new name, it could not go back to the synced part."""
        if (
            self._requests.has_waited(ino)
            and (record := self._requests.only_here(ino)) is not None
            and goes_on(record)
        ):
            await self._requests.wait(ino, record.version)

    def note_written(self, ino: int) -> None:
        """Notes that the last writer of a file is done."""
        self._told.discard(ino)
        if self._fresh.pop(ino, None) is not None:
            self._requests.changed.send()
