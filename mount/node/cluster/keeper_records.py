"""Reads the keeper's records in etcd, on any node."""

from __future__ import annotations

from fs.checkpoints.records import KeeperNotes
from fs.keeper.keeper import FOLLOWED, NOTES
from replicator.checkpoints.keys import KEEPER, record_key, value_of
from replicator.etcd import Etcd, EtcdError, Kv, Txn, below, follow


class KeeperRecords:
    """Follows the keeper's `notes`. `run` must be running."""

    def __init__(self, etcd: Etcd, *, has_store: bool) -> None:
        self.notes = KeeperNotes()
        self._etcd = etcd
        self._has_store = has_store

    async def run(self) -> None:
        async def on_change(kvs: list[Kv], snapshot_revision: int) -> None:
            self.notes = (value_of(KeeperNotes, kvs[-1]) if kvs else None) or KeeperNotes()

        await follow(self._etcd, record_key(NOTES), on_change)

    async def may_be_recovering(self) -> bool:
        """Returns whether the cluster has any series, or has not yet followed the manifests of its store."""
        # the ids of series are hexadecimal, so they sort before the other records
        txn = (
            Txn().get(below(KEEPER)[0], record_key("fg"), count_only=True).get(record_key(FOLLOWED))
        )
        try:
            series, followed = (await self._etcd.txn(txn)).counts
        except EtcdError:
            return False
        return series > 0 or (self._has_store and not followed)
