"""Connects the parts of this folder: the namespace of a cluster as one node uses it.

Invariant: after an outage, calls continue only when `run` has made this node a member, and has restored lost names.
"""

import contextlib
import itertools
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Protocol

import trio
import trio.lowlevel

from fs.errors import FsError
from fs.fuse.pending_calls import PendingCalls
from fs.metadata.catalog import LocalCatalog, no_fault
from fs.metadata.usage import is_preview
from fs.threads import in_parts, let_others_run
from fs.types import ROOT_INO, ROOT_NUMBER, Fault, InodeNumber
from fs.writers.journal import Journal
from replicator.cluster.etcd import (
    RETRY_S,
    Etcd,
    EtcdError,
    Kv,
    OutOfSpace,
    Txn,
    Unavailable,
    WentBack,
    follow,
)
from replicator.cluster.gathering import LARGE_BYTES, LARGE_TOKENS, Gathering
from replicator.cluster.membership import Membership
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.cache.listings import LEARNED_AT_ONCE
from replicator.cluster.names.cache.trimming import Trimmer
from replicator.cluster.names.cluster_catalog import ClusterCatalog
from replicator.cluster.names.lookup.name_reader import CACHE_S
from replicator.cluster.names.lookup.unlisted import ImportNames
from replicator.cluster.names.lost_by_etcd.settling import Settler
from replicator.cluster.names.lost_by_etcd.witness import read_note
from replicator.cluster.names.model.name_changes import Namespace
from replicator.cluster.names.model.records import ROOT_PLACE, Found, decode, name_key
from replicator.cluster.names.requests.after_lost_lease import Readmission
from replicator.cluster.names.requests.hard_mount import HardMount, MayWait
from replicator.cluster.names.requests.transactions import Transactions
from replicator.cluster.names.rights.log_rights import LogRights
from replicator.cluster.names.rights.subscriptions import Subscriptions
from replicator.cluster.names.writing.inode_writer import HolderChooser
from replicator.cluster.schema import BadRecord

log = logging.getLogger("ckptfs.cluster")

LEFT_S = 10.0
FOLLOW_POLL_S = 0.02
MAX_CHANGED_FILES = 500_000


class LossCheck(Protocol):
    """Detects and repairs a loss of data in etcd. replicator.cluster.names.restoring describes the methods."""

    async def is_intact(self) -> bool: ...

    async def check(self) -> None: ...


def _deletions_apart(events: list[Found]) -> Iterator[list[Found]]:
    """Divides events where deletions begin or end. The keeper learns from their order whether a job deletes first."""
    deleting = {each.as_of for each in events if each.value is None}
    for _, part in itertools.groupby(events, lambda each: each.as_of in deleting):
        yield list(part)


def _in_steps(events: list[Kv]) -> Iterator[list[Found]]:
    """Divides events between revisions, so that each part leads to a state that etcd has had."""
    part: list[Found] = []
    for kv in events:
        if len(part) >= LEARNED_AT_ONCE and kv.revision != part[-1].as_of:
            yield part
            part = []
        part.append(Found.of(kv, kv.revision))
    yield part


def is_large_file(kv: Kv) -> bool:
    """Returns whether a name or a note in an inbox has the record of a large file."""
    with contextlib.suppress(BadRecord):
        return kv.value is not None and decode(kv.key, kv.value).size >= LARGE_BYTES
    return False


