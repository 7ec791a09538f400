"""Lets a node that alone opens a log again and again, as TensorBoard does for each value, do so without etcd.

With the *right* to a log, the node looks up its name in the cache, and publishes its closes up to a second later
(fs.posix.writing). The right is a mark in the log's record, and a key for each directory above it. Another node
recalls it before it shows the log to a program, changes it, or moves such a directory
(replicator.cluster.names.requests.log_recalls).

Invariants:
- A node uses a right only after etcd has the mark, and only under the lease with which it got it.
- It removes the mark only after it has stopped using the right, has published all closes, and the kernel's cache of the
  path has expired.
- The index has a note of each right that etcd may have, so the next worker gives it up.
"""

import contextlib
import logging
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

import msgspec
import trio

from fs.fuse.hot_directories import KERNEL_S, TICK_S
from fs.threads import for_each
from fs.types import ROOT_NUMBER, InodeNumber
from replicator.cluster.etcd import Etcd, EtcdError, Kv, follow
from replicator.cluster.membership import Membership
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.model.content_versions import age_s, arena_of
from replicator.cluster.names.model.records import Place, Record, View, name_key, replace, right_key
from replicator.cluster.names.model.version_origins import RIGHT_BIT
from replicator.cluster.names.requests.log_recalls import LOGS_AT_ONCE
from replicator.cluster.names.requests.transactions import Transactions
from replicator.cluster.schema import decode, recall_key

log = logging.getLogger("ckptfs.cluster")

NOTE = "log_right/"
KEEP_S = 5.0  # two appends within this time earn the right, and this long without one ends it
MIN_REST_S, MAX_REST_S = 0.1, 60.0  # no new right follows a recall for this long
REVIEW_S = 0.25
MAX_RIGHTS, MAX_DEPTH = 256, 32


class LateCloses(Protocol):
    """The closes that a right has left unpublished (fs.posix.writing.Writing)."""

    async def publish_closed(self) -> None: ...

    def is_closing(self, ino: int) -> bool: ...


class Paths(Protocol):
    """The cached attributes of directories (replicator.cluster.names.lookup.name_reader.NameReader)."""

    async def renew_path(self, ino: InodeNumber) -> None: ...


@dataclass(eq=False)
class _Right:
    """The right to the log with the node id *node*. *term*: see `LogRights._term`; None until it is granted."""

    node: int
    number: InodeNumber
    directories: list[InodeNumber] = field(default_factory=list)
    term: tuple[int, int] | None = None
    used_s: float = -math.inf
    rest_s: float = 0.0  # that a recall has asked for
    is_ending: bool = False


