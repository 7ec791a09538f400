"""Copies this node's files to other nodes before it leaves the cluster.

Invariants:
- A file counts as safe only if a node that stays, and that answers, has its current version. A dead node keeps its
  lease for a while.
- Changes that are not restored in etcd yet exist only on this node, even if other nodes have an older version.
- A file that is open for writing is never safe. A drain reports it, but does not wait for its close.
- As soon as no node stays, rules delay no upload. Other nodes may begin to leave at any time during a drain.
- If all nodes stop, they stay until the store has all changes, because the elected node needs the quorum of etcd.
"""

import logging
from collections.abc import Awaitable, Callable

import trio

from mount.node.cluster.names import ClusterNames
from mount.node.cluster.publishing import ClusterPublishing
from replicator.cluster.etcd import RETRY_S, EtcdError
from replicator.cluster.names.model.records import name_key
from replicator.replicas.locations import ReplicaLocations
from replicator.saves.cluster.losses import Losses

log = logging.getLogger("ckptfs.cluster")

POLL_S = 0.1
LAST_UPLOADS_S = 5.0  # limited, because the upload of a lost file never ends
ELECTIONS_S = 30.0  # a node without files waits this long for etcd: others may need its vote
SKIPPED_S = 10.0  # once it hears of the stop, the elected node uploads a last save after all
CANCEL_S = 60.0  # after a drain, a node that is still mounted no longer counts as leaving

type AreSkipped = Callable[[list[int]], Awaitable[bool]]  # mount.node.copies.Copies.are_skipped


