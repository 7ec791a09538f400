"""Copies files of other nodes to this one.

Invariants:
- A node learns from its inbox in etcd which files it stores or is to store. A note there is the latest record of a
  file, so a node that was offline has missed nothing. The node deletes the note when it has stored or deleted the file.
- A copy counts only when it is complete, verified and published in etcd. It then stays until the file changes, or until
  this node needs the space (replicator.replicas.replica_space).
- Small files of one node are copied together (replicator.replicas.small_copies). During a burst, notes wait a
  moment for others, unless an fsync may wait for their copies.
- A file waits only behind files of a similar size.
- New files go before repairs. A failed copy is retried with growing delays, and delays no other copy.
"""

import contextlib
import itertools
import logging
from collections.abc import Callable, Iterator
from typing import Protocol

import trio
from trio.lowlevel import ParkingLot

from fs.cache.downloads.fetcher import Fetcher
from fs.cache.replica_reader import HASHING_POLL_S, MIN_HASHED_BYTES_S, StillHashing
from fs.errors import FsError
from fs.storage.base import StoreError
from fs.storage.checksums import Digests
from fs.storage.retry import Backoff
from fs.storage.size_classes import BySize
from fs.threads import Signal, in_slices, run_in_thread
from fs.types import Attr, InodeNumber
from replicator.cluster.etcd import RETRY_S, EtcdError, Kv, Txn, follow
from replicator.cluster.gathering import LARGE_TOKENS, Gathering
from replicator.cluster.names.cluster_metadata import ClusterMetadata, is_large_file
from replicator.cluster.names.model.records import (
    Record,
    copy_key,
    decode,
    encode,
    inbox_key,
    where_key,
)
from replicator.cluster.schema import BadRecord
from replicator.cluster.transport.messages import MAX_SMALL_FILES
from replicator.cluster.transport.peer_client import PeerClient, PeerKey
from replicator.replicas.copy_queue import MIN_COPIES, NEW, REPAIR, CopyJob, CopyQueue
from replicator.replicas.locations import FILES_PER_READ, ReplicaLocations
from replicator.replicas.replica_space import ReplicaSpace
from replicator.replicas.small_copies import SmallCopies, is_small
from replicator.save_pause import PAUSE_S

log = logging.getLogger("ckptfs.copies")

MAX_RETRY_S = 30.0
HOPELESS_ATTEMPTS = 8  # their delays add up to about 25 s
NOTES_PER_TXN = 40
LATE_NOTES_S = 30.0  # after a partition, a watch that has outlasted it brings the old notes
REPAIR_WAIT_S = 1.0  # publish new copies of a dead node's files together: no fsync waits for them


class CopyPostponed(Exception):
    """A file cannot be copied now; the message says why."""


class LogCopies(Protocol):
    """Copies growing logs (replicator.replicas.fallback.copying), by inode number."""

    def pause_s(self, number: InodeNumber) -> float:
        """Returns how long the next copy of a file has to wait."""

    def note_replica(self, record: Record) -> None:
        """Notes that this node has a version."""

    def is_patched(self, record: Record) -> bool:
        """Returns whether the previous copy of a file may have all bytes of its version."""

    async def confirm(self, attr: Attr) -> bool:
        """Caches such a copy. Returns False if it has other bytes. Raises FsError."""

    async def copy(self, number: InodeNumber) -> None:
        """Copies the current version of a log from another node. Raises FsError."""


