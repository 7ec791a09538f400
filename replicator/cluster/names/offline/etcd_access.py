"""Tracks whether etcd is reachable, and executes changes there or on this node.

Invariants:
- While etcd is unreachable, changes are made on this node only, and settled afterwards (settling.py). A job
  waits instead (replicator.cluster.names.hard_mount).
- A name of which nothing is known is an error, never a missing file. Before a directory is first used, other nodes
  are asked for its names (replicator.cluster.names.peer_names). A name that only the object store shows is an error
  too.
- Programs take such an error for a missing file. So in a cluster that heals itself, the lookup waits for that.
- So does a mkdir, unless this node is alone. Otherwise each rank would make its own directory for a save, and the
  rank that renames or deletes it would miss the files of the others.
"""

import contextlib
import errno
import logging
import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

import trio

from fs.errors import FsError
from fs.types import InodeNumber, Op
from replicator.cluster.etcd import EtcdError, NoAnswer, OutOfSpace, Unavailable
from replicator.cluster.names.inodes import Inodes
from replicator.cluster.names.listings import Listings
from replicator.cluster.names.records import (
    Unknown,
    View,
)
from replicator.cluster.names.transactions import NO_OP, Transactions

log = logging.getLogger("ckptfs.cluster")

RETRY_S = 0.2
MAX_LISTING_AGE_S = 150.0  # a missing name may exist if the listing is older
MAX_REMEMBERED = 100_000
DOUBT_WAIT_S = (
    10.0  # for etcd, if the elected node is unreachable too: such an outage is rarely short
)


class PeerListings(Protocol):
    """Other nodes, which know names while etcd is unreachable."""

    async def read(self, directory: InodeNumber) -> set[bytes]:
        """Learns the names in a directory from them. Returns further names that it may have."""

    async def are_silent(self) -> bool:
        """Returns whether none of them answers."""


class Outages(NamedTuple):
    """*healing_s*: after this time, an outage has ended by itself; 0: it needs a person.

    *why_replaced*: returns why this node's outage will not end, or "".
    """

    healing_s: float = 0.0
    why_replaced: Callable[[], str] = str


@dataclass(slots=True)
class _Inquiry:
    """The question for the names of one directory. *doubted*: names that may exist, but that no node knows."""

    done: trio.Event = field(default_factory=trio.Event)
    doubted: set[bytes] = field(default_factory=set)