class LogRights:
    """The rights of this node. *settled_ns* returns since when etcd has had all its changes; 0: it is offline."""

    def __init__(
        self,
        transactions: Transactions,
        inodes: Inodes,
        membership: Membership,
        settled_ns: Callable[[], int],
    ) -> None:
        self._transactions = transactions
        self._inodes = inodes
        self._cache = inodes.cache
        self._index = inodes.index
        self._arena = inodes.me.arena
        self._membership = membership
        self._settled_ns = settled_ns
        self._rights: dict[InodeNumber, _Right] = {}
        self._rests_until_s = -math.inf
        self._waits = 0
        self._cached_until_s = -math.inf  # by the kernel
        self._has_work = trio.Event()
        notes = self._index.db.execute("SELECT value FROM note WHERE key GLOB ?", (NOTE + "*",))
        for (value,) in notes:
            node, number, directories = msgspec.msgpack.decode(value)
            self._rights[number] = _Right(node, number, directories, is_ending=True)

    def logs(self) -> set[int]:
        """Returns the node ids to which this node may have a right."""
        return {right.node for right in self._rights.values()}

    def may_hold(self, number: InodeNumber) -> bool:
        """Returns whether other nodes may wait for this one to give up the right to a log."""
        return number in self._rights

    def is_held(self, node: int) -> bool:
        """Returns whether this node can use the right to a log now."""
        right = self._rights.get(self._inodes.ino(node)) if self._rights else None
        return right is not None and right.node == node and self._is_usable(right)

    def unchanged_s(self, node: int) -> float:
        """Returns how long the kernel may cache the name of a log with a right, or of a directory above one."""
        number = self._inodes.ino(node) if self._rights else None
        rights = (
            each
            for each in self._rights.values()
            if each.node == node or number in each.directories
        )
        if not any(map(self._is_usable, rights)):
            return 0.0
        self._cached_until_s = trio.current_time() + KERNEL_S + TICK_S
        return KERNEL_S

    def is_held_elsewhere(self, node: int) -> bool:
        """Returns whether another node may have closed lines of a log that this one does not know."""
        record = self._cache.published(self._inodes.ino(node))
        holder = 0 if record is None else record.right_holder
        return holder != self._arena and holder in self._membership.arenas

    def note_append(self, node: int) -> bool:
        """Notes the close of a log that was only appended to. Returns whether that may be published later."""
        number = self._inodes.ino(node)
        if (right := self._rights.get(number)) is not None:
            right.used_s = trio.current_time()
            return self.is_held(node)
        if self._is_worth_taking(self._cache.published(number)):
            self._rights[number] = _Right(node, number, used_s=trio.current_time())
            self._has_work.set()
        return False

    def _is_worth_taking(self, record: Record | None) -> bool:
        if record is None or not record.size or not self._is_own_log(record):
            return False
        if len(self._rights) >= MAX_RIGHTS or trio.current_time() < self._rests_until_s:
            return False
        return age_s(record.version) < KEEP_S and self._may_have_rights()

    def _is_own_log(self, record: Record) -> bool:
        return record.is_log and record.links == 1 and arena_of(record.version) == self._arena

    def _term(self) -> tuple[int, int] | None:
        """Returns what changes if other nodes may have taken this one for dead, or etcd may have lost a mark."""
        membership, settled_ns = self._membership, self._settled_ns()
        is_member = membership.has_valid_lease and self._inodes.me.name in membership.members
        return (membership.lease, settled_ns) if is_member and settled_ns else None

    def _may_have_rights(self) -> bool:
        return not self._waits and self._term() is not None

    def _is_usable(self, right: _Right) -> bool:
        return not right.is_ending and right.term is not None and right.term == self._term()

    # taking and giving up

    async def run(self, etcd: Etcd, closes: LateCloses, paths: Paths) -> None:
        """Takes the rights that `note_append` wants, and gives them up, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow, etcd, recall_key(self._inodes.me.name), self._on_recalls)
            while True:
                with trio.move_on_after(REVIEW_S if self._rights else math.inf):
                    await self._has_work.wait()
                self._has_work = trio.Event()
                await self._review_all(closes)
                with contextlib.suppress(EtcdError, OSError):  # the next lookup notices it too
                    await self._renew_paths(paths)

    async def give_up_all(self, closes: LateCloses) -> None:
        """Gives up all rights, because this node leaves."""
        self._rests_until_s = math.inf
        for right in self._rights.values():
            right.is_ending = True
        await self._review_all(closes)

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Ends all rights for a `ckptfs wait` on this node, to which a busy log would always look open."""
        self._waits += 1
        self._has_work.set()
        try:
            yield
        finally:
            self._waits -= 1

    async def _on_recalls(self, kvs: list[Kv], _: int) -> None:
        for key, value, _ in kvs:
            if value is not None:
                # after a restore, etcd can have a mark that this node does not know
                number, rest_s = decode(tuple[InodeNumber, float], key, value)
                right = self._rights.setdefault(number, _Right(self._inodes.node(number), number))
                right.is_ending, right.rest_s = True, max(right.rest_s, rest_s, MIN_REST_S)
                self._has_work.set()

    async def _review_all(self, closes: LateCloses) -> None:
        may_have_rights, idle_s = self._may_have_rights(), trio.current_time() - KEEP_S
        for right in self._rights.values():
            is_lost = right.term is not None and not (
                self._is_usable(right) and self._has_mark(right)
            )
            right.is_ending |= is_lost or right.used_s < idle_s or not may_have_rights
        if any(right.is_ending for right in self._rights.values()):
            await closes.publish_closed()

        async def review(right: _Right) -> None:
            try:
                if not right.is_ending:
                    await self._take(right)
                elif not closes.is_closing(right.node):
                    await self._give_up(right)
            except (EtcdError, OSError) as error:
                log.debug("the right to inode %d ends: %s", right.number, error)
                right.is_ending = True

        due = (right for right in self._rights.values() if right.is_ending or right.term is None)
        await for_each(due, review, LOGS_AT_ONCE)

    def _has_mark(self, right: _Right) -> bool:
        """Returns False if the log has got a version from the store, which recalls no right."""
        record = self._cache.published(right.number)
        return record is not None and record.right_holder == self._arena

    async def _renew_paths(self, paths: Paths) -> None:
        """Reads the directories above the logs in use before they expire, so that no call has to."""
        since_s = trio.current_time() - 2 * REVIEW_S
        for right in list(self._rights.values()):
            if right.used_s > since_s and self._is_usable(right):
                await paths.renew_path(right.number)

    async def _take(self, right: _Right) -> None:
        term = self._term()
        if await self._transactions.change(self._inodes, partial(self._mark, right)):
            right.term = term
        right.is_ending |= right.term is None

    def _mark(self, right: _Right, view: View) -> bool:
        """Marks a log, unless it or its path differs from what this node knows. Raises FsError."""
        for place in self._cache.places(right.number)[:1]:
            record, directories = view.name(place), self._directories_above(view, place)
            if record and record.ino == right.number and self._is_own_log(record) and directories:
                right.directories = directories
                with self._index.transaction():
                    note = msgspec.msgpack.encode((right.node, right.number, directories))
                    self._index.set_note(f"{NOTE}{right.number}", note)
                view.put(name_key(place), replace(record, rdev=record.rdev | RIGHT_BIT))
                for directory in directories:
                    view.put(right_key(directory, right.number), directories)
                return True
        return False

    def _directories_above(self, view: View, place: Place) -> list[InodeNumber]:
        """Returns the directories up to the root; none if one of them has moved, or they are too many."""
        directories = [place[0]]
        while directories[-1] != ROOT_NUMBER:
            remembered = self._cache.remembered(directories[-1])
            found = None if remembered is None else view.name(remembered[0])
            if not (remembered and found and found.ino == directories[-1]):
                return []
            directories.append(remembered[0][0])
            if len(directories) > MAX_DEPTH:
                return []
        return directories

    async def _give_up(self, right: _Right) -> None:
        recalls = self._transactions.recalls
        await trio.sleep_until(self._cached_until_s)
        while (marked := await recalls.find_mark(right.number)) is not None:
            is_own = marked.record.right_holder == self._arena
            if not is_own or await recalls.remove_mark(marked, right.directories):
                break
        else:
            await recalls.remove_keys(right.number)
        if self._rights.get(right.number) is right:
            with self._index.transaction():
                self._index.db.execute("DELETE FROM note WHERE key=?", (f"{NOTE}{right.number}",))
            del self._rights[right.number]
        until_s = trio.current_time() + min(MAX_REST_S, right.rest_s)
        self._rests_until_s = max(self._rests_until_s, until_s)