class Handover:
    """Prepares this node for its exit. *publishing*: None without an object store."""

    def __init__(
        self,
        names: ClusterNames,
        locations: ReplicaLocations,
        losses: Losses,
        publishing: ClusterPublishing | None,
    ) -> None:
        self._me = names.metadata.me
        self._membership = names.membership
        self._metadata = names.metadata
        self._leader = names.leader
        self._background = names.background
        self._locations = locations
        self._losses = losses
        self._publishing = publishing
        self._silent: set[str] = set()
        self._draining = False
        self._drains = 0
        self._preempted = False
        self.has_last_copies = False  # from a stop or its notice until its files are safe

    @property
    def is_leaving(self) -> bool:
        """Whether other nodes should copy the files of this node."""
        return self._draining or self._preempted

    async def on_preemption(self, is_preempted: bool) -> None:
        """Handles a preemption notice, or its withdrawal (mount.node.preemption)."""
        self._preempted = self.has_last_copies = is_preempted
        if is_preempted:
            log.warning("preemption notice: other nodes copy the files of this node")
        else:
            log.warning("preemption notice withdrawn")
        if self._leader is not None:
            self._leader.is_draining = is_preempted
        try:
            await self._membership.refresh()
        except EtcdError as error:
            log.warning("%s", error)

    def stored_only_on(self, nodes: set[str]) -> list[int]:
        """Returns the files (node ids) of this node that only *nodes* have, as far as this node knows."""
        metadata, arenas = self._metadata, self._membership.arenas
        excluded = {arena for arena, name in arenas.items() if name in nodes} | {self._me.arena}
        # a record can name this node as a holder although it has no inode, and so no bytes to hand over
        stored = [
            each for each in metadata.cache.stored() if metadata.index.attr_by_number(each.ino)
        ]
        found = [
            metadata.inodes.node(record.ino)
            for record in stored
            if record.size
            and not (self._locations.copies(record) & arenas.keys()) - excluded
            and not self._locations.is_uploaded(metadata.inodes.node(record.ino), record.version)
        ]
        for ino in {*metadata.inodes.unpublished()} - {*metadata.open_files.writing_inodes()}:
            attr = metadata.index.attr(ino)
            if attr is not None and attr.nlink and attr.size:
                found.append(ino)
        if len(metadata.cache):
            inodes = {metadata.inodes.node(record.ino) for record in stored}
            found += filter(self.has_waiting_change, inodes - {*found})
        return found

    def has_waiting_change(self, ino: int) -> bool:
        """Returns whether a file, or a directory above it, has a change that etcd lacks. No other node knows that."""
        cache, index = self._metadata.cache, self._metadata.index
        places = list(index.names(ino)) if len(cache) else []
        for parent, name in places:
            if cache.has_changed(name_key((parent, name))):
                return True
            places += {*index.names(index.node_ids.node(parent))} - {*places}
        return False

    def open_for_writing(self) -> list[int]:
        """Returns the files (node ids) that are open for writing here, and neither empty nor deleted."""
        inodes, index = self._metadata.inodes, self._metadata.index
        return [
            attr.ino
            for attr in filter(None, map(index.attr, inodes.open_files.writing_inodes()))
            if (inodes.observe(attr) or attr).size and index.names(index.node_ids.current(attr.ino))
        ]

    async def find_unsafe(self) -> list[int]:
        """Returns the files (node ids) of this node that no staying node has."""
        members = self._membership.members
        leaving = {name for name, record in members.items() if record.leaving} | {self._me.name}
        unsafe = self.stored_only_on(leaving)
        inodes = self._metadata.inodes
        await self._locations.refresh([inodes.ino(ino) for ino in unsafe])
        return self.stored_only_on(leaving)

    async def _probe_holders(self) -> None:
        """Finds the nodes that should have copies of this node's files, and do not answer."""
        holders = {arena for record in self._metadata.cache.stored() for arena in record.holders}
        holders &= self._membership.arenas.keys()  # each probe of a dead node would time out
        silent = await self._losses.find_silent(holders - {self._me.arena})
        self._silent = {name for arena, name in self._membership.arenas.items() if arena in silent}

    def left(self) -> list[int]:
        """Returns the files (node ids) that a drain still waits for."""
        leaving = {name for name, record in self._membership.members.items() if record.leaving}
        return self.stored_only_on(leaving | self._silent)

    async def _has_last_copies(self) -> bool:
        if await self.find_unsafe():
            return True
        await self._probe_holders()
        return bool(self.left())

    async def drain(self, timeout_s: float, are_skipped: AreSkipped) -> list[int]:
        """Waits until other nodes have copied this node's files. Returns those that are left (node ids)."""
        self._draining = True
        self._drains += 1
        try:
            await self._probe_holders()
            with trio.move_on_after(timeout_s):
                await self._membership.refresh()
                await self._await_copies(are_skipped)
                await self._finish_uploads()
        except EtcdError as error:
            log.warning("%s", error)
        finally:
            self._background.start_soon(self._cancel_later, self._drains)
        return list(dict.fromkeys([*self.left(), *self.open_for_writing()]))

    async def drain_for_exit(
        self,
        timeout_s: float,
        are_skipped: AreSkipped,
        until_published: Callable[[], Awaitable[None]],
    ) -> tuple[list[int], bool]:
        """Like `drain`, for a node whose RAM may be erased next, as may that of all others.

        It waits for etcd, which pauses whenever a member leaves. *until_published*: waits for the uploads of the whole
        cluster, if no node stays. Returns the files that are left, and whether the time has run out.
        """
        self._draining = self.has_last_copies = True
        self._drains += 1
        patient_until_s = trio.current_time() + ELECTIONS_S
        with trio.move_on_after(timeout_s) as waiting:
            while True:
                try:
                    await self._store_last_copies(are_skipped, until_published)
                    break
                except EtcdError as error:
                    log.debug("will retry: %s", error)
                    is_stored = not self.stored_only_on(set(self._membership.members))
                    if is_stored and trio.current_time() > patient_until_s:
                        break
                    await trio.sleep(RETRY_S)
        self._background.start_soon(self._cancel_later, self._drains)
        left = list(dict.fromkeys([*self.left(), *self.open_for_writing()]))
        return left, waiting.cancelled_caught

    async def _store_last_copies(
        self, are_skipped: AreSkipped, until_published: Callable[[], Awaitable[None]]
    ) -> None:
        membership = self._membership
        await membership.refresh()
        # Two nodes must not each rely on the other. Records arrive in order, so one of them sees that both leave.
        while not ((own := membership.members.get(self._me.name)) and own.leaving):
            await trio.sleep(POLL_S)
            await membership.refresh()
        await self._await_copies(are_skipped)
        await until_published()
        await self._finish_uploads()
        await self.find_unsafe()  # reads the uploads of files whose other nodes leave too by now
        self.has_last_copies = False
        await membership.refresh()
        while membership.outage_s < ELECTIONS_S and self._is_needed():  # noqa: ASYNC110
            await trio.sleep(POLL_S)

    def _is_needed(self) -> bool:
        """Returns whether no node stays, and another one may still upload its files."""
        others = [
            record for name, record in self._membership.members.items() if name != self._me.name
        ]
        # if this node's lease has ended, so may have that of others, which are about to return
        may_upload = self._membership.has_lapsed(ELECTIONS_S) or any(
            record.has_last_copies for record in others
        )
        return may_upload and not self.has_staying_nodes()

    async def _await_copies(self, are_skipped: AreSkipped) -> None:
        """Waits for as long as that can help: there are nodes that stay, or uploads of this node's files."""
        wanted_s = trio.current_time()
        while await self._has_last_copies():  # no single event reports the progress of other nodes
            is_last = not self.has_staying_nodes()
            if is_last and not await self.hurry_uploads():
                return
            if not (is_last and await are_skipped(self.left())):
                wanted_s = trio.current_time()
            elif trio.current_time() > wanted_s + SKIPPED_S:
                return
            await trio.sleep(POLL_S)

    async def hurry_uploads(self) -> bool:
        """Ends the delays that rules ask for, as no node may stay. Returns whether uploads may be left."""
        if self._leader is None or self._publishing is None:
            return False
        if not self._leader.is_draining:
            self._leader.is_draining = True
            await self._membership.refresh()
            if self._leader.is_here:
                await self._metadata.catch_up()
        return self._publishing.is_uploading()

    async def _finish_uploads(self) -> None:
        """Lets the last node upload changes without contents, such as symlinks, empty files and renames."""
        with trio.move_on_after(LAST_UPLOADS_S):
            while self._is_last_publisher() and await self.hurry_uploads():  # noqa: ASYNC110
                await trio.sleep(POLL_S)

    def _is_last_publisher(self) -> bool:
        if self._leader is None or self.has_staying_nodes():
            return False
        return self._leader.is_here or len(self._membership.members) == 1

    def has_staying_nodes(self) -> bool:
        others = (
            record for name, record in self._membership.members.items() if name != self._me.name
        )
        return any(not record.leaving for record in others)

    async def _cancel_later(self, drain: int) -> None:
        # normally the caller unmounts now; if not, the node stays
        await trio.sleep(CANCEL_S)
        if drain != self._drains:
            return  # another drain has begun
        self._draining, self.has_last_copies = False, self._preempted
        if self._leader is not None:
            self._leader.is_draining = self._preempted
