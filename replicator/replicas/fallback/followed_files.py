"""Lets readers follow a file that another node appends to, as `tail -f` and TensorBoard do.

A descriptor keeps its node id (replicator.cluster.names.cache.inodes), and with passthrough the worker sees none of its
reads. So this node polls the records of open files that may grow, and appends the new bytes to their readers' backing
files.

Invariants:
- A reader gets bytes only if its own, followed by them, have the checksums of a published version. So it always has one
  whole version, whatever the writer has done.
- A reader whose file was rewritten keeps its version until it closes the file. So does one that shares its node id with
  a writer.
- Checkpoints and other finished files are not polled, and a file is downloaded only if a program looks for its end.
- The larger a file, the longer the pause between two steps, because both nodes compute the checksums of all of it.
"""

import contextlib
import logging
import math
import os
from collections.abc import Callable
from dataclasses import dataclass

import trio
import xxhash

from fs.cache.replica_reader import HASHING_POLL_S, MIN_HASHED_BYTES_S, StillHashing
from fs.checkpoints.kinds import LOG, OF_SAVE, kind_of
from fs.checkpoints.names import is_part_of_save
from fs.metadata.logs import SMALL_LOG_BYTES
from fs.metadata.paths import ObjectKeys
from fs.posix.locked_files import LockedFiles
from fs.posix.slices import copy_range, read
from fs.posix.unclosed import POLL_S
from fs.posix.vfs import Vfs
from fs.storage.base import ObjectInfo, RangeReader, StoreError
from fs.storage.checksums import Digests, hash_file
from fs.storage.object_metadata import parse_metadata
from fs.threads import in_slices, run_in_thread
from fs.types import Attr, InodeNumber
from replicator.cluster.etcd import EtcdError
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.content_versions import age_s
from replicator.cluster.names.model.records import Record
from replicator.cluster.names.model.version_origins import Origin
from replicator.cluster.names.old_versions.previous_copies import goes_on
from replicator.cluster.transport.messages import Refused
from replicator.replicas.drafts import Draft, Space
from replicator.replicas.fallback.copying import HASHED_BYTES_PER_S, MAX_PAUSE_S, LogCopier
from replicator.replicas.fallback.pieces import CHUNK_BYTES, chunks
from replicator.replicas.locations import ReplicaLocations
from replicator.replicas.peer_server import PeerServer

log = logging.getLogger("ckptfs.logs")

QUIET_S, QUIET_POLL_S = 60.0, 10.0  # a file that has rested for so long is polled less often
MAX_MISMATCHES = 3  # a damaged copy also causes one
FAILURES_TO_WARN = 10
STEPS_AT_ONCE = 8


def may_grow(key: str, record: Record) -> bool:
    """Returns whether the record of an open file is worth polling."""
    if kind_of(key) is LOG:
        return True
    if kind_of(key, in_save=is_part_of_save(key)) in OF_SAVE:
        return False
    is_new = record.size <= SMALL_LOG_BYTES and age_s(record.version) < QUIET_S
    return goes_on(record) or is_new


def may_extend(key: str, record: Record, own: Attr) -> bool:
    """Returns False if a newer record shows that a file was rewritten since the version *own*."""
    if kind_of(key) is not LOG and kind_of(key, in_save=is_part_of_save(key)) in OF_SAVE:
        return Origin.EDITED in record.origin  # a save that is synced on its way is CONTINUED
    return not own.size or (goes_on(record) and record.truncated_after < own.version)


def has_checksums(own_fd: int, own_bytes: int, rest_fd: int, expected: Digests) -> bool:
    """Returns whether the first bytes of one file and the rest of another are the *expected* ones. Blocks."""
    for block in range(expected.block_count):
        start, length = expected.extent(block)
        stop, checksum = start + length, xxhash.xxh3_128()
        middle = min(max(own_bytes, start), stop)
        for fd, part in ((own_fd, (start, middle)), (rest_fd, (middle, stop))):
            for offset, count in chunks([part], CHUNK_BYTES):
                checksum.update(read(fd, offset, count))
        if checksum.digest() != expected.block(block):
            return False
    return True


@dataclass(slots=True)
class _FollowedFile:
    """One node id that is open for reading. *is_left*: it keeps its version."""

    poll_at_s: float = 0.0
    step_at_s: float = 0.0
    failures: int = 0
    mismatches: int = 0
    is_polled: bool = False
    is_left: bool = False


