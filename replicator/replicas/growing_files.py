"""Tells the future holders of large new files how far these are written (replicator.replicas.early_copies).

Invariants:
- Nothing depends on it. A piece that the writer changes again is only sent twice.
- Copying pauses while this node has no spare cores: training comes first.
- Each message names all files for its node, so a lost one needs no handling. A node without such files gets none.
- Only files that begin empty are followed. Logs and files that change in place have replicator.replicas.fallback.
"""

import contextlib
import logging
import math
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import trio

from fs.storage.base import StoreError
from fs.storage.checksums import MIN_BLOCK_BYTES
from fs.threads import run_in_thread
from fs.types import BLOCK_BYTES, InodeNumber
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.transport.messages import MAX_GROWING, CopyEarly, GrowingFile
from replicator.cluster.transport.peer_client import PeerClient
from replicator.replicas.holders import HolderManager
from replicator.replicas.locations import ReplicaLocations

log = logging.getLogger("ckptfs.copies")

MIN_BYTES = 2 * MIN_BLOCK_BYTES
GAP_BYTES = MIN_BLOCK_BYTES  # a writer may leave room for a header
LAG_BYTES = 2 << 20  # a mapping gets a whole huge page with its first store
POLL_S, RENEW_S = 0.1, 2.0
QUIET_POLL_S = 1.0  # no file is followed, and none was opened for RENEW_S
KEPT_S = 60.0  # after the close, while a holder's copier is busy with other files


@dataclass(eq=False)
class _Followed:
    """A file, and the *nodes* that copy it. *size_bytes*: at the last look."""

    number: InodeNumber
    nodes: set[str]
    began_ns: int
    size_bytes: int
    ready_bytes: int = 0
    closed_s: float = math.inf


class _Told(NamedTuple):
    request: CopyEarly
    at_s: float


class GrowingFiles:
    """Follows the files that are written on this node."""

    def __init__(
        self,
        inodes: Inodes,
        locations: ReplicaLocations,
        holders: HolderManager,
        peers: PeerClient,
        has_spare_cores: Callable[[], bool],
    ) -> None:
        self._inodes = inodes
        self._open_files = inodes.open_files
        self._arena = inodes.open_files.arena
        self._locations = locations
        self._holders = holders
        self._peers = peers
        self._has_spare_cores = has_spare_cores
        self._files: dict[int, _Followed] = {}
        self._told: dict[str, _Told] = {}

    async def run(self) -> None:
        open_files, opened_s = self._open_files, -math.inf
        while True:
            is_active = self._told or any(file.nodes for file in self._files.values())
            if not is_active and not (self._files or open_files.writing_inodes()):
                await open_files.writer_opened.wait()
            elif not is_active and trio.current_time() > opened_s + RENEW_S:
                with trio.move_on_after(QUIET_POLL_S):
                    await open_files.writer_opened.wait()
            if open_files.writer_opened.is_set():
                open_files.writer_opened, opened_s = trio.Event(), trio.current_time()
            await trio.sleep(POLL_S)
            try:
                await self._look()
            except Exception:
                log.exception("cannot follow the files that are being written; retrying")
                await trio.sleep(KEPT_S)

    async def _look(self) -> None:
        self._files = {ino: file for ino, file in self._files.items() if self._keeps(ino, file)}
        for ino in self._open_files.writing_inodes():
            if ino not in self._files and len(self._files) < MAX_GROWING:
                self._follow_if_new(ino)
        growing = [
            ino for ino, file in self._files.items() if file.nodes and file.closed_s == math.inf
        ]
        is_paused = bool(growing) and not self._has_spare_cores()
        for ino in () if is_paused else growing:
            with contextlib.suppress(OSError):  # it has been deleted meanwhile
                await self._measure(ino, self._files[ino])
        nodes = {node for file in self._files.values() if file.ready_bytes for node in file.nodes}
        with trio.move_on_after(RENEW_S):
            async with trio.open_nursery() as nursery:
                for node in sorted(nodes | self._told.keys()):
                    nursery.start_soon(self._tell, node, is_paused)

    def _follow_if_new(self, ino: int) -> None:
        if ino in self._open_files.logs or self._arena.allocated_bytes(ino) < MIN_BYTES:
            return
        recorded = self._inodes.index.attr(ino)
        if recorded is not None and recorded.nlink and recorded.blocks * BLOCK_BYTES < MIN_BYTES:
            size_bytes = self._arena.stat(ino).st_size
            nodes = self._names_of(self._holders.choose(ino, size_bytes))
            self._files[ino] = _Followed(self._inodes.ino(ino), nodes, time.time_ns(), size_bytes)

    def _names_of(self, arenas: tuple[int, ...]) -> set[str]:
        names = self._locations.arenas()
        return {names[arena] for arena in arenas if arena in names} - {self._inodes.me.name}

    def _keeps(self, ino: int, file: _Followed) -> bool:
        """Returns whether the early copies of a file can still be of use, and notes its close."""
        attr = self._inodes.index.attr(ino)
        least_bytes = max(MIN_BYTES, file.ready_bytes - GAP_BYTES)
        if attr is None or not attr.nlink or self._arena.allocated_bytes(ino) < least_bytes:
            return False  # deleted, truncated, or moved to the disk
        if self._open_files.has_writers(ino):
            file.closed_s = math.inf
            return True
        file.closed_s = min(file.closed_s, trio.current_time())
        record = self._locations.record(ino)
        if record is not None and record.version == attr.version:
            file.nodes &= self._names_of(record.holders)
        return (
            bool(file.nodes and file.ready_bytes) and trio.current_time() < file.closed_s + KEPT_S
        )

    async def _measure(self, ino: int, file: _Followed) -> None:
        """Finds out how much of a file is written. Raises OSError."""
        if self._arena.is_on_disk(ino):
            return
        status = self._arena.stat(ino)
        end = status.st_size
        hole_bytes = end - status.st_blocks * BLOCK_BYTES
        is_appended = hole_bytes <= GAP_BYTES and (file.size_bytes < end or hole_bytes > 0)
        file.size_bytes = end
        if not is_appended and end >= file.ready_bytes + MIN_BLOCK_BYTES + LAG_BYTES:
            # it may have got its size in advance; lseek waits for a running write
            with self._arena.opened(ino, os.O_RDONLY) as fd:
                end = await run_in_thread(os.lseek, fd, file.ready_bytes, os.SEEK_HOLE)
        file.ready_bytes = max(
            file.ready_bytes, (end - LAG_BYTES) // MIN_BLOCK_BYTES * MIN_BLOCK_BYTES
        )

    async def _tell(self, node: str, is_paused: bool) -> None:
        files = [file for file in self._files.values() if file.ready_bytes and node in file.nodes]
        listed = [GrowingFile(file.number, file.began_ns, file.ready_bytes) for file in files]
        request, told = CopyEarly(self._inodes.me.name, listed, is_paused), self._told.get(node)
        if (
            told is not None
            and told.request == request
            and trio.current_time() < told.at_s + RENEW_S
        ):
            return
        if files:
            self._told[node] = _Told(request, trio.current_time())
        else:
            del self._told[node]
        try:
            kept = await run_in_thread(
                self._peers.ask, node, request, set[int], abandon_on_cancel=True
            )
        except StoreError as error:
            log.debug("node %s makes no early copies: %s", node, error)
            if self._peers.is_member(node):
                return  # its worker may be restarting
            kept = set()
        for file in files:
            if file.number not in kept:
                file.nodes.discard(node)
