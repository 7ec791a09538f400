"""Reads one version of a file from any copy; retries and falls back to the next copy.

Invariants:
- A temporary failure is retried with growing delays and full jitter until a deadline. After the deadline, or at
  once if a retry cannot help, the read fails with an error that names the object. It never fails with ENOENT, and
  never returns bytes of another version.
- A copy that was missing, replaced or corrupt is read again only after all other copies. A file with several hard
  links has one object for each name, and each of them is a copy.
- A node that is hashing the file has not failed. It gets more time, according to the file's size.
- While a copy is late, a better one is asked too (fs.cache.hedged_request).
- An object may be moved (the file was renamed) or replaced during a read. Each attempt therefore looks up again
  which object holds the version, and accepts only data with the recorded ETag.
"""

import copy
import enum
import errno
import logging
import math
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple, Protocol

import trio

from fs.cache.hedged_request import CopyRequest, Failure, HedgedRequest, RequestSlots
from fs.checkpoints.kinds import LOG, kind_of
from fs.errors import FsError
from fs.metadata.database import Index
from fs.metadata.object_table import StoredObject
from fs.storage.base import (
    ObjectChanged,
    ObjectInfo,
    ObjectMissing,
    RangeReader,
    StoreError,
    StoreRefused,
    TransferDamaged,
)
from fs.storage.checksums import Digests
from fs.storage.directory.attributes import has_grown
from fs.storage.object_metadata import parse_metadata
from fs.storage.piece_tables import REPLICA_PREFIX
from fs.storage.repeats import Repeats
from fs.storage.retry import Backoff, RetryDeadline
from fs.types import Attr

log = logging.getLogger("ckptfs.fetch")

BAD_ATTEMPTS = 3  # minimum reads of missing, replaced or corrupt copies before an error
BAD_WAIT_S = 0.2
MAX_WAIT_S = 5.0
POLL_S = 0.5  # between checks whether a copy still exists, while waiting for the next attempt
MIN_HASHED_BYTES_S = 16 << 20  # of a file that waits behind others on a busy node
HASHING_POLL_S = 0.1  # the node has waited before its answer

_BAD_COPY = (ObjectMissing, ObjectChanged, TransferDamaged)


class CopyRank(enum.IntEnum):
    """How soon a copy is expected to answer. The lowest rank is the best."""

    REPLICA = 0
    STORE = 1
    LATE = 2  # its node is late, or reading it has failed recently


class ReplicaIndex(Protocol):
    """Lists the copies of a file (for example fs.metadata.object_table.ObjectTable).

    *is_store_only*: whether all of them are in the object store, where a renamed file appears under another key.
    """

    is_store_only: bool

    def get(self, key: str) -> StoredObject | None: ...

    def of(self, ino: int) -> list[StoredObject]: ...

    async def look_up(self, inos: Sequence[int]) -> bool:
        """Finds copies that are unknown to this node. Returns False if there may be others."""
        ...

    def is_durable(self, ino: int, version: int) -> bool: ...

    def digests(self, ino: int, version: int) -> Digests | None: ...

    def set_digests(self, ino: int, version: int, digests: Digests) -> None: ...

    def failed(self, found: StoredObject, error: StoreError) -> None: ...


class FoundBlock(NamedTuple):
    """A cached copy that has a block. *is_downloading*: its node does not have the whole file."""

    copy: StoredObject
    is_downloading: bool


class BlockFinder(Protocol):
    """Finds nodes that have cached a block, although they are not in the `ReplicaIndex`."""

    async def name_nodes(
        self, ino: int, version: int, size: int, offset: int, count: int
    ) -> list[str | None]:
        """Returns the node to read from, for the first one or more of *count* blocks. None: no node has them."""
        ...

    async def find(
        self, ino: int, version: int, size: int, offset: int, node: str
    ) -> FoundBlock | None:
        """Returns the copy on a named *node* if it has the block at *offset*, or None to use the `ReplicaIndex`.

        Waits for a limited time for a node that is just downloading the block.
        """
        ...

    async def checksum(self, ino: int, version: int, offset: int, node: str) -> bytes | None:
        """Returns the checksum with which a block has left the store, if *node* knows it."""
        ...


