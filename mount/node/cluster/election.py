"""Knows the elected node, and does its work while this node is elected."""

import contextlib
from collections.abc import Callable

import trio

from replicator.cluster.etcd import EtcdError
from replicator.cluster.membership import Membership
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.saves.keeper import Keeper
from replicator.writeback.cluster.leader import Leader

FOLLOW_CHECK_S = 0.1


class Election:
    """The elected node is the publishing node. Without an object store (no *leader*), it has the lowest name."""

    def __init__(
        self,
        membership: Membership,
        metadata: ClusterMetadata,
        leader: Leader | None,
        is_in_pair: Callable[[], bool],
    ) -> None:
        self._is_in_pair = is_in_pair
        self._node = metadata.me.name
        self._membership = membership
        self._metadata = metadata
        self._leader = leader

    def elected_name(self) -> str:
        """Returns the node that knows all names and keeps the checkpoints, as far as this node knows."""
        if self._leader is None:
            return min(self._membership.members, default="")
        return self._leader.node

    def is_keeper(self) -> bool:
        return self._is_connected() and self.elected_name() == self._node

    def knows_files(self) -> bool:
        """Returns whether this node is elected, and knows all names and objects."""
        has_objects = self._leader is None or self._leader.is_here
        return self.is_keeper() and has_objects and self._metadata.followed_revision > 0

    async def follow_names(self, leaving: trio.Event) -> None:
        """Follows all names on one node, which publishes them or can restore them if etcd loses them."""
        while True:
            with trio.move_on_after(FOLLOW_CHECK_S):
                await (trio.Event() if self._leader is None else self._leader.changed.next).wait()
            if not self._needs_names():
                continue
            async with trio.open_nursery() as nursery:
                await nursery.start(self._metadata.follow_names)
                # Without etcd, no other node can have taken over. The last witness of a leaving node must say that it
                # knew all names, so that it restores etcd first.
                while self._needs_names() or not self._is_connected() or leaving.is_set():  # noqa: ASYNC110
                    await trio.sleep(FOLLOW_CHECK_S)
                nursery.cancel_scope.cancel()

    async def run_keeper(self, keeper: Keeper) -> None:
        """Runs *keeper* whenever this node is elected. With an object store, the publisher runs it instead."""

        async def keep(term: trio.CancelScope) -> None:
            with contextlib.suppress(EtcdError):
                await self._metadata.catch_up()
                await keeper.run()
            term.cancel()

        while True:
            await trio.sleep(FOLLOW_CHECK_S)
            if self.is_keeper():
                lease = self._membership.lease
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(keep, nursery.cancel_scope)
                    while self.is_keeper() and self._membership.lease == lease:  # noqa: ASYNC110
                        await trio.sleep(FOLLOW_CHECK_S)
                    nursery.cancel_scope.cancel()

    def _needs_names(self) -> bool:
        if self._is_in_pair():
            return True
        return self._membership.is_elected if self._leader is None else self._leader.needs_names

    def _is_connected(self) -> bool:
        return self._membership.has_valid_lease and not self._metadata.catalog.is_offline