class ReplicaCopier:
    """Fetches the files that this node is to store, and publishes its copies in etcd.

    *turn* returns an event if a file has to wait for the copy of a more important one.
    *logs* copies logs; without it, they are copied like other files.
    *may_fsync_wait* returns whether any rule makes fsync(2) wait for replicas.
    *transfers*: the number of concurrent downloads, which grows with the cores.
    *has_lapsed* returns whether this node's lease has ended in the last seconds.
    """

    def __init__(
        self,
        metadata: ClusterMetadata,
        locations: ReplicaLocations,
        fetcher: Fetcher,
        peers: PeerClient,
        space: ReplicaSpace,
        logs: LogCopies | None = None,
        turn: Callable[[Record], trio.Event | None] = lambda record: None,
        may_fsync_wait: Callable[[], bool] = lambda: True,
        transfers: int = 0,
        has_lapsed: Callable[[float], bool] = lambda within_s: False,
    ) -> None:
        copies = max(MIN_COPIES, transfers // 2)
        self._hash_waits = 0
        self._describing = BySize(lambda size: trio.CapacityLimiter(copies))
        self._may_fsync_wait = may_fsync_wait
        self._gathering = Gathering(is_large_file, LARGE_TOKENS)
        self._small_copies = SmallCopies(metadata.index, locations, fetcher, peers, space)
        self._turn = turn
        self._has_lapsed = has_lapsed
        self._etcd = metadata.etcd
        self._index = metadata.index
        self._metadata = metadata
        self._locations = locations
        self._me = metadata.me
        self._fetcher = fetcher
        self._peers = peers
        self._space = space
        self._logs = logs
        self._notes: dict[InodeNumber, tuple[Record, int]] = {}  # with the revision
        self._done: dict[InodeNumber, int] = {}  # completed notes: inode numbers and revisions
        self._publish_now = trio.Event()
        self._queues = BySize(lambda size: CopyQueue(copies))
        self._queued: dict[InodeNumber, None] = {}
        self._has_waited: set[InodeNumber] = set()
        self._lost: set[InodeNumber] = set()  # queued, but they wait for a node to return: no lag
        self._idle = ParkingLot()
        self._locating = trio.Lock()
        self._backoffs: dict[InodeNumber, Backoff] = {}
        self._retry_pauses: dict[InodeNumber, trio.CancelScope] = {}
        self._delayed: set[InodeNumber] = set()  # queued, but they wait for a time or their turn
        self._changed = Signal()
        self.copied_files = 0

    def members_changed(self) -> None:
        """Retries failed copies now: another node may have the files."""
        for pause in self._retry_pauses.values():
            pause.cancel()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._start_jobs)
            nursery.start_soon(self._publish_copies)
            await follow(self._etcd, inbox_key(self._me.arena), self._on_notes, 0, self._gather)

    # for an fsync on another node

    async def await_note(self, number: InodeNumber, version: int) -> Record | None:
        """Returns the record of a file as soon as this node is to store *version* or a later one; None if it is not."""
        with self._gathering.hurrying(), trio.move_on_after(RETRY_S):
            while True:
                record = self._metadata.cache.published(number)
                is_new = record is not None and record.version >= version
                if is_new and (number in self._queued or self._stored_version(number)):
                    return record
                await self._changed.next.wait()
        return None

    async def await_attempt(self, number: InodeNumber) -> None:
        """Returns when the copy of a file has ended, is delayed, or has failed in an attempt that began after the call.

        The writer refuses an earlier attempt if etcd has told this node of the version first.
        """
        await self._await_rest(number)
        if (pause := self._retry_pauses.get(number)) is not None:
            pause.cancel()
            while self._retry_pauses.get(number) is pause:
                await self._changed.next.wait()
            await self._await_rest(number)

    async def _await_rest(self, number: InodeNumber) -> None:
        while number in self._queued and number not in self._delayed:
            await self._changed.next.wait()

    @contextlib.contextmanager
    def _delaying(self, number: InodeNumber) -> Iterator[None]:
        self._delayed.add(number)
        self._changed.send()
        try:
            yield
        finally:
            self._delayed.discard(number)

    # the inbox

    async def _on_notes(self, kvs: list[Kv], snapshot_revision: int) -> None:
        records = []
        async for kv in in_slices(kvs):
            if kv.value is None:
                continue
            try:
                record = decode(b"inbox/", kv.value)
            except BadRecord as error:
                log.error("%s", error)
                continue
            records.append((record, kv.revision))
        with contextlib.suppress(EtcdError):
            await self._metadata.catalog.read_old_names(
                record.ino for record, _ in records if not record.links
            )
            for record, _ in records:
                if record.is_log and record.links and self._me.arena not in record.holders:
                    # the copy here may be needed until the new holders have theirs
                    await self._metadata.catalog.read_inode(record.ino)
                elif record.is_fallback and record.links:
                    # the copy here may be newer; the second read reports the file with its path
                    await self._metadata.catalog.read_path(record.ino)
                    await self._metadata.catalog.read_inode(record.ino)
        async for record, revision in in_slices(records):
            self._apply_note(record, revision, REPAIR if snapshot_revision else NEW)

    async def _gather(self, arrived: list[Kv], poll: Callable[[], list[Kv]]) -> None:
        if not self._may_fsync_wait():
            await self._gathering.gather(arrived, poll)

    def _apply_note(self, record: Record, revision: int, urgency: int) -> None:
        """Applies the current record of a file that this node is to store, and queues a copy if necessary."""
        metadata = self._metadata
        known = metadata.cache.published(record.ino)
        is_waiting = metadata.cache.has_changed_inode(record.ino)
        was_away = urgency == REPAIR or self._has_lapsed(LATE_NOTES_S)
        if not is_waiting and (known is None or known.version <= record.version):
            metadata.inodes.superseding.note_message(record)
            with metadata.inodes.transaction(2):
                if not record.links:
                    metadata.inodes.delete(record.ino)
                elif self._me.arena in record.holders:
                    metadata.inodes.apply_stored_file(record)
                elif self._has_useless_copy(record, was_away=was_away):
                    metadata.inodes.delete(record.ino)
                metadata.cache.note(record, revision)
        self._notes[record.ino] = record, revision
        if record.links and self._me.arena in record.holders:
            self.check_file(record.ino, urgency)
        else:
            self._complete_note(record.ino)

    def _has_useless_copy(self, record: Record, *, was_away: bool) -> bool:
        """Returns whether a copy without a name is older, or was replaced while this node *was_away*.

        Nobody would tell this node of the deletion.
        """
        attr = self._index.attr_by_number(record.ino)
        if attr is None or attr.version > record.version or record.is_log:
            return False
        has_writer = record.writer in record.holders and record.writer in self._locations.arenas()
        if attr.version == record.version and not (was_away and has_writer):
            return False
        return not (self._index.names(attr.ino) or self._metadata.open_files.is_open(attr.ino))

    def _complete_note(self, number: InodeNumber) -> None:
        """Marks the note about a file as completed."""
        if number in self._notes:
            record, self._done[number] = self._notes.pop(number)
            if record.writer in self._locations.arenas():  # an fsync there may wait
                self._publish_now.set()

    async def _publish_copies(self) -> None:
        """Deletes completed notes and publishes complete copies, many at a time."""
        while True:
            with trio.move_on_after(REPAIR_WAIT_S):
                await self._publish_now.wait()
            self._publish_now = trio.Event()
            try:
                while part := dict(itertools.islice(self._done.items(), NOTES_PER_TXN)):
                    if not await self._publish_together(part):
                        for number, revision in part.items():  # one of the notes has been replaced
                            await self._publish_together({number: revision})
            except EtcdError as error:
                log.debug("cannot publish copies: %s", error)
                await trio.sleep(RETRY_S)

    async def _publish_together(self, part: dict[InodeNumber, int]) -> bool:
        """Handles several completed notes in one transaction. Returns False if they must be handled one by one."""
        txn, copies = Txn(), {}
        for number, revision in part.items():
            note = inbox_key(self._me.arena, number)
            if revision:
                txn.require_revision(note, revision).delete(note)
            version = self._stored_version(number)
            copy = copy_key(number, self._me.arena)
            if version:
                copies[number] = version
                txn.require_present(where_key(number))
                txn.put(copy, encode(version))
            else:
                txn.delete(copy)
        if not (await self._etcd.txn(txn)).succeeded:
            if len(part) > 1:
                return False
            copies = {}  # the file has been deleted or rewritten, and another note says so
        with self._index.transaction():
            for number, version in copies.items():
                self._locations.note_copy(number, self._me.arena, version)
        self.copied_files += len(copies)
        for number, revision in part.items():
            if self._done.get(number) == revision:
                del self._done[number]
        return True

    def _stored_version(self, number: InodeNumber) -> int:
        """Returns the version of a file that this node stores as one of its holders; 0: none."""
        record = self._metadata.cache.published(number)
        attr = self._index.attr_by_number(number)
        if record is None or attr is None or not attr.cached or not record.links:
            return 0
        is_holder = self._me.arena in record.holders and attr.version == record.version
        return record.version if is_holder else 0

    def publish_again(self) -> None:
        """Publishes all copies again, because etcd may have lost them."""
        for record in self._metadata.cache.stored():
            if record.writer != self._me.arena:
                self._notes.setdefault(record.ino, (record, 0))
                self._complete_note(record.ino)

    # fetching

    def check_file(self, number: InodeNumber, urgency: int = NEW) -> None:
        """Queues a file (inode number) if this node is to store it and has no copy."""
        self._changed.send()
        if number in self._queued:
            return
        record = self._metadata.cache.published(number)
        attr = self._index.attr_by_number(number)
        if record is None or attr is None or self._me.arena not in record.holders:
            self._complete_note(number)
            return
        is_complete = attr.cached and attr.version == record.version
        if is_complete and self._logs is not None:
            self._logs.note_replica(record)
        if is_complete and record.size and record.writer != self._me.arena and not record.is_log:
            self._metadata.inodes.previous_logs.drop(number)
        if is_complete and self._me.arena not in self._locations.copies(record):
            self._notes.setdefault(number, (record, 0))
        if is_complete or not self._is_wanted(record):
            self._complete_note(number)
            return
        self._queued[number] = None
        owner = self._locations.arenas().get(record.writer, "")
        is_shared = bool(owner) and is_small(record) and number not in self._backoffs
        self._add(CopyJob(number, owner, urgency, is_shared, record.size))

    def _add(self, job: CopyJob) -> None:
        self._queues.of(job.size_bytes).add(job)
        self._idle.unpark_all()

    def _is_wanted(self, record: Record) -> bool:
        """Returns whether to copy a file. If only the object store has it, readers fetch it from there."""
        ino = self._metadata.inodes.node(record.ino)
        is_uploaded = self._locations.is_uploaded(ino, record.version)
        return not is_uploaded or bool(self._locations.live_copies(record))

    @property
    def waiting_files(self) -> int:
        return len(self._queued.keys() - self._lost)

    def waiting(self) -> list[InodeNumber]:
        return list(self._queued)

    def waiting_bytes(self) -> int:
        attrs = (self._index.attr_by_number(each) for each in self._queued.keys() - self._lost)
        return sum(attr.size for attr in attrs if attr is not None)

    def progress_towards(self, number: InodeNumber) -> int | None:
        """Returns a counter that grows while the queue advances. None: the file is not in it, or keeps failing."""
        backoff = self._backoffs.get(number)
        if number not in self._queued or (backoff and backoff.attempts >= HOPELESS_ATTEMPTS):
            return None
        return self._peers.received_bytes + self._fetcher.fetched_bytes + self._hash_waits

    async def _start_jobs(self) -> None:
        while True:
            for queue in self._queues:
                while (job := queue.take()) is not None:
                    others = queue.take_along(job, MAX_SMALL_FILES - 1) if job.is_small else []
                    self._nursery.start_soon(self._work, queue, job, others)
            await self._idle.park()

    async def _work(self, queue: CopyQueue, job: CopyJob, others: list[CopyJob]) -> None:
        try:
            await (self._copy_together([job, *others]) if job.is_small else self._copy(job))
        finally:
            queue.done(job)
        self._idle.unpark_all()

    async def _copy_together(self, jobs: list[CopyJob]) -> None:
        """Copies small files of one owner. Queues the files again that are to be copied alone."""
        owner = jobs[0].owner
        records = filter(None, (self._metadata.cache.published(job.ino) for job in jobs))
        due = [record for record in records if is_small(record) and self._turn(record) is None]
        try:
            if due:
                await self._small_copies.copy(owner, due)
        except Exception:
            log.exception("cannot copy small files from node %s", owner)
        for job in jobs:
            if self._stored_version(job.ino):
                del self._queued[job.ino]
                self.check_file(job.ino)  # confirms the copy
            else:
                self._add(job._replace(is_small=False))

    async def _queue_after(self, job: CopyJob, turn: trio.Event) -> None:
        with trio.move_on_after(MAX_RETRY_S), self._delaying(job.ino):
            await turn.wait()
        self._has_waited.add(job.ino)
        self._add(job)

    async def _queue_later(self, job: CopyJob, pause_s: float) -> None:
        with self._delaying(job.ino):
            await trio.sleep(pause_s)
        del self._queued[job.ino]
        self.check_file(job.ino, job.urgency)

    async def _copy(self, job: CopyJob) -> None:
        record = self._metadata.cache.published(job.ino)
        if (
            job.ino not in self._has_waited
            and record is not None
            and (turn := self._turn(record)) is not None
        ):
            self._nursery.start_soon(self._queue_after, job, turn)
            return
        self._has_waited.discard(job.ino)
        if self._logs is not None and (pause_s := self._logs.pause_s(job.ino)):
            self._nursery.start_soon(self._queue_later, job, pause_s)
            return
        try:
            await self._fetch_file(job.ino)
        except Exception as error:
            if not isinstance(error, FsError | EtcdError | CopyPostponed):
                log.exception("cannot copy inode %d", job.ino)
            self._nursery.start_soon(self._retry_later, job, error)
            return
        self._backoffs.pop(job.ino, None)
        del self._queued[job.ino]
        self.check_file(job.ino)  # confirm the copy, unless the file has changed meanwhile

    async def _fetch_file(self, number: InodeNumber) -> None:
        """Downloads a file into the cache. Raises FsError, CopyPostponed, EtcdError."""
        self._lost.discard(number)
        ino = self._metadata.inodes.node(number)
        attr, record = self._index.attr(ino), self._locations.record(ino)
        if attr is None or record is None:
            return
        if attr.cached:
            if attr.version != record.version:
                raise CopyPostponed("this node has another version, which is being written")
            return
        if self._has_no_known_copy(number):
            async with self._locating:
                if self._has_no_known_copy(number):  # another task may have looked it up meanwhile
                    others = filter(self._has_no_known_copy, self._queued)
                    together = {number, *itertools.islice(others, FILES_PER_READ - 1)}
                    await self._locations.refresh(together)
        if not self._is_wanted(record):
            return  # readers fetch it from the object store
        if self._logs is not None and self._logs.is_patched(record):
            await self._load_digests(ino, attr.version)
            if await self._logs.confirm(attr):
                return
        if record.is_log and record.size and self._logs is not None:
            await self._logs.copy(number)
            return
        if record.size and self._has_no_known_copy(number):
            self._lost.add(number)
            raise CopyPostponed("no live node has it")
        await self._load_digests(ino, attr.version)
        if not await self._space.reserve(ino, attr.size):
            raise CopyPostponed("not enough free memory on this node")
        try:
            await self._fetcher.ensure_cached(ino)
        finally:
            self._space.release(ino)

    def _has_no_known_copy(self, number: InodeNumber) -> bool:
        record = self._metadata.cache.published(number)
        return record is not None and not self._locations.live_copies(record)

    async def _load_digests(self, ino: int, version: int) -> None:
        """Asks another node for the checksums of a file, unless they are known.

        Raises CopyPostponed if that node is writing the file or does not answer: fetching would block other copies.
        """
        replicas = self._locations.replicas(ino)
        if not replicas or self._locations.digests(ino, version) is not None:
            return
        best = replicas[0]
        try:
            digests = await self._describe(PeerKey.parse(best.key), best.size)
        except StoreError as error:
            self._locations.failed(best, error)
            raise CopyPostponed(str(error)) from None
        if best.version == version:
            with self._index.transaction():
                self._locations.set_digests(ino, version, digests)

    async def _describe(self, key: PeerKey, size_bytes: int) -> Digests:
        """Returns the checksums of a replica, and waits while its node computes them. Raises StoreError."""
        deadline_s = trio.current_time() + PAUSE_S + size_bytes / MIN_HASHED_BYTES_S
        limiter = self._describing.of(size_bytes)
        while True:
            try:
                return await run_in_thread(
                    self._peers.describe, key, limiter=limiter, abandon_on_cancel=True
                )
            except StillHashing:
                if trio.current_time() > deadline_s:
                    raise
            self._hash_waits += 1
            await trio.sleep(HASHING_POLL_S)

    async def _retry_later(self, job: CopyJob, error: Exception) -> None:
        backoff = self._backoffs.setdefault(job.ino, Backoff())
        wait_s = min(backoff.next_s(), MAX_RETRY_S)
        if backoff.attempts in (3, 10):
            log.warning("cannot copy inode %d to this node, will retry: %s", job.ino, error)
        with trio.move_on_after(wait_s) as self._retry_pauses[job.ino], self._delaying(job.ino):
            await trio.sleep_forever()
        del self._queued[job.ino], self._retry_pauses[job.ino]
        self.check_file(job.ino, job.urgency)
        if job.ino not in self._queued:
            del self._backoffs[job.ino]
            self._lost.discard(job.ino)