class ClusterMetadata:
    """A node's access to the cluster's namespace. `run` must be running."""

    def __init__(
        self,
        etcd: Etcd,
        inodes: Inodes,
        membership: Membership,
        holders: HolderChooser,
        fault: Fault = no_fault,
        calls: PendingCalls | None = None,
        *,
        admission: Readmission,
        fresh: bool,
        import_names: ImportNames,
        read_timeout_s: float = 60.0,
        lookup_timeout_s: float = math.inf,
        cache_s: float = CACHE_S,
        journal: Journal | None = None,
        may_wait: MayWait = lambda waited_s: True,
    ) -> None:
        self.etcd = etcd
        self.me = me = inodes.me
        self.index = inodes.index
        self.index.index_names()
        self.open_files = inodes.open_files
        self.cache = inodes.cache
        self.inodes = inodes
        self.hard_mount = HardMount(
            may_wait,
            lookup_timeout_s,
            lambda: membership.may_be_superseded,
            is_offline=len(self.cache) > 0,
        )
        self.admission = admission
        self.transactions = Transactions(
            etcd, me, membership, self.hard_mount, admission, inodes.recover, fault,
            fresh=fresh, read_timeout_s=read_timeout_s, journal=journal,
        )  # fmt: skip
        self.rights = LogRights(
            self.transactions, inodes, membership, lambda: 0 if self.is_offline else self.settled_ns
        )
        calls = calls or PendingCalls()
        self.subscriptions = Subscriptions(etcd, self.transactions, inodes, calls.hot, cache_s)
        self.namespace = Namespace(me, inodes.cache.remembered)
        self.settler = Settler(inodes, self.namespace, self.transactions)
        local = LocalCatalog(self.index, fault, inodes)
        self.catalog = ClusterCatalog(
            etcd, self.transactions, self.namespace, inodes, local, holders, self.rights,
            self.subscriptions, calls, cache_s=cache_s, membership=membership, import_names=import_names,
        )  # fmt: skip
        self._listings = self.catalog.access.listings
        self.trimmer = Trimmer(inodes, self._listings, self.transactions, self)
        self._following: trio.CancelScope | None = None
        self.settled_ns = 0  # when etcd last got all changes of this node; 0: it is getting them
        self.knows_names = False  # whether `follow_names` has read all names
        self._changed_files: set[InodeNumber] | None = None
        self._followed_revision = 0
        self._has_followed = trio.Event()
        self._new_names = Gathering(is_large_file, LARGE_TOKENS)
        self._new_times = Gathering(lambda _: False)
        self._marking = trio.Lock()
        self._marks_begun = 0
        self._last_mark = 0, 0  # its number, and its revision

    @property
    def followed_revision(self) -> int:
        """The revision up to which this node knows all names; 0: it does not follow them."""
        return self._followed_revision if self.knows_names else 0

    @property
    def needs_all_names(self) -> bool:
        """Whether this node must keep all names: it follows them, or its witness says that it has them."""
        return self._following is not None or read_note(self.index).names_upto > 0

    @property
    def is_offline(self) -> bool:
        return self.catalog.is_offline

    def recover(self) -> None:
        """Finds files that were written after their last close was published, before the mount was started again."""
        with self.index.transaction():
            for attr in self.index.regular_files():
                known = self.cache.published(self.inodes.ino(attr.ino))
                if not attr.cached or known is None:
                    continue
                # the end of the mount has closed a file of which the others have only a preview
                is_left = known.writer == self.me.arena and is_preview(self.index, attr)
                if is_left or attr.version > known.version:
                    self.inodes.note_ahead(attr.ino)

    def now_ns(self) -> int:
        """Returns the current time by the clock that stamps files."""
        return self.open_files.arena.now_ns()

    async def run(
        self,
        restorer: LossCheck,
        rejoin: Callable[[], Awaitable[None]],
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Connects to etcd, also after each outage. Started when the catalog can answer.

        *rejoin* makes this node a member again. It is called first: others read the changed files from this node.
        """
        hard_mount = self.hard_mount

        async def read_root() -> None:
            await self.catalog.refresh(ROOT_INO)
            await self.catalog.open_directory(ROOT_INO)
            if self.cache.remembered(ROOT_NUMBER) is None:
                raise Unavailable("etcd has no root directory")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.trimmer.run)
            nursery.start_soon(self.subscriptions.run)
            nursery.start_soon(self.catalog.directories.run)
            is_started = is_settled = False
            while True:
                if not is_started and self.cache.remembered(ROOT_NUMBER) is not None:
                    is_started = True
                    task_status.started()
                if not is_settled or hard_mount.is_offline or hard_mount.is_full:
                    is_settled = await self._reconnect(restorer, rejoin)
                    continue
                try:
                    if not is_started:  # a node without tables answers nothing before etcd does
                        await hard_mount.unless_offline(read_root)
                        continue
                    await self._until_disconnected()
                    if not (hard_mount.failed.is_set() or await restorer.is_intact()):
                        hard_mount.go_offline(WentBack())
                except EtcdError as error:
                    hard_mount.go_offline(error)

    async def _until_disconnected(self) -> None:
        async with trio.open_nursery() as nursery:

            async def wait(event: trio.Event) -> None:
                await event.wait()
                nursery.cancel_scope.cancel()

            nursery.start_soon(wait, self.hard_mount.failed)
            nursery.start_soon(wait, self.etcd.check_needed)

    async def follow_names(self, task_status: trio.TaskStatus[None]) -> None:
        """Keeps all names and attributes of the cluster in the database until cancelled: uploads need them."""

        async def on_names(kvs: list[Kv], revision: int) -> None:
            if revision:
                await self._listings.learn_all(kvs, revision, is_first=not self.knows_names)
                self._changed_files = None
                self._note_followed(revision)
                if not self.knows_names:
                    self.knows_names = True
                    task_status.started()
                return
            for number, events in enumerate(_in_steps(kvs)):
                if number:
                    await let_others_run()
                for part in _deletions_apart(events):
                    self.inodes.learn(part)
                self._note_changed_files(events)
                self._note_followed(events[-1].as_of)

        async def on_times(kvs: list[Kv], _: int) -> None:
            async for part in in_parts(kvs, LEARNED_AT_ONCE):
                with self.inodes.transaction(0):
                    for key, value, _ in part:
                        self.inodes.describe(key, None if value is None else decode(key, value))

        try:
            while True:
                async with trio.open_nursery() as nursery:
                    self._following = nursery.cancel_scope
                    names, times = self._new_names.gather, self._new_times.gather
                    nursery.start_soon(follow, self.etcd, b"name/", on_names, 0, names)
                    nursery.start_soon(follow, self.etcd, b"time/", on_times, 0, times)
                self._followed_revision = self.cache.absent_at = 0
        finally:
            self.knows_names = False
            self._following = None
            self.cache.absent_at = 0
            self.cache.note_followed(0)

    def _note_changed_files(self, events: list[Found]) -> None:
        if self._changed_files is None or len(self._changed_files) > MAX_CHANGED_FILES:
            self._changed_files = None
            return
        for event in events:
            with contextlib.suppress(BadRecord):  # the cache has reported it
                if event.value is not None:
                    self._changed_files.add(decode(event.key, event.value).ino)

    def take_changed_files(self) -> set[InodeNumber] | None:
        """Returns the inodes that `follow_names` has seen written since the last call; None: any may have been."""
        changed, self._changed_files = self._changed_files, set()
        return changed

    def _note_followed(self, revision: int) -> None:
        self._followed_revision = revision
        self.cache.note_followed(revision)
        self._has_followed.set()
        self._has_followed = trio.Event()

    def read_names_again(self) -> None:
        """Lets `follow_names` begin anew: during a restore of etcd, its answers have counted as outdated."""
        if self._following is not None:
            self._followed_revision = 0
            self._following.cancel()

    async def catch_up(self) -> None:
        """Returns when this node has every name that etcd has now. Waits for `follow_names`. Raises EtcdError."""
        while not self.knows_names:  # noqa: ASYNC110
            await trio.sleep(FOLLOW_POLL_S)
        earlier = self._marks_begun
        async with self._marking:  # callers that wait here share the next mark
            if self._last_mark[0] <= earlier:
                self._marks_begun += 1
                self._last_mark = self._marks_begun, await self._mark()
            revision = self._last_mark[1]
        with self._new_names.hurrying(), self._new_times.hurrying():
            while self._followed_revision < revision:
                await self._has_followed.wait()

    async def _mark(self) -> int:
        """Causes an event that follows all earlier ones. Returns its revision. Raises EtcdError."""
        key = name_key(ROOT_PLACE)
        row = self.cache.row(key)
        root = (row and row.value) or b"unknown"
        while True:
            txn = Txn().require_value(key, root).put(key, root).get(key, on_failure=True)
            if (result := await self.etcd.txn(txn)).succeeded:
                return result.revision
            if not result.found[0]:
                raise Unavailable("etcd has no root directory")
            root = result.found[0][0].value or b""

    async def _reconnect(self, restorer: LossCheck, rejoin: Callable[[], Awaitable[None]]) -> bool:
        """Tries once to reach etcd, and to publish what it lacks. Returns whether it has."""
        hard_mount, self.settled_ns = self.hard_mount, 0
        try:
            with hard_mount.reconnecting():
                await restorer.check()
                await rejoin()
                if len(self.cache) or hard_mount.is_full or not self.transactions.claimed.is_set():
                    await self.settle()
            hard_mount.is_full = False
            self._go_online()
            await hard_mount.unless_offline(self._publish_leftovers)
            if hard_mount.failed.is_set():
                return False
            self.settled_ns = time.time_ns()
            with hard_mount.reconnecting():
                await rejoin()
        except (EtcdError, FsError) as error:
            if not isinstance(error, Unavailable):
                log.error("cannot connect to etcd, will retry: %s", error)
            hard_mount.go_offline(error)
            if isinstance(error, OutOfSpace) and not len(self.cache):
                self._go_online()
            await trio.sleep(RETRY_S)
            return False
        return True

    def _go_online(self) -> None:
        if self.is_offline:
            log.warning("etcd is back")
            self.catalog.reader.expire()
        self.hard_mount.go_online()

    async def settle(self) -> None:
        """Sends the changes that only this node has: lost by etcd, or left by release 0.9.0 or an earlier one.

        Raises EtcdError, FsError.
        """
        await self.transactions.claim()
        if len(self.cache):
            await self.settler.run()

    async def _publish_leftovers(self) -> None:
        """Publishes files that an earlier worker or mount has left unpublished, except open ones."""
        # The vfs merges these. The keeper must learn of them before this node counts as settled.
        with trio.move_on_after(LEFT_S):
            while self.inodes.changes.left:  # noqa: ASYNC110
                await trio.sleep(FOLLOW_POLL_S)
        for node in (*self.inodes.unpublished(), *self.inodes.ahead()):
            attr = self.index.attr(node)
            if attr is not None and attr.nlink and not self.open_files.is_open(node):
                now = self.open_files.observe(attr)
                version = self.catalog.next_version(attr.version)
                try:
                    await self.catalog.set_attr(now._replace(version=version))
                except FsError as error:
                    log.error("cannot publish inode %d: %s", node, error)
