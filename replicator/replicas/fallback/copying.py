"""Fills previous copies. A new version of a log is copied by appending the new bytes to its previous copy.

Invariants:
- The result is verified as a whole. If the log was overwritten, all of it is fetched, beside the previous copy.
- A copy is finished even if the log gets newer versions meanwhile, and then is the previous copy for the next one. So
  a holder advances however often the log is closed.
- The larger a log, the longer the pause between two copies, because both nodes compute the checksums of all of it.
- For the same reason, a copy that fsyncs patch (replicator.replicas.fallback.synced_copies) is verified only when they
  pause.
"""

import contextlib
import errno
import logging
import os
from collections import OrderedDict
from collections.abc import Callable, Iterator
from weakref import WeakValueDictionary

import trio

from fs.cache.arena import data_name
from fs.errors import FsError
from fs.storage.base import ObjectInfo, RangeReader, StoreError, TransferDamaged
from fs.storage.checksums import hash_file
from fs.storage.object_metadata import parse_metadata
from fs.threads import run_in_thread
from fs.types import Attr, InodeNumber
from replicator.cluster.etcd import EtcdError
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.model.records import Record
from replicator.cluster.names.old_versions.previous_copies import MAX_SYNCED, PreviousCopy, goes_on
from replicator.replicas.drafts import Draft
from replicator.replicas.fallback.pieces import Pieces
from replicator.replicas.locations import ReplicaLocations
from replicator.replicas.replica_space import ReplicaSpace

log = logging.getLogger("ckptfs.logs")

HASHED_BYTES_PER_S = 128 << 20  # for one log, on average
MIN_PAUSE_S, MAX_PAUSE_S = 0.5, 20.0
NO_FURTHER_PAUSE = 1 << 63  # above all versions