class EtcdAccess:
    """A node's access to the names in etcd."""

    def __init__(
        self,
        transactions: Transactions,
        inodes: Inodes,
        read_timeout_s: float,
        peers: PeerListings | None,
        outages: Outages,
    ) -> None:
        self._outages = outages
        self._healed_s = -math.inf  # until then, a mkdir waits for the end of this outage
        self._transactions = transactions
        self._inodes = inodes
        self.listings = Listings(inodes)
        self._cache = inodes.cache
        self._index = inodes.index
        self._read_timeout_s = read_timeout_s
        self._peers = peers
        self._asked: dict[InodeNumber, _Inquiry] = {}  # directories, during this outage
        self._pause: trio.Event | None = None  # set when changes may be made here again
        self.is_offline = len(self._cache) > 0
        self.went_offline = trio.Event()

    def go_offline(self, error: Exception) -> None:
        """Makes changes only on this node from now on, because etcd is unreachable or full."""
        if self._is_awaited(error):
            return
        if not self.is_offline:
            state = "out of space" if isinstance(error, OutOfSpace) else "unreachable"
            log.error("etcd is %s; changes stay on this node until it is back: %s", state, error)
            self.is_offline = True
            if not isinstance(error, OutOfSpace):
                self._healed_s = trio.current_time() + self._outages.healing_s
            with self._index.transaction():
                self._cache.forget_listings(MAX_LISTING_AGE_S)
        self.went_offline.set()

    def _is_awaited(self, error: Exception) -> bool:
        return self._transactions.may_wait is not None and isinstance(error, NoAnswer)

    def go_online(self) -> None:
        """Uses etcd again after an outage."""
        self.is_offline = False
        self.went_offline = trio.Event()
        self._asked.clear()
        self._healed_s = -math.inf

    @contextlib.contextmanager
    def pausing_changes(self) -> Iterator[None]:
        """Makes changes that would stay on this node wait until the block ends."""
        self._pause = pause = trio.Event()
        try:
            yield
        finally:
            self._pause = None
            pause.set()

    async def wait_online(self) -> None:
        """Returns when changes go to etcd again, or after the timeout of reads."""
        with trio.move_on_after(self._read_timeout_s):
            await self._transactions.claimed.wait()
            while self.is_offline:  # noqa: ASYNC110
                await trio.sleep(RETRY_S)

    async def read_from_peers(self, directory: InodeNumber) -> set[bytes]:
        """Brings the names of a directory up to the beginning of the outage. Returns further names that it may have."""
        while self._peers is not None and self.is_offline:
            inquiry = self._asked.get(directory)
            if inquiry is None:
                if len(self._asked) >= MAX_REMEMBERED:
                    self._asked.clear()
                inquiry = self._asked[directory] = _Inquiry()
                try:
                    inquiry.doubted = await self._peers.read(directory)
                except BaseException:
                    self._asked.pop(directory, None)
                    raise
                finally:
                    inquiry.done.set()
            if inquiry.done.is_set():
                return inquiry.doubted
            await inquiry.done.wait()  # if its caller is cancelled, this one asks
        return set()

    @contextlib.contextmanager
    def noticing_outage(self) -> Iterator[None]:
        """Leaves the block if etcd is unreachable, and continues without it. In a job, raises FsError EIO."""
        try:
            yield
        except Unavailable as error:
            if self._is_awaited(error):
                log.warning("%s; a call gets EIO", error)
                raise FsError(errno.EIO, str(error)) from None
            self.go_offline(error)

    async def wait_for(self, keys: Iterable[bytes], timeout_s: float = math.inf) -> None:
        """Reads keys that are not cached. Raises FsError EIO after *timeout_s*, but outlasts a healing."""
        wanted, timeout_s = list(keys), min(timeout_s, self._read_timeout_s)
        deadline_s = trio.current_time() + max(timeout_s, self._outages.healing_s)
        while True:
            try:
                await self.listings.learn(await self._transactions.read(wanted, lists=True))
                return
            except EtcdError as error:
                if trio.current_time() > deadline_s:
                    names = ", ".join(repr(key[22:]) for key in wanted if key[22:])
                    log.warning(
                        "etcd is unreachable, and %s may exist: EIO", names or "other names"
                    )
                    raise FsError(errno.EIO, str(error)) from None
            await trio.sleep(RETRY_S)

    async def _await_healing(self) -> None:
        """Returns when the outage has ended or should have, or if no other node can make changes beside this one."""
        if self._peers is None or await self._peers.are_silent():
            self._healed_s = -math.inf
        while trio.current_time() < self._healed_s:  # noqa: ASYNC110
            await trio.sleep(RETRY_S)

    async def change[T](
        self, decide: Callable[[View], T], op: Op = NO_OP, *, is_mkdir: bool = False
    ) -> T:
        """Executes a change in etcd or, while it is unreachable, on this node."""
        while True:
            if not self.is_offline:
                with self.noticing_outage():
                    return await self._transactions.change(self._inodes, decide, op)
                # the change may have been executed; settling finds that out
            if problem := self._outages.why_replaced():
                raise FsError(errno.EIO, problem)
            if is_mkdir and trio.current_time() < self._healed_s:
                await self._await_healing()
                continue
            if self._pause is not None:
                await self._pause.wait()
                continue
            view = View(self._inodes.get)
            try:
                result = decide(view)
                view.need(*view.empty)
            except Unknown as error:
                await self.wait_for(error.keys)  # meanwhile etcd may have come back
                continue
            if view.writes:
                self._inodes.applied(view, 0, op)
            return result
