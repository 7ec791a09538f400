"""Finds out from which node to read a block, so that not every reader of a file reads it from its source.

Invariants:
- No read depends on it. If the broker or the node that it names is late, does not have the block, or sends
  wrong bytes, the block is read from its source: a replica, or the object store.
- If the broker names a complete replica, the block is read from any replica. So all holders send.
- The only holder that lacks a file asks no broker: a question for each block would slow down every save.
- Every wait is bounded. While the named node answers that it is still downloading the block, the reader waits for up to
  MAX_WAIT_S.
"""

import contextlib
import functools
import logging
from collections.abc import Callable

import trio

from fs.cache.hedged_request import CHECK_S, RequestSlots
from fs.cache.replica_reader import FoundBlock
from fs.metadata.node_ids import NodeIds
from fs.metadata.object_table import StoredObject
from fs.storage.base import StoreError
from fs.storage.checksums import MIN_BLOCK_BYTES
from fs.threads import run_in_thread
from replicator.cluster.membership import Membership
from replicator.cluster.transport.messages import ArrivedChecksum
from replicator.cluster.transport.peer_client import PeerClient, PeerKey
from replicator.replicas.broker import BlockKey, Broker, broker_of
from replicator.replicas.locations import ReplicaLocations

log = logging.getLogger("ckptfs.peers")

MIN_FILE_BYTES = 4 << 20  # takes 1.6 ms or more; a question takes 0.1 ms
SPAN_BYTES = 128 << 20  # its blocks have the same broker, so that one question covers them
MAX_WAIT_S = 60.0
MAX_QUESTIONS = 16  # at a time


class SharedReads:
    """Implements fs.cache.replica_reader.BlockFinder for *node*."""

    def __init__(
        self,
        node: str,
        broker: Broker,
        peers: PeerClient,
        membership: Membership,
        locations: ReplicaLocations,
        node_ids: NodeIds,
    ) -> None:
        self._node = node
        self._broker = broker
        self._peers = peers
        self._membership = membership
        self._locations = locations
        self._node_ids = node_ids
        self._slots = RequestSlots(MAX_QUESTIONS)

    async def name_nodes(
        self, ino: int, version: int, size: int, offset: int, count: int
    ) -> list[str | None]:
        """Returns the node to read from, for the first one or more of *count* blocks. None: the source."""
        members = _sorted(tuple(self._membership.members))
        if size < MIN_FILE_BYTES or len(members) <= len({self._node, *self._locations.live(ino)}):
            return [None] * count  # no other node can have read the file
        if self._is_last_holder(ino):
            return [None] * count
        block = BlockKey(self._node_ids.ino(ino), version, offset)
        broker = broker_of(block._replace(offset=offset - offset % SPAN_BYTES), members)
        node, count = None, min(count, (SPAN_BYTES - offset % SPAN_BYTES) // MIN_BLOCK_BYTES)
        with trio.move_on_after(MAX_WAIT_S):
            try:
                node, count = await self._ask_broker(block, count, broker)
            except StoreError as error:
                log.debug("reading a block of inode %d from its source: %s", ino, error)
        return [node] * count

    async def find(
        self, ino: int, version: int, size: int, offset: int, node: str
    ) -> FoundBlock | None:
        """Returns the copy on a named *node* when it has the block at *offset*. None: read it from the source."""
        if node in self._locations.live(ino):
            return None
        with trio.move_on_after(MAX_WAIT_S):
            try:
                key = PeerKey(node, self._node_ids.ino(ino), version)
                found = key.as_copy(ino, size)
                if not self._locations.is_good(found):
                    return None
                if await self._ask(node, self._peers.has_file, key, size):
                    is_replica = await self._is_replica(node, found)
                    return None if is_replica else FoundBlock(found, is_downloading=False)
                while not await self._ask(node, self._peers.await_block, key, offset):
                    pass  # the node waits before it answers
                return FoundBlock(found, is_downloading=True)
            except StoreError as error:
                log.debug("reading a block of inode %d from its source: %s", ino, error)
        return None

    async def checksum(self, ino: int, version: int, offset: int, node: str) -> bytes | None:
        """Returns the checksum with which a block has left the store, if *node* knows it."""
        question = ArrivedChecksum(self._node_ids.ino(ino), version, offset)
        with trio.move_on_after(MAX_WAIT_S), contextlib.suppress(StoreError):
            return bytes(await self._ask(node, self._peers.ask, node, question, bytes)) or None
        return None

    def _is_last_holder(self, ino: int) -> bool:
        """Returns whether this node is to store a file that all other holders have."""
        record = self._locations.record(ino)
        if record is None:
            return False
        holders = {*map(self._locations.arenas().get, record.holders)}
        return len(holders) > 1 and holders - {*self._locations.live_copies(record)} == {self._node}

    async def _is_replica(self, node: str, found: StoredObject) -> bool:
        """Returns whether the complete copy on *node* is a replica. Asks etcd if it is a holder."""
        ino = found.ino
        if node not in self._locations.live(ino) and found in self._locations.replicas(ino):
            await self._locations.look_up([ino])
        return node in self._locations.live(ino)

    async def _ask_broker(self, block: BlockKey, count: int, broker: str) -> tuple[str | None, int]:
        if broker == self._node:
            return self._broker.name_reader_of_many(block, count, self._node)
        return await self._ask(broker, self._peers.who_has_blocks, broker, *block, count)

    async def _ask[*Ts, T](self, node: str, question: Callable[[*Ts], T], *arguments: *Ts) -> T:
        """Returns the answer of a node. Raises StoreError, also as soon as the node is late."""
        outcomes: list[T | StoreError] = []

        async def call() -> None:
            try:
                outcomes.append(
                    await run_in_thread(
                        question, *arguments, limiter=self._slots.threads, abandon_on_cancel=True
                    )
                )
            except StoreError as error:
                outcomes.append(error)
            nursery.cancel_scope.cancel()

        async with self._slots.requests, trio.open_nursery() as nursery:
            if not self._peers.is_late(node):
                nursery.start_soon(call)
                while not self._peers.is_late(node):  # noqa: ASYNC110 (no event reports silence)
                    await trio.sleep(CHECK_S)
                nursery.cancel_scope.cancel()
        outcome = outcomes[0] if outcomes else StoreError(f"node {node} is late")
        if isinstance(outcome, StoreError):
            raise outcome
        return outcome


@functools.lru_cache(1)  # sorting a thousand names takes longer than comparing them
def _sorted(names: tuple[str, ...]) -> list[str]:
    return sorted(names)
