"""Copies the bytes for which an fsync on another node waits (replicator.replicas.fallback.sync_requests).

A small or new file is copied as usual. Otherwise this node *patches* its previous copy with the pieces that differ.

Invariants:
- The pieces come from the writer's backing file, so they are those of the version, or later ones. The result is
  therefore only a previous copy. It becomes a replica when it rests and has the checksums of the version.
- A copy changes only when all pieces are here, so the writer's death cannot tear it. A copy that another process may
  read does not change: it is copied first.
- Between two replicas, the cost of a patch follows the changed bytes, not the size of the file.
"""

import contextlib
import enum
import errno
import logging
import os
from collections.abc import Callable
from dataclasses import dataclass, field

import trio

from fs import presence
from fs.errors import FsError
from fs.posix.slices import copy_sparse
from fs.storage.base import StoreError
from fs.syscalls import is_only_open
from fs.threads import run_in_thread
from fs.types import InodeNumber
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.model.content_versions import closed_ns
from replicator.cluster.names.model.records import Record
from replicator.cluster.names.old_versions.previous_copies import PreviousCopy, synced_label
from replicator.cluster.transport.lateness import LATE_S
from replicator.cluster.transport.messages import GROWING, CopySynced, PiecesRequest, Refused
from replicator.cluster.transport.peer_client import PeerClient, PeerKey
from replicator.replicas.copier import ReplicaCopier
from replicator.replicas.drafts import Draft
from replicator.replicas.fallback.copying import HASHED_BYTES_PER_S, LogCopier
from replicator.replicas.fallback.pieces import (
    CHUNK_BYTES,
    Pieces,
    changed_ranges,
    chunks,
    hash_pieces,
)
from replicator.replicas.replica_space import ReplicaSpace

log = logging.getLogger("ckptfs.copies")

WHOLE_BYTES = 256 << 10  # a patch of a smaller file would save nothing


class Progress(enum.IntEnum):
    """The answer to CopySynced."""

    DONE = 0
    COPYING = 1
    FULL = 2


@dataclass(eq=False)
class _Copying:
    """The work on one request. It outlasts the time for an answer."""

    version: int
    ended: trio.Event = field(default_factory=trio.Event)
    error: Exception | None = None


