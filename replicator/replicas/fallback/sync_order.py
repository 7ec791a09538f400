"""Lets no change pass bytes that were synced before it, and that only this node has.

Names are in etcd at once, so they survive this node. Therefore fsync waits until the holders have its bytes
(replicator.replicas.fallback.sync_requests), as it waits for the server of NFS. That also orders the changes of other
nodes.

Invariants:
- If no holder takes the bytes, fsync waits for the store too, or fails. It never succeeds without a copy.
- With passthrough, O_SYNC and msync send no request. That concerns files that were open before, and temporary ones.
  The next change on this node waits for them, if a holder takes them. Other nodes cannot, so a warning names them.
"""

import errno
import logging
import math
import os
from collections.abc import Awaitable, Callable

import trio

from fs.checkpoints.kinds import LOG, UNSURE, kind_of
from fs.checkpoints.names import is_part_of_save
from fs.errors import FsError
from fs.metadata.paths import ObjectKeys
from fs.metadata.usage import FileUse, usage_in, usage_of
from fs.policy.grouping import Grouping
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.content_versions import age_s
from replicator.cluster.names.old_versions.previous_copies import goes_on
from replicator.cluster.transport.lateness import LATE_S
from replicator.cluster.transport.peer_client import PAUSE_S
from replicator.replicas.fallback.sync_requests import SyncRequests
from replicator.replicas.locations import ReplicaLocations

log = logging.getLogger("ckptfs.copies")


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
        self._had_other_node = False
        self._told: set[int] = set()  # open files that have had an fsync, or a warning

    async def wait_fsync(
        self, ino: int, upload: Callable[[], Awaitable[None]] | None, timeout_s: float
    ) -> None:
        """Waits until another node or the store has the version of a file. Raises FsError.

        *upload* waits for the store, if the file may go there. Otherwise an obstacle may last for *timeout_s*.
        """
        if self._open_files.has_writers(ino):
            self._told.add(ino)
        if (record := self._requests.only_here(ino)) is None:
            if version := self._requests.overtaken_version(ino):
                await self._require_kept(ino, version)
            return
        if self._is_first_node():
            return  # as a single mount: it has waited for the store, if it has one
        if await self._requests.wait(ino, record.version):
            await self._outlast_obstacle(ino, record.version, upload, timeout_s)
        await self._require_kept(ino, record.version)

    def _is_first_node(self) -> bool:
        """Returns whether this node is alone, and has been so at each of its changes."""
        count = len(self._locations.arenas())
        self._had_other_node |= count > 1
        return count == 1 and not self._had_other_node

    async def _outlast_obstacle(
        self, ino: int, version: int, upload: Callable[[], Awaitable[None]] | None, timeout_s: float
    ) -> None:
        deadline_s, failure = math.inf if upload else trio.current_time() + timeout_s, ""

        async def wait_for_store(upload: Callable[[], Awaitable[None]]) -> None:
            nonlocal deadline_s
            try:
                await upload()
                nursery.cancel_scope.cancel()
            except FsError:  # the store has refused it for long enough
                deadline_s = trio.current_time()

        async with trio.open_nursery() as nursery:
            if upload is not None:
                nursery.start_soon(wait_for_store, upload)
            while obstacle := await self._requests.wait(ino, version):
                if trio.current_time() >= deadline_s:
                    failure = obstacle
                    break
                if upload is None:
                    self._requests.warn(ino, f"its fsync waits, because {obstacle}")
                await trio.sleep(PAUSE_S)
            nursery.cancel_scope.cancel()
        if failure:
            path = next(iter(self._paths.current_keys(ino)), f"inode {ino}")
            log.error("fsync of %s failed with EIO: %s", path, failure)
            raise FsError(errno.EIO, f"fsync: {failure}")

    def is_promised(self, ino: int) -> bool:
        """Returns whether an fsync on another node may have waited for the replica on this one."""
        if (record := self._locations.record(ino)) is None:
            return False
        if self._inodes.previous_logs.is_synced(record.ino):
            return True
        is_synced = FileUse.SYNCED in usage_in(record.xattrs)  # that outlasts this worker
        return is_synced and not any(map(is_part_of_save, self._paths.current_keys(ino)))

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

    def _is_named_like_a_save(self, ino: int) -> bool:
        return any(map(self._is_save_name, self._paths.current_keys(ino)))

    def _is_save_name(self, key: str) -> bool:
        return kind_of(key, in_save=self._grouping.place(key)[1] is not None) not in (LOG, UNSURE)

    async def wait_copied(self, ino: int) -> None:
        """Waits for the copy of a file that may have been synced unseen. It gives up with a warning."""
        record = self._requests.only_here(ino) if len(self._locations.arenas()) > 1 else None
        if record is not None and (obstacle := await self._requests.wait(ino, record.version)):
            self._requests.warn(ino, obstacle)

    def synced_unseen(self, changed: int, uid: int) -> list[int]:
        """Returns the open files whose programs may have synced them before a change, without a request."""
        open_files, files = self._open_files, []
        if self._is_first_node():
            return []
        for ino in open_files.writing_inodes():
            is_synchronous = open_files.writer_flags(ino) & os.O_DSYNC
            if not (is_synchronous or self._is_hidden_array(ino)):
                continue
            if not self._locations.replicas_of(ino) or len(self._locations.arenas()) < 2:
                continue
            self._warn_if_hidden(ino)
            if not self._precedes(ino, changed, uid):
                continue
            if not is_synchronous:
                size = open_files.arena.stat(ino).st_size
                self._inodes.lost_lines.note_search(self._inodes.ino(ino), size)
            files.append(ino)
        return files

    def _warn_if_hidden(self, ino: int) -> None:
        """Warns once of an output whose syncs no other node waits for."""
        open_files, attr = self._open_files, self._inodes.index.attr(ino)
        if attr is None or ino in self._told or self._inodes.changes.sees_writes(ino):
            return
        if open_files.writer_flags(ino) & os.O_DSYNC:
            cause = "passthrough hides O_SYNC, because the file was open before; call fsync too"
        else:
            is_stored_to = open_files.stamp(ino) == (
                attr.size,
                attr.mtime_ns,
            ) and open_files.has_unsaved_bytes(attr)
            is_mapped = is_stored_to or open_files.was_mapped(ino)
            if not (is_mapped and FileUse.OUTPUT in usage_of(self._inodes.index, ino)):
                return
            cause = "passthrough hides its msync, because the file is temporary or was open before; call fsync too"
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

    async def before_rename(self, ino: int) -> None:
        """Waits for the rest of a synced file. Under its new name, it could not go back to the synced part."""
        if (
            self._requests.has_waited(ino)
            and (record := self._requests.only_here(ino)) is not None
            and goes_on(record)
        ):
            await self.wait_copied(ino)

    def note_written(self, ino: int) -> None:
        """Notes that the last writer of a file is done."""
        self._told.discard(ino)