class StillHashing(StoreError):
    """A node is computing the checksums that it was asked for."""


class Unreadable(FsError):
    """The contents cannot be read. *final*: a retry will not help."""

    def __init__(self, message: str, *, final: bool, code: int = errno.EIO) -> None:
        super().__init__(code, message)
        self.final = final
        self._is_reported = False

    def report(self) -> None:
        """Logs that a process gets this error. Background copies do not: their file may just have been deleted."""
        if self.errno == errno.EIO and not self._is_reported:
            self._is_reported = True
            log.error("%s; reads fail with EIO", self.strerror)


class Superseded(Unreadable):
    def __init__(self) -> None:
        super().__init__("the file has been overwritten", final=True, code=errno.ESTALE)


class ReplicaReader:
    """Reads the copies of one version of an inode.

    - *is_clean*: whether all changes of an inode are uploaded.
    - *on_corrupt*: called when a copy returned corrupt data.
    - *rank_of*: the current rank of a copy. None: all copies are in one object store.
    - *may_wait*: False once a job's quorum has died with a node. Then no other copy can become known.
    """

    def __init__(
        self,
        store: RangeReader,
        objects: ReplicaIndex,
        index: Index,
        attr: Attr,
        slots: RequestSlots,
        is_clean: Callable[[int], bool],
        on_corrupt: Callable[[], None],
        rank_of: Callable[[StoredObject], CopyRank] | None,
        may_wait: Callable[[], bool],
    ) -> None:
        self._may_wait = may_wait
        self._store = store
        self._objects = objects
        self._index = index
        self._slots = slots
        self._rank_of = rank_of
        self._is_clean = is_clean
        self._on_corrupt = on_corrupt
        self._ino = attr.ino
        self._version = attr.version
        self._size = attr.size
        self._bad: Counter[str] = Counter()  # how often each copy was missing, replaced or corrupt
        # the copies that answered since the last corrupt block
        self._used: set[StoredObject] = set()
        self._was_corrupt = False
        # by key: whether even a copy of a worse rank is preferred; the readers of all blocks share it
        self._slow: dict[str, bool] = {}
        self._first: tuple[StoredObject, RequestSlots] | None = None

    def for_block(self, first: FoundBlock | None, shared_slots: RequestSlots) -> ReplicaReader:
        """Returns a reader for one block, which remembers the bad copies and those that it has read.

        It tries *first* once before the other copies; within *shared_slots* if that node is downloading the file.
        """
        reader = copy.copy(self)
        reader._bad = Counter()
        reader._used = set()
        if first is not None:
            reader._first = first.copy, shared_slots if first.is_downloading else self._slots
        return reader

    @property
    def used(self) -> Collection[StoredObject]:
        """The copies that have answered since the last corrupt block."""
        return self._used

    def is_current(self) -> bool:
        attr = self._index.attr(self._ino)
        return attr is not None and attr.version == self._version

    def _choose_copy(self) -> StoredObject | None:
        """Returns the copy to read next, or None if no copy is known."""
        copies = self._copies()
        if self._was_corrupt:
            # read all ranges from one copy, so that the checksum shows whether it is good
            copies.sort(key=lambda copy: (self._rank_of(copy) if self._rank_of else 0, copy.key))
        return min(copies, key=lambda copy: self._bad[copy.key], default=None)

    def _copies(self) -> list[StoredObject]:
        return [copy for copy in self._objects.of(self._ino) if copy.version == self._version]

    def better_copy(
        self, running: Collection[StoredObject], asked: Collection[StoredObject]
    ) -> StoredObject | None:
        """Returns a copy that was not *asked* yet, and has a better rank than all that are *running*."""
        rank_of = self._rank_of
        if rank_of is None or (rank := min(map(rank_of, running))) is CopyRank.REPLICA:
            return None
        unused = (copy for copy in self._copies() if copy not in asked and not self._bad[copy.key])
        return next((copy for copy in unused if rank_of(copy) < rank), None)

    def copy_for_run(self) -> StoredObject | None:
        """Returns the copy from which to read many blocks at once. None: each block needs its own attempts."""
        copies = [*(self._first or ())[:1], *self._copies()]
        prompt = (copy for copy in copies if not self.is_late(copy))
        return min(prompt, key=self._order_for_runs, default=None)

    def _order_for_runs(self, found: StoredObject) -> tuple[bool, int, bool]:
        rank = self._rank_of(found) if self._rank_of else 0
        return self._slow.get(found.key, False), rank, found.key in self._slow

    def replace_slow(self, found: StoredObject, *, by_any_rank: bool) -> bool:
        """Lets runs prefer the other copies of the same rank, or of any. Returns whether one is better now."""
        if self._rank_of is None:
            return False
        self._slow[found.key] = by_any_rank or self._slow.get(found.key, False)
        return self._order_for_runs(self.copy_for_run() or found) < self._order_for_runs(found)

    def note_failed_run(self, failure: Failure) -> None:
        """Records that a request for many blocks has failed."""
        found, is_damaged = failure.copy, isinstance(failure.error, TransferDamaged)
        if is_damaged and found.key.startswith(REPLICA_PREFIX):
            # A writer there may have changed the file since the request. Then it refuses the next one.
            self._first = found, self._slots
            return
        level = logging.WARNING if is_damaged else logging.DEBUG
        log.log(level, "%s: %s; retrying", self._store.url(found.key), failure.error)
        self.note_failure(failure)

    def slots_of(self, found: StoredObject) -> tuple[trio.CapacityLimiter, trio.CapacityLimiter]:
        """Returns the limiters of the requests to a copy, and of their threads."""
        return self._slots.of(found), self._slots.threads_of(found)

    def repeats_of(self, found: StoredObject) -> Repeats | None:
        return self._slots.repeats_of(found)

    def is_late(self, found: StoredObject) -> bool:
        return self._rank_of is not None and self._rank_of(found) is CopyRank.LATE

    async def look_up(self) -> bool:
        """Finds copies that are unknown to this node. Returns False if there may be others."""
        return await self._objects.look_up([self._ino])

    def note_failure(self, failure: Failure) -> None:
        """Records that a copy could not be read."""
        self._objects.failed(*failure)
        if isinstance(failure.error, TransferDamaged):
            self._on_corrupt()
        if isinstance(failure.error, _BAD_COPY):
            self._bad[failure.copy.key] += 1

    def are_all_bad(self) -> bool:
        """Returns whether every known copy was missing, replaced or corrupt."""
        found = self._choose_copy()
        return found is not None and self._bad[found.key] > 0

    async def _find_copy(self, deadline_s: float) -> StoredObject:
        """Returns the best copy, and waits for one if there may be copies unknown to this node."""
        while True:
            found = self._choose_copy()
            is_known = found is not None or await self.look_up()
            found = found or self._choose_copy()
            if found is not None:
                return found
            if not self.is_current():
                raise Superseded
            if is_known or trio.current_time() > deadline_s or not self._may_wait():
                message = f"no reachable copy of version {self._version} of inode {self._ino}"
                raise Unreadable(message, final=is_known)
            await trio.sleep(POLL_S)

    async def report_corrupt(self) -> str:
        """Reports that the copies which were read have returned a corrupt block. Returns their URLs.

        If the first attempt read several copies, none counts as bad yet: the next attempt reads only one.
        Raises Superseded if the file has been overwritten: this also changes the bytes of the old version.
        """
        used, self._used = self._used, set()
        self._on_corrupt()
        self._first = None
        if len(used) == 1 or self._was_corrupt:
            for found in used:
                self._bad[found.key] += 1
                self._objects.failed(found, TransferDamaged("wrong bytes"))
        self._was_corrupt = True
        await self.look_up()
        if not self.is_current():
            raise Superseded
        return " or ".join(sorted(self._store.url(found.key) for found in used))

    async def call_with_retries[T](
        self, request: CopyRequest[T], *, timeout_s: float, what: str
    ) -> T:
        """Sends *request* to one copy after the other until it succeeds, and returns the answer.

        Raises Superseded, or Unreadable, for example after `BAD_ATTEMPTS` if all copies are bad.
        *what* describes the request in messages.
        """
        deadline = RetryDeadline(timeout_s)
        hashed_by_s = trio.current_time() + self._size / MIN_HASHED_BYTES_S
        backoff = Backoff()
        bad_attempts = 0
        while True:
            first = self._first
            found, slots = first or (await self._find_copy(deadline.at_s), self._slots)
            hedged = HedgedRequest(request, self, slots)
            outcome = await hedged.run(found, may_hedge=self._rank_of is not None)
            if not isinstance(outcome, Failure):
                self._used.add(outcome.copy)
                return outcome.value
            found, failure = outcome
            if isinstance(failure, StillHashing) and trio.current_time() < hashed_by_s:
                deadline = RetryDeadline(timeout_s)
                await trio.sleep(HASHING_POLL_S)
                continue
            failed = f"{what} {self._store.url(found.key)} failed: {failure}"
            if first:
                self._first = None
                log.info("%s; reading another copy", failed)
                continue
            wait_s = min(backoff.next_s(), MAX_WAIT_S)
            is_final = False
            if isinstance(failure, _BAD_COPY):
                bad_attempts += 1
                wait_s = BAD_WAIT_S
                may_move = self._objects.is_store_only and not self._is_clean(self._ino)
                is_final = bad_attempts >= BAD_ATTEMPTS and self.are_all_bad() and not may_move
            elif isinstance(failure, StoreRefused):
                wait_s = max(wait_s, 1.0)
            if self.better_copy([found], [found]):
                wait_s = 0.0
            if backoff.attempts == 1:
                # a node deletes its copy before the others learn that the file was deleted
                is_usual = isinstance(failure, ObjectMissing) and not self._objects.is_store_only
                log.log(logging.DEBUG if is_usual else logging.WARNING, "%s; retrying", failed)
            deadline.note(failure)
            is_known = await self.look_up()
            if not self.is_current():
                raise Superseded
            if timeout_s == math.inf and not is_known:  # a silent etcd may know a good copy
                is_final, deadline = False, RetryDeadline(timeout_s)
            elif timeout_s == math.inf:
                is_final = is_final and self.are_all_bad()  # it may have named one now
            end_s = trio.current_time() + wait_s
            if is_final or end_s > deadline.at_s or (wait_s and not self._may_wait()):
                raise Unreadable(failed, final=is_final)
            # a node with a copy may die during the wait, and no event reports that
            while self._choose_copy() and trio.current_time() < end_s:  # noqa: ASYNC110
                await trio.sleep_until(min(trio.current_time() + POLL_S, end_s))

    async def digests(self, timeout_s: float) -> Digests | None:
        """Returns the checksums of this version from the index, or else from the object's metadata."""
        known = self._objects.digests(self._ino, self._version)
        if known is not None:
            return known
        info = await self.call_with_retries(
            CopyRequest(self._head), timeout_s=timeout_s, what="getting metadata of"
        )
        digests = parse_metadata(info.meta, info.size).digests
        if digests is not None:
            with self._index.transaction():
                self._objects.set_digests(self._ino, self._version, digests)
        return digests

    def _head(self, found: StoredObject) -> ObjectInfo:
        info = self._store.head(found.key)
        is_same = (info.etag, info.size) == (found.etag, found.size)
        if not is_same and not (kind_of(found.key) is LOG and has_grown(found.etag, info.etag)):
            raise ObjectChanged(
                f"{self._store.url(found.key)}: has been replaced by another program"
            )
        return info