class FollowedFiles:
    """Extends the open files of *vfs* from the copies that *peers* reads, or that *server* has on this node.

    *has_descriptors* returns whether the kernel has a node id open. *forget_pages* drops its cached pages, and blocks.
    """

    def __init__(
        self,
        vfs: Vfs,
        contents: LockedFiles,
        metadata: ClusterMetadata,
        locations: ReplicaLocations,
        peers: RangeReader,
        server: PeerServer,
        copier: LogCopier,
        space: Space,
        has_descriptors: Callable[[int], bool],
        forget_pages: Callable[[int], None],
    ) -> None:
        self._vfs = vfs
        self._index = vfs.index
        self._arena = vfs.arena
        self._open_files = vfs.open_files
        self._contents = contents
        self._metadata = metadata
        self._locations = locations
        self._peers = peers
        self._server = server
        self._copier = copier
        self._space = space
        self._has_descriptors = has_descriptors
        self._forget_pages = forget_pages
        self._paths = ObjectKeys(vfs.index)
        self._readers: dict[int, _FollowedFile] = {}
        self._limiter = trio.CapacityLimiter(STEPS_AT_ONCE)

    async def run(self) -> None:
        """Polls and extends until cancelled, also for the opens of an earlier worker."""
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(POLL_S)
                try:
                    await self._poll(nursery)
                except (EtcdError, OSError) as error:
                    log.debug("cannot look for new bytes of open files, will retry: %s", error)
                except Exception:
                    log.exception("cannot look for new bytes of open files; retrying")

    async def _poll(self, nursery: trio.Nursery) -> None:
        before, self._readers = self._readers, {}
        due: set[InodeNumber] = set()
        self._paths.invalidate()
        async for node in in_slices(self._open_files.open_inodes()):
            if self._open_files.count_writers(node) or not self._has_descriptors(node):
                continue
            reader = self._readers[node] = before.get(node) or _FollowedFile()
            # most files are closed before they are seen twice
            if node in before and self._is_due(node, reader):
                due.add(self._index.node_ids.ino(node))
        try:
            if due and not self._metadata.is_offline:
                await self._metadata.catalog.reader.read_inodes(due)
        finally:
            async for node, reader in in_slices(list(self._readers.items())):
                if self._is_behind(node, reader):
                    reader.step_at_s = math.inf
                    nursery.start_soon(self._step, node, reader)

    def _key_of(self, node: int) -> str:
        return next(iter(self._paths.current_keys(node)), "")

    def _wants_more(self, own: Attr, reader: _FollowedFile) -> bool:
        """Reads of a file that is not cached pass through the worker, and at its end the kernel asks for the size."""
        return not reader.is_left and bool(own.cached or self._open_files.wants_size(own.ino))

    def _is_due(self, node: int, reader: _FollowedFile) -> bool:
        now_s = trio.current_time()
        if now_s < reader.poll_at_s:
            return False
        own, record = self._index.attr(node), self._locations.record(node)
        was_polled, reader.is_polled = reader.is_polled, False
        reader.poll_at_s = now_s + QUIET_POLL_S
        if own is None or not self._wants_more(own, reader):
            return False
        if record is None or not record.links:
            return was_polled  # a lookup has missed its name, and it may only have been renamed
        reader.is_polled = may_grow(self._key_of(node), record)
        if reader.is_polled and age_s(record.version) < QUIET_S:
            reader.poll_at_s = now_s
        return reader.is_polled

    def _is_behind(self, node: int, reader: _FollowedFile) -> bool:
        if self._index.node_ids.current(node) == node or trio.current_time() < reader.step_at_s:
            return False
        own, record = self._index.attr(node), self._locations.record(node)
        if own is None or record is None or not record.links or record.version <= own.version:
            return False
        if (record.size, record.mtime_ns) == (own.size, own.mtime_ns):
            return False  # it was only closed again
        if not (reader.is_left or may_extend(self._key_of(node), record, own)):
            self._leave(node, reader)
        return record.size > own.size and self._wants_more(own, reader)

    def _leave(self, node: int, reader: _FollowedFile) -> None:
        reader.is_left = True
        if kind_of(key := self._key_of(node)) is LOG:
            log.info("%r was rewritten on another node; its readers here must open it again", key)

    # one step

    async def _step(self, node: int, reader: _FollowedFile) -> None:
        pause_s = QUIET_POLL_S
        try:
            async with self._limiter:
                if self._has_descriptors(node):
                    with self._vfs.keeping_open(node):
                        await self._extend(node, reader)
            size = self._vfs.getattr(node).size
            pause_s, reader.failures = min(MAX_PAUSE_S, size / HASHED_BYTES_PER_S), 0
        except (OSError, EOFError, StoreError, Refused) as error:
            reader.failures += 1
            pause_s = min(QUIET_POLL_S, reader.failures * POLL_S / 2)
            if reader.failures == FAILURES_TO_WARN:
                message = "cannot show new bytes of %r to its readers, will retry: %s"
                log.warning(message, self._key_of(node), error)
        except Exception:
            log.exception("cannot show new bytes of inode %d to its readers; retrying", node)
        reader.poll_at_s, reader.step_at_s = 0.0, trio.current_time() + pause_s

    async def _extend(self, node: int, reader: _FollowedFile) -> None:
        """Gives a node id the newest version, if that begins with its bytes. Raises what `_step` catches."""
        own = await self._vfs.cached_attr(node)
        newest, record = self._index.current_attr(node), self._locations.record(node)
        if newest is None or record is None or record.version != newest.version:
            return
        if newest.size <= own.size or not may_extend(self._key_of(node), record, own):
            return
        # a dead worker may have appended a part, which the readers have seen
        own_bytes = self._open_files.observe(own).size
        await self._vfs.make_room(node, 2 * (newest.size - own.size))
        with (
            contextlib.closing(Draft(self._arena, self._space)) as draft,
            self._arena.opened(node, os.O_RDONLY) as own_fd,
        ):
            expected = await self._fetch(draft, newest, own_bytes)
            is_extension = own_bytes <= expected.size == newest.size and await run_in_thread(
                has_checksums, own_fd, own_bytes, draft.fd, expected
            )
            if not is_extension:
                reader.mismatches += 1
                if reader.mismatches >= MAX_MISMATCHES:
                    self._leave(node, reader)
                return
            reader.mismatches = 0
            await self._copier.part_from(node)
            if await self._contents.append(own, newest, draft.fd, self._drop_pages):
                with self._index.transaction():
                    self._locations.set_digests(node, newest.version, expected)

    async def _drop_pages(self, node: int) -> None:
        await run_in_thread(self._forget_pages, node, abandon_on_cancel=True)

    async def _fetch(self, draft: Draft, newest: Attr, start: int) -> Digests:
        """Fills a draft with a version from *start* on. Returns the checksums of all of that version."""
        if newest.cached:
            with self._arena.opened(newest.ino, os.O_RDONLY) as fd:
                number = self._index.node_ids.ino(newest.ino)
                expected = await self._server.checksums(number, newest.version)
                await run_in_thread(copy_range, fd, draft.fd, start, newest.size)
            return expected
        if not (copies := self._copies(newest)):
            await self._locations.look_up([newest.ino])
            copies = self._copies(newest)
        failure = StoreError("no live node has its newest version")
        for key in copies:
            try:
                info = await self._head(key, newest.size)
                recorded = parse_metadata(info.meta, info.size).digests
                # a store may lack checksums, so the whole object is compared
                offsets = range(0 if recorded is None else start, info.size)
                await draft.fetch(self._peers, key, info.etag, offsets)
                return recorded or (await run_in_thread(hash_file, draft.fd, info.size))[0]
            except StoreError as error:
                failure = error
        await self._locations.look_up([newest.ino])
        raise failure

    def _copies(self, newest: Attr) -> list[str]:
        copies = self._locations.of(newest.ino)
        return [copy.key for copy in copies if copy.version == newest.version]

    async def _head(self, key: str, size_bytes: int) -> ObjectInfo:
        """Waits while a node computes the checksums. Those of the next version would take just as long."""
        deadline_s = trio.current_time() + POLL_S + size_bytes / MIN_HASHED_BYTES_S
        while True:
            try:
                return await run_in_thread(self._peers.head, key, abandon_on_cancel=True)
            except StillHashing:
                if trio.current_time() > deadline_s:
                    raise
            await trio.sleep(HASHING_POLL_S)
