"""Carries the orders for snapshots (fs.posix.snapshots) from the elected node to the writers of open files."""

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any

import trio

from fs.cache.pins import VersionId
from fs.posix.snapshots import PAUSE_S, OpenSnapshots, Snapshot
from fs.storage.base import StoreError
from fs.threads import run_in_thread
from fs.types import InodeNumber
from replicator.cluster.transport.messages import MAX_SNAPSHOTS, SnapshotOrder, SnapshotStep
from replicator.cluster.transport.peer_client import CALL_S, PeerClient

COPY_S = 3600.0  # while the node is a member


@dataclass(frozen=True)
class RemoteSnapshots:
    """The snapshots of another node. *taken*: by order and node, the versions that are kept. Raises StoreError."""

    node: str
    peers: PeerClient = field(compare=False)
    taken: dict[tuple[int, str], set[VersionId]] = field(compare=False)

    async def pause(self, order_id: int) -> list[InodeNumber]:
        order = SnapshotOrder(order_id, SnapshotStep.PAUSE)
        return list(await self._ask(order, list[InodeNumber]))

    async def take(
        self, order_id: int, numbers: Collection[InodeNumber], edited: Collection[InodeNumber]
    ) -> list[Snapshot]:
        snapshots: list[Snapshot] = []
        for start in range(0, len(numbers), MAX_SNAPSHOTS):
            page = list(numbers)[start : start + MAX_SNAPSHOTS]
            order = SnapshotOrder(order_id, SnapshotStep.TAKE, page, sorted({*page} & {*edited}))
            snapshots += await self._ask(order, list[Snapshot], COPY_S)
        versions = self.taken.setdefault((order_id, self.node), set())
        versions.update((snapshot.ino, snapshot.version) for snapshot in snapshots)
        return snapshots

    async def keep(self, order_id: int) -> None:
        await self._ask(SnapshotOrder(order_id, SnapshotStep.KEEP), None)

    async def end(self, order_id: int) -> None:
        self.taken.pop((order_id, self.node), None)
        await self._ask(SnapshotOrder(order_id, SnapshotStep.END), None)

    async def _ask(self, order: SnapshotOrder, answer_type: object, work_s: float = CALL_S) -> Any:
        async def watch() -> None:
            while self.peers.is_member(self.node):  # noqa: ASYNC110 (no event to wait for)
                await trio.sleep(PAUSE_S)
            nursery.cancel_scope.cancel()

        answer: Any = StoreError(f"node {self.node} has left")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            try:
                answer = await run_in_thread(
                    self.peers.ask, self.node, order, answer_type, work_s, abandon_on_cancel=True
                )
            except StoreError as error:
                answer = error
            nursery.cancel_scope.cancel()
        if isinstance(answer, StoreError):
            raise answer
        return answer


async def execute_order(snapshots: OpenSnapshots, order: SnapshotOrder) -> object:
    """Returns the answer to an order."""
    if order.step is SnapshotStep.PAUSE:
        return await snapshots.pause(order.id)
    if order.step is SnapshotStep.TAKE:
        return await snapshots.take(order.id, order.files, order.edited)
    await (snapshots.keep if order.step is SnapshotStep.KEEP else snapshots.end)(order.id)
    return None
