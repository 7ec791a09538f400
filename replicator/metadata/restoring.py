"""Restores the names that etcd has lost, after it came back empty or from a backup.

Each node remembers the latest revision that it has seen. If etcd answers with an older one, no node believes its
answers until one of them has restored what etcd lacks from its own tables. That is the node that follows all names. If
it is unreachable, another one takes its place after a while, and restores the names that it knows.

Invariants:
- After a lost connection, no answer of etcd is believed before etcd has been checked for lost data.
- A name that etcd has lost is never taken for a deleted one. A name that was created after the loss is never taken for
  an old one.
- The record `_era` has a random name, which changes when names are restored. A node that knows another name believes
  etcd only after it has restored the names that only this node has seen.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Awaitable, Callable

import trio
from msgspec.structs import replace

from replicator.etcd import Etcd, Kv, Txn, Unavailable, below
from replicator.metadata.cluster_metadata import ClusterMetadata
from replicator.schema import ERA_KEY, HistoryRecord, decode, encode

log = logging.getLogger("ckptfs.cluster")

WAIT_S = 15.0  # for the node that follows all names, before another one restores them
RESTORED_S = 120.0  # a node that restores names for longer is considered dead
LOOK_S = 0.5


class Restorer:
    """Restores the names that this node knows.

    *restore_cluster* first creates the cluster's own records again. *on_restored* is called afterwards.
    """

    def __init__(
        self,
        metadata: ClusterMetadata,
        restore_cluster: Callable[[Etcd], Awaitable[None]],
        on_restored: Callable[[], None],
    ) -> None:
        self._etcd = metadata.etcd
        self._metadata = metadata
        self._index = metadata.index
        self._cache = metadata.cache
        self._restore_cluster = restore_cluster
        self._on_restored = on_restored
        self._since_s: float | None = None

    async def is_intact(self) -> bool:
        """Returns whether etcd has lost nothing, as far as this node knows, and believes it then. Raises EtcdError."""
        return await self._compare(self._etcd.untrusted()) is None

    async def _compare(self, client: Etcd) -> tuple[HistoryRecord, Kv] | None:
        """Returns etcd's history if data may be lost. If not, believes etcd and returns None."""
        seen = max(self._cache.seen_revision(), self._etcd.seen_revision)
        kv, revision = await client.get(ERA_KEY)
        era = HistoryRecord("")
        if kv.value is not None:
            era = decode(HistoryRecord, kv.key, kv.value)
        is_same = era.done and self._cache.history() in (None, era.name) and revision >= seen
        has_changes = await self._metadata.transactions.are_in(client)
        if not is_same or not has_changes or self._etcd.went_back:
            return era, kv
        self._cache.set_history(era.name)
        self._etcd.trust()
        return None

    async def check(self) -> None:
        """Restores lost data if necessary, and returns when etcd can be believed. Raises EtcdError."""
        seen = max(self._cache.seen_revision(), self._etcd.seen_revision)
        self._etcd.seen_revision = seen
        client = self._etcd.untrusted()
        try:
            found = await self._compare(client)
            if found is None:
                return
            era, kv = found
            known = self._cache.history()
            if era.name in ("", known):
                await self._wait_for_turn(0.0 if self._metadata.knows_names else WAIT_S)
                await self._restore_all(
                    client, HistoryRecord(uuid.uuid4().hex[:12], known or "", seen), kv
                )
            elif not era.done:
                await self._wait_for_turn(RESTORED_S)
                await self._restore_all(client, replace(era, seen=seen), kv)
            else:
                # the node that has restored etcd may have known less than this one
                if era.before == known and era.seen < seen:
                    await self._restore(client, after=era.seen)
                    await self._etcd.txn(Txn().put(ERA_KEY, encode(replace(era, seen=seen))))
                self._accept(era.name)
        except BaseException:
            self._etcd.seen_revision = max(seen, self._etcd.seen_revision)
            raise

    async def _wait_for_turn(self, seconds: float) -> None:
        """Raises Unavailable during the first *seconds*, so that another node can restore the data."""
        now_s = trio.current_time()
        if self._since_s is None:
            log.error("etcd has gone back to an earlier state")
            self._since_s = now_s
        if now_s < self._since_s + seconds:
            await trio.sleep(LOOK_S)
            raise Unavailable("etcd has gone back to an earlier state, which another node restores")

    def _accept(self, name: str) -> None:
        """Believes etcd again, although its revisions are lower than before."""
        self._etcd.seen_revision = 0
        self._etcd.trust()
        with self._index.transaction():
            self._cache.forget_revisions()
            self._cache.set_history(name)
        self._since_s = None
        self._on_restored()

    async def _restore_all(self, client: Etcd, era: HistoryRecord, found: Kv) -> None:
        await self._restore_cluster(client)
        txn = Txn().require_revision(ERA_KEY, found.revision)
        txn.put(ERA_KEY, encode(replace(era, done=False)))
        if not (await client.txn(txn)).succeeded:
            raise Unavailable("another node restores what etcd has lost")
        await self._restore(client, after=-1)
        await self._etcd.txn(Txn().put(ERA_KEY, encode(replace(era, done=True))))
        self._accept(era.name)

    async def _restore(self, client: Etcd, after: int) -> None:
        """Restores the keys that this node has read after revision *after* and that etcd lacks or has differently."""
        there: dict[bytes, bytes] = {}
        for kind in (b"name/", b"where/"):
            found, _ = await client.get_range(*below(kind))
            there |= {kv.key: kv.value or b"" for kv in found}
        with self._index.transaction():
            count = self._cache.compare(there, after)
        log.warning("etcd had lost %d keys, which are restored now", count)
        self._etcd.seen_revision = 0
        self._etcd.trust()
        await self._metadata.settle()