class SyncedCopies:
    """The holder's side. *start_soon* runs a task in the background."""

    def __init__(
        self,
        inodes: Inodes,
        copier: ReplicaCopier,
        log_copier: LogCopier,
        peers: PeerClient,
        space: ReplicaSpace,
        start_soon: Callable[..., None],
    ) -> None:
        self._inodes = inodes
        self._arena = inodes.open_files.arena
        self._previous = inodes.previous_logs
        self._copier = copier
        self._log_copier = log_copier
        self._peers = peers
        self._space = space
        self._start_soon = start_soon
        self._copying: dict[InodeNumber, _Copying] = {}

    async def answer(self, request: CopySynced) -> Progress:
        """Waits a moment for the copy of a version. Raises Refused."""
        if (copying := self._copying.get(request.ino)) is None:
            copying = self._copying[request.ino] = _Copying(request.version)
            self._start_soon(self._run, request, copying)
        with trio.move_on_after(LATE_S / 2):
            await copying.ended.wait()
        if isinstance(copying.error, OSError) and copying.error.errno == errno.ENOSPC:
            return Progress.FULL
        if copying.error is not None:
            raise Refused(str(copying.error), retry=True)
        is_done = copying.ended.is_set() and copying.version >= request.version
        return Progress.DONE if is_done else Progress.COPYING

    async def _run(self, request: CopySynced, copying: _Copying) -> None:
        try:
            await self._copy(request)
        except Exception as error:
            if not isinstance(error, OSError | StoreError):
                log.exception("cannot copy the synced bytes of inode %d", request.ino)
            copying.error = error
        finally:
            del self._copying[request.ino]
            copying.ended.set()

    async def _copy(self, request: CopySynced) -> None:
        number, copier = request.ino, self._copier
        if (record := await copier.await_note(number, request.version)) is None:
            raise StoreError("it has not learned of the file from etcd")
        self._previous.note_synced(number, request.version)
        with trio.move_on_after(LATE_S + record.size / HASHED_BYTES_PER_S):
            await copier.await_attempt(number)
        if record.size > WHOLE_BYTES:
            self._log_copier.note_fsync(record)
        if self._has_replica(request):
            return  # without the turn of the event loop that the lock takes
        async with self._log_copier.lock(number):
            if not self._has(request):
                await self._patch(request, record)

    def _has_replica(self, request: CopySynced) -> bool:
        attr = self._inodes.index.attr_by_number(request.ino)
        return attr is not None and bool(attr.cached) and attr.version >= request.version

    def _has(self, request: CopySynced) -> bool:
        if self._has_replica(request):
            return True
        copy = self._previous.get(request.ino)
        return copy is not None and copy.version >= synced_label(request.version)

    async def _patch(self, request: CopySynced, record: Record) -> None:
        """Brings the previous copy up to date, or creates one. Raises StoreError, OSError."""
        number, previous = request.ino, self._previous
        new: Pieces = await run_in_thread(
            self._peers.ask, request.sender, PiecesRequest(number), Pieces, abandon_on_cancel=True
        )
        if not (new.size > 0 and new.is_valid):
            raise StoreError(f"node {request.sender} has sent invalid checksums")
        wanted = PreviousCopy(number, synced_label(request.version), new.size)
        if not record.is_log:
            mtime_ns = max(0, record.mtime_ns)
            wanted = wanted._replace(mtime_ns=mtime_ns, closed_ns=closed_ns(request.version))

        start, old = previous.get(number), Pieces()
        async with contextlib.AsyncExitStack() as stack:
            target = await self._own_copy(start, stack)
            if start is not None:
                known = self._log_copier.pieces_of(start)
                old = await run_in_thread(hash_pieces, target.fd, start.size, known)
            ranges = changed_ranges(old, new)
            parts = list(chunks(ranges, CHUNK_BYTES))
            need_bytes = sum(length for _, length in parts)
            staged = stack.enter_context(contextlib.closing(Draft(self._arena, self._space)))
            key = PeerKey(request.sender, number, GROWING).text()

            def download() -> None:
                position = 0
                for offset, length in parts:
                    self._peers.read_into(key, offset, memoryview(data := bytearray(length)), None)
                    _write(staged.fd, data, position)
                    position += length

            def apply() -> Pieces:
                os.ftruncate(target.fd, old.size)  # a log may have further bytes
                os.ftruncate(target.fd, new.size)
                position = need_bytes
                for offset, length in reversed(parts):  # so that no byte takes memory twice
                    position -= length
                    data = os.pread(staged.fd, length, position)
                    os.ftruncate(staged.fd, position)
                    _write(target.fd, data, offset)
                return hash_pieces(target.fd, new.size, old, ranges)

            async with staged.growing(need_bytes, is_optional=False):
                await run_in_thread(download)
            with previous.changing(number):
                pieces = await run_in_thread(apply)
                if not self._has(request):  # the usual copy may have been faster
                    previous.put(wanted, target.fd)
                    self._log_copier.note_pieces(wanted, pieces)

    async def _own_copy(
        self, start: PreviousCopy | None, stack: contextlib.AsyncExitStack
    ) -> Draft:
        """Returns a file with the bytes of *start* that nobody else reads. *stack* closes it."""
        if start is None:
            return stack.enter_context(contextlib.closing(Draft(self._arena, self._space)))
        path = self._previous.path(start)
        if not (
            presence.is_symlink(path) or self._previous.is_shared(start)
        ):  # a symlink: on the disk
            own = Draft(self._arena, self._space, os.open(path, os.O_RDWR))
            stack.callback(own.close)
            if start.is_synced or is_only_open(own.fd):
                return own
        draft = stack.enter_context(contextlib.closing(Draft(self._arena, self._space)))

        def copy() -> None:
            with path.open("rb", 0) as source:
                copy_sparse(source.fileno(), draft.fd, start.size)

        async with draft.growing(start.size, is_optional=False):
            await run_in_thread(copy)
        return draft


def _write(fd: int, data: bytes | bytearray, offset: int) -> None:
    if os.pwrite(fd, data, offset) < len(data):
        raise FsError(errno.ENOSPC, "not enough free memory on this node")