class LogCopier:
    """Fetches files through *reader*. *drop_blocks* drops the blocks of a partly cached file."""

    def __init__(
        self,
        inodes: Inodes,
        locations: ReplicaLocations,
        reader: RangeReader,
        space: ReplicaSpace,
        drop_blocks: Callable[[int], None],
    ) -> None:
        self._inodes = inodes
        self._index = inodes.index
        self._arena = inodes.open_files.arena
        self._previous = inodes.previous_logs
        self._locations = locations
        self._reader = reader
        self._space = space
        self._drop_blocks = drop_blocks
        self._next_s: dict[InodeNumber, float] = {}
        # large files that fsyncs patch: the last version whose copy has waited for one
        self._patched: OrderedDict[InodeNumber, int] = OrderedDict()
        self._pieces: dict[InodeNumber, tuple[int, Pieces]] = {}  # by the version of the copy
        self._locks: WeakValueDictionary[InodeNumber, trio.Lock] = WeakValueDictionary()

    def lock(self, number: InodeNumber) -> trio.Lock:
        """Returns the lock of a file (inode number). Hold it for `fetch`, `relabel` and `install`."""
        return self._locks.setdefault(number, trio.Lock())

    def pause_s(self, number: InodeNumber) -> float:
        """Returns how long the next copy of a file has to wait."""
        record = self._inodes.cache.published(number) if number in self._patched else None
        if record is not None and record.version > self._patched[number]:
            # the request of its fsync may be on its way
            if goes_on(record) and self._previous.get(number) is not None:
                self._pause(record)
            self._patched[number] = NO_FURTHER_PAUSE
        return max(0.0, self._next_s.get(number, 0.0) - trio.current_time())

    def note_fsync(self, record: Record) -> None:
        """Leaves the next versions of a file to the patches of its fsyncs."""
        if goes_on(record):
            self._pause(record)
        self._patched[record.ino] = record.version
        self._patched.move_to_end(record.ino)
        if len(self._patched) > MAX_SYNCED:
            number, _ = self._patched.popitem(last=False)
            self._pieces.pop(number, None)
            self._next_s.pop(number, None)

    def note_replica(self, record: Record) -> None:
        """Notes that this node has a version, so that the copy of the next one may wait for an fsync again."""
        if record.ino in self._patched:
            self._patched[record.ino] = record.version

    def _pause(self, record: Record) -> None:
        pause_s = min(MAX_PAUSE_S, MIN_PAUSE_S + record.size / HASHED_BYTES_PER_S)
        self._next_s[record.ino] = trio.current_time() + pause_s

    def pieces_of(self, copy: PreviousCopy) -> Pieces:
        """Returns the known checksums of a copy, or of a prefix."""
        version, pieces = self._pieces.get(copy.number, (0, Pieces()))
        return pieces if version == copy.version else Pieces()

    def note_pieces(self, copy: PreviousCopy, pieces: Pieces) -> None:
        if copy.number in self._patched:
            self._pieces[copy.number] = copy.version, pieces

    def is_patched(self, record: Record) -> bool:
        """Returns whether the previous copy of a file may have all bytes of its version."""
        copy = self._previous.get(record.ino)
        return copy is not None and copy.is_synced and copy.size == record.size

    async def confirm(self, attr: Attr) -> bool:
        """Caches a patched copy that has the checksums of its file. Returns False if it has others. Raises FsError."""
        number = self._inodes.ino(attr.ino)
        copy, expected = self._previous.get(number), self._locations.digests(attr.ino, attr.version)
        if copy is None or expected is None:
            return False
        digests = None
        # without the lock, so that no fsync waits for it
        with contextlib.suppress(OSError, EOFError), self._previous.path(copy).open("rb") as file:
            digests, _ = await run_in_thread(hash_file, file.fileno(), copy.size)
        async with self.lock(number):
            now = self._index.attr_by_number(number)
            if self._previous.get(number) != copy or now is None or now.version != attr.version:
                return True  # the copier begins again
            if digests != expected:
                self._pieces.pop(number, None)
                return False
            with _as_fs_error():
                self._previous.rename(copy, verified := copy._replace(version=attr.version))
            self.note_pieces(verified, self.pieces_of(copy))
            return self.install(number)

    async def copy(self, number: InodeNumber) -> None:
        """Copies the current version of a log from another node. Raises FsError."""
        async with self.lock(number):
            if self.install(number):
                return
            source = next(iter(self._locations.replicas(self._inodes.node(number))), None)
            if source is None:
                raise FsError(errno.EIO, "no live node has this version of the log")
            try:
                wanted = PreviousCopy(number, source.version, source.size)
                info = await self.fetch(wanted, source.key)
            except StoreError as error:
                self._locations.failed(source, error)
                raise FsError(errno.EIO, str(error)) from None
            digests = parse_metadata(info.meta, info.size).digests
            if self.install(number) and digests is not None:
                with self._index.transaction():
                    self._locations.set_digests(self._inodes.node(number), source.version, digests)
        now_s = trio.current_time()
        self._next_s = {other: at_s for other, at_s in self._next_s.items() if at_s > now_s}
        self._next_s[number] = now_s + min(MAX_PAUSE_S, source.size / HASHED_BYTES_PER_S)

    async def fetch(self, wanted: PreviousCopy, key: str) -> ObjectInfo:
        """Makes a replica or an object the previous copy *wanted*. Raises StoreError, FsError."""
        info = await run_in_thread(self._reader.head, key, abandon_on_cancel=True)
        wanted, start = wanted._replace(size=info.size), self._previous.get(wanted.number)
        has_checksums = parse_metadata(info.meta, info.size).digests is not None
        if wanted.is_log and start and start.is_log and start.size <= info.size and has_checksums:
            with contextlib.suppress(TransferDamaged):  # the log was overwritten
                await self._build(wanted, start, info)
                self.note_pieces(wanted, self.pieces_of(start))
                return info
        await self._build(wanted, None, info)
        return info

    async def relabel(self, wanted: PreviousCopy) -> None:
        """Makes the previous copy the one that is *wanted*, or creates an empty one. Raises StoreError, FsError."""
        start = self._previous.get(wanted.number)
        if wanted.size != (start.size if start else 0):
            raise StoreError(f"the previous copy of inode {wanted.number} was dropped")
        if start is None or start.is_log or self._previous.is_shared(start):
            await self._build(wanted, start, None)
            return
        with _as_fs_error():
            self._previous.rename(start, wanted)

    async def part_from(self, node: int) -> None:
        """Gives a previous copy its own memory before a node id grows that shares it. Raises FsError.

        That of a log needs none, because only its first bytes count.
        """
        number = self._inodes.ino(node)
        if (copy := self._previous.get(number)) is None or copy.is_log:
            return
        async with self.lock(number):
            if self._previous.get(number) != copy or not self._is_backing_file(copy, node):
                return
            with _as_fs_error(), contextlib.closing(Draft(self._arena, self._space)) as draft:
                async with draft.growing(copy.size, is_optional=True):
                    with self._arena.opened(node, os.O_RDONLY) as fd:
                        await draft.copy_from(fd, copy.size)
                if self._previous.get(number) == copy:
                    self._previous.drop(number)
                    self._previous.put(copy, draft.fd)

    async def _build(
        self, wanted: PreviousCopy, start: PreviousCopy | None, source: ObjectInfo | None
    ) -> None:
        """Creates a previous copy from the bytes of *start* and the rest of *source*."""
        offset = 0 if start is None else start.size
        with _as_fs_error(), contextlib.ExitStack() as stack:
            own_fd = shared_fd = None
            if start is not None and self._previous.is_shared(start):
                shared_fd = os.open(self._previous.path(start), os.O_RDONLY)
                stack.callback(os.close, shared_fd)
            elif start is not None:
                own_fd = os.open(self._previous.path(start), os.O_RDWR)
            draft = stack.enter_context(contextlib.closing(Draft(self._arena, self._space, own_fd)))
            need_bytes = wanted.size - (0 if own_fd is None else offset)
            async with draft.growing(need_bytes, is_optional=not wanted.is_log):
                if shared_fd is not None:
                    await draft.copy_from(shared_fd, offset)
                    if not wanted.is_log and self._previous.get(wanted.number) != start:
                        raise StoreError(f"the previous copy of inode {wanted.number} has changed")
                if source is not None:
                    await self._append(draft, offset, source)
            size = min(
                wanted.size, os.fstat(draft.fd).st_size
            )  # that process may have truncated it
            self._previous.put(wanted._replace(size=size), draft.fd)

    def _is_backing_file(self, copy: PreviousCopy, node: int) -> bool:
        name = str(self._previous.path(copy).relative_to(self._arena.root))
        lstat = self._arena.places.lstat
        return os.path.samestat(lstat(name), lstat(data_name(node)))

    async def _append(self, draft: Draft, start: int, source: ObjectInfo) -> None:
        """Fetches *source* from *start* on, and verifies the whole file. Raises StoreError, OSError."""
        os.ftruncate(draft.fd, source.size)
        await draft.fetch(self._reader, source.key, source.etag, range(start, source.size))
        expected = parse_metadata(source.meta, source.size).digests
        if expected is not None:
            digests, _ = await run_in_thread(hash_file, draft.fd, source.size)
            if digests.blocks != expected.blocks:
                raise TransferDamaged(f"{self._reader.url(source.key)}: wrong checksum")

    def install_fallback(self, number: InodeNumber) -> None:
        """Caches the previous copy that this node has just published. Raises FsError."""
        if (record := self._inodes.cache.published(number)) is not None:
            with self._inodes.transaction(2):
                self._inodes.apply_stored_file(record)
        self.install(number)

    def install(self, number: InodeNumber) -> bool:
        """Caches a file if its previous copy has the current version. Returns whether it is cached. Raises FsError."""
        attr, copy = self._index.attr_by_number(number), self._previous.get(number)
        if attr is None or attr.cached:
            return attr is not None
        if copy is None or (copy.version, copy.size) != (attr.version, attr.size):
            return False
        self._drop_blocks(attr.ino)
        with _as_fs_error():
            self._arena.remove(attr.ino)
            self._previous.link_as_backing_file(copy, attr.ino)
            self._arena.set_times(attr.ino, attr.atime_ns, attr.mtime_ns)
            with self._index.transaction():
                self._index.set_cached(attr.ino, 1, self._arena.stat(attr.ino).st_blocks)
        self._previous.drop(number)
        return True


@contextlib.contextmanager
def retrying_later(action: str) -> Iterator[None]:
    """Logs the error of a step that a poll repeats."""
    try:
        yield
    except (EtcdError, FsError, StoreError) as error:
        log.debug("cannot %s, will retry: %s", action, error)
    except Exception:
        log.exception("cannot %s; retrying", action)


@contextlib.contextmanager
def _as_fs_error() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise FsError(error.errno or errno.EIO, error.strerror or "") from None
