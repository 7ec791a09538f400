"""Follows the journals of writers of all nodes in etcd, for the keeper."""

import contextlib
from collections.abc import Container

from fs.safety_times import RETURN_S
from fs.threads import Signal, in_slices
from fs.writers.known import KnownWriters
from replicator.cluster.etcd import Etcd, Kv, Txn, below, follow
from replicator.cluster.names.requests.journal_rows import WRITERS, rows_head
from replicator.saves.cluster.keys import parse_arena_key

KEPT_NS = int(RETURN_S) * 10**9  # a suspended node must still find its successor


class WriterRecords:
    """Fills *writers*. `run` must be running."""

    def __init__(self, etcd: Etcd, writers: KnownWriters) -> None:
        self._etcd = etcd
        self._writers = writers
        self._revision = 0
        self._followed = Signal()

    async def load(self, head: bytes = WRITERS) -> None:
        """Reads all rows, or those of one arena. Raises EtcdError."""
        await self._on_rows(*await self._etcd.get_range(*below(head)))

    async def run(self) -> None:
        await follow(self._etcd, WRITERS, self._on_rows, self._revision)

    async def _on_rows(self, kvs: list[Kv], snapshot_revision: int) -> None:
        writers = KnownWriters() if snapshot_revision else self._writers
        async for kv in in_slices(kvs):
            with contextlib.suppress(ValueError):  # the key of `catch_up`
                writers.apply(*parse_arena_key(kv.key), kv.value)
        self._writers.take_over(writers)
        self._revision = snapshot_revision or kvs[-1].revision
        self._followed.send()

    async def catch_up(self) -> None:
        """Returns when all rows that etcd has now are known. Raises EtcdError."""
        revision = (await self._etcd.txn(Txn().put(WRITERS + b"read", b"1"))).revision
        before = self._revision
        while before <= self._revision < revision:  # it falls if etcd was restored
            await self._followed.next.wait()

    async def remove_old(self, needed: Container[int], now_ns: int) -> None:
        """Deletes the rows of arenas that have long been gone, unless they are *needed*. Raises EtcdError."""
        for arena in self._writers.arenas():
            writers = self._writers.of_arena
            if arena not in needed and all(
                now_ns - one.active_ns > KEPT_NS for one in writers(arena)
            ):
                await self._etcd.txn(Txn().delete(*below(rows_head(arena))))
