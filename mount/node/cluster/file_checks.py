"""Delays open(2), fsync(2) and changes on a cluster node until the replicas allow them."""

import contextlib
import errno
import logging
import os

import trio

from fs.errors import FsError
from fs.integrity.first_use import FirstUseCheck
from fs.posix.vfs import Vfs
from fs.types import Attr
from mount.node.cache import Cache
from mount.node.cluster.replicas import ClusterReplicas
from mount.node.core import Core
from replicator.cluster.etcd import EtcdError

log = logging.getLogger("ckptfs.cluster")

FSYNC_POLL_S, MAX_FSYNC_POLL_S = 0.005, 0.2
QUESTIONS_PER_TIMEOUT = 4  # to the holders of a file of which nothing is sent


class FileChecks:
    """The checks of one node."""

    def __init__(self, core: Core, cache: Cache, replicas: ClusterReplicas, vfs: Vfs) -> None:
        self._index = core.index
        self._paths = core.paths
        self._timeout_s = core.settings.read_timeout_s
        self._patience_s = core.patience.read_timeout_s
        self._locations = replicas.locations
        self._holders = replicas.holders
        self._lost_files = replicas.lost_files
        self._busy_files = replicas.busy_files
        self._next_shards = replicas.next_shards
        self._order = replicas.sync_order
        self._peer_server = replicas.peer_server
        self._queues = replicas.queues
        self._first_use = FirstUseCheck(core.open_files, replicas.locations, cache.scrubber)
        self._vfs = vfs

    async def check_contents(self, attr: Attr, flags: int) -> None:
        """Verifies a replica before its first use, and finds older contents for a lost file. Raises FsError."""
        writes = flags & os.O_ACCMODE != os.O_RDONLY
        if not writes:
            await self._next_shards.before_open(attr)
            attr = self._index.attr(attr.ino) or attr
        if attr.cached and self._locations.is_replica(attr):
            await self._first_use.require_intact(attr)
        if await self._lost_files.before_open(attr, writes=writes):
            raise FsError(errno.ESTALE)  # the kernel looks up the path again, and learns the size
        if writes and not self._vfs.open_files.has_writers(attr.ino):
            await self._busy_files.before_write(attr.ino, self._vfs.snapshots)

    async def keep_order(
        self, changed: int, uid: int, destination: tuple[int, bytes] | None
    ) -> None:
        """Waits for the copies of bytes that were synced before a change."""
        for ino in self._order.synced_unseen(changed, uid):
            with contextlib.suppress(OSError):  # its own close reports that
                await self._vfs.finish_unseen_sync(ino)
            await self._order.wait_copied(ino)
        if self._vfs.open_files.writer_flags(changed) & os.O_DSYNC:  # this may be its close
            await self._vfs.finish_unseen_sync(changed)
            await self._order.wait_copied(changed)
        if destination:
            await self._order.before_rename(changed)

    async def wait_replicated(self, ino: int) -> None:
        """Waits for the replicas of a file in fsync(2). Raises FsError EIO if there is no progress.

        Copies of other files are progress only on a node that has this file in its queue.
        """
        timeout_s = self._timeout_s
        before, since_s = None, trio.current_time()
        counters: dict[str, int] = {}
        poll_s, asked_s = FSYNC_POLL_S, since_s
        while not self._has_replicas(ino):
            with contextlib.suppress(EtcdError):
                await self._locations.refresh([self._index.node_ids.ino(ino)])
            is_possible = self._holders.possible_replicas(ino) > 1
            sent_bytes = self._peer_server.sent_bytes_of(ino) if is_possible else 0
            progress = is_possible, len(self._locations.live(ino)), sent_bytes
            quiet_s = trio.current_time() - max(since_s, asked_s)
            if is_possible and quiet_s > timeout_s / QUESTIONS_PER_TIMEOUT:
                answers, asked_s = await self._queues.ask(ino), trio.current_time()
                if any(counters.get(node, counter) != counter for node, counter in answers.items()):
                    since_s = asked_s
                counters |= answers
            if progress != before:
                before, since_s = progress, trio.current_time()
            elif trio.current_time() - since_s > (self._patience_s if is_possible else timeout_s):
                keys = self._paths.keys(ino)
                why = "no other node copies the file" if is_possible else "no other node has space"
                path = keys[0] if keys else f"inode {ino}"
                log.error("fsync of %s failed with EIO: %s within %.0f s", path, why, timeout_s)
                raise FsError(errno.EIO, f"fsync: {why}")
            await trio.sleep(poll_s)
            poll_s = min(1.5 * poll_s, MAX_FSYNC_POLL_S)

    def _has_replicas(self, ino: int) -> bool:
        """Returns whether a file has as many live replicas as wanted, or at least two and as many as possible now."""
        attr = self._index.attr(ino)
        if attr is None or not attr.nlink or not attr.size:
            return True
        replication = self._locations.state(ino)
        if replication.is_replicated:
            return True
        return len(replication.live) >= max(2, self._holders.possible_replicas(ino))
