"""Reads the keeper's records in etcd, on any node."""

from fs.checkpoints.records import KeeperNotes, SeriesRecord, UnreadableRecord, unpack
from fs.threads import run_in_thread
from replicator.cluster.etcd import Etcd, EtcdError, Kv, Txn, below, follow
from replicator.saves.cluster.keys import KEEPER, record_key, value_of
from replicator.saves.keeper import FOLLOWED, NOTES

MAX_SERIES = 256  # that a node reads if it is not elected
# the ids of series are hexadecimal, so they sort before the other records
_SERIES = below(KEEPER)[0], record_key("fg")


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
        try:
            return await self._count_series() != 0
        except EtcdError:
            return False

    async def _count_series(self) -> int | None:
        """Returns the number of series; None until the manifests of the store have been followed."""
        txn = Txn().get(*_SERIES, count_only=True).get(record_key(FOLLOWED))
        series, followed = (await self._etcd.txn(txn)).counts
        return series if followed or not self._has_store else None

    async def read_series(self) -> list[SeriesRecord] | None:
        """Returns the records of all series; None if they are not all known, or too large. Raises EtcdError."""
        if (count := await self._count_series()) is None or count > MAX_SERIES:
            return None
        kvs, _ = await self._etcd.get_range(*_SERIES)
        try:
            return await run_in_thread(
                lambda: [unpack(SeriesRecord, kv.value or b"") for kv in kvs]
            )
        except UnreadableRecord:
            return None
