"""Converts a stopped cluster in etcd from format 2 to the current format.

Invariants:
- The new keys are written beside the old ones, where the old release ignores them. One last transaction changes the
  format and deletes the old keys. Until then the old release can still use the cluster.
- Every transaction requires that no node is running, and that the key `_converting` names this attempt. A node that
  finds the key waits while the attempt makes progress, and otherwise starts again from the old keys.
"""

import contextlib
import logging
import uuid
from collections.abc import Callable, Iterator

import trio

from fs.errors import CkptfsError
from mount.upgrade.etcd_2 import NEW_HEADS, OLD_HEADS, OLD_KEYS, Translation
from replicator.cluster.etcd import Etcd, EtcdError, Kv, Txn, below
from replicator.cluster.schema import (
    CONVERTED_KEY,
    CONVERTING_KEY,
    FORMAT,
    FORMAT_KEY,
    HISTORY_KEY,
    MOUNTS_KEY,
    NODES,
    ClusterRecord,
    ConversionRecord,
    HistoryRecord,
    decode,
    encode,
    unknown_format,
)

log = logging.getLogger("ckptfs.upgrade")

OLD_FORMAT = 2
STALLED_S = 10.0  # without a transaction of the converting node
POLL_S = 0.1
TXN_KEYS, TXN_BYTES = 120, 512 << 10  # etcd accepts 128 operations and 1.5 MiB


async def read_cluster(etcd: Etcd) -> ClusterRecord | None:
    """Returns format and id of the cluster; None: etcd does not have it."""
    kv, _ = await etcd.get(FORMAT_KEY)
    return None if kv.value is None else decode(ClusterRecord, kv.key, kv.value)


async def read_old_history(etcd: Etcd) -> tuple[str, int]:
    """Returns the name of etcd's history in format 2, and its last revision; also after the conversion."""
    result = await etcd.txn(Txn().get(CONVERTED_KEY).get(HISTORY_KEY))
    converted, history = ((kvs[0].value if kvs else None) for kvs in result.found)
    if converted is not None:
        record = decode(ConversionRecord, CONVERTED_KEY, converted)
        return record.history, record.revision
    name = "" if history is None else decode(list[object], HISTORY_KEY, history)[0]
    return str(name), result.revision


async def convert_cluster(etcd: Etcd, on_progress: Callable[[], None]) -> None:
    """Returns when the cluster has the current format. Many nodes may call it at once. Raises CkptfsError."""
    seen_revision, stalled_s = 0, 0.0
    while (cluster := await read_cluster(etcd)) is not None and cluster.format != FORMAT:
        if cluster.format != OLD_FORMAT:
            raise unknown_format(cluster.format)
        on_progress()
        other, _ = await etcd.get(CONVERTING_KEY)
        if other.revision != seen_revision:
            seen_revision, stalled_s = other.revision, trio.current_time() + STALLED_S
        if other.value is not None and trio.current_time() < stalled_s:
            await trio.sleep(POLL_S)
            continue
        try:
            await _Conversion(etcd, cluster, on_progress).run(other)
        except CkptfsError as error:
            raise CkptfsError(f"cannot convert the cluster from format 2: {error}") from error


class _Conversion:
    """One attempt. It returns early if another node converts the cluster, or if an old node starts."""

    def __init__(self, etcd: Etcd, cluster: ClusterRecord, on_progress: Callable[[], None]) -> None:
        self._etcd = etcd
        self._cluster = cluster
        self._on_progress = on_progress
        self._name = uuid.uuid4().hex.encode()

    async def run(self, other: Kv) -> None:
        """Converts the cluster. *other*: the key `_converting`, missing or of a stalled attempt."""
        kvs, _ = await self._etcd.get_range(b"_", b"{")
        old = {kv.key: kv.value or b"" for kv in kvs}
        if old.get(FORMAT_KEY) != encode(self._cluster):
            return
        if running := [key[len(NODES) :] for key in old if key.startswith(NODES)]:
            raise CkptfsError(
                f"node {running[0].decode(errors='replace')} still runs the previous version: unmount all nodes "
                "first; if that node is dead, try again in a few seconds"
            )
        translation = Translation(old)
        begin = Txn().require_value(FORMAT_KEY, old[FORMAT_KEY])
        begin.require_revision(CONVERTING_KEY, other.revision).put(CONVERTING_KEY, self._name)
        try:
            if (await self._etcd.txn(_delete_new_keys(begin))).succeeded:
                # each change of the old release writes the key `rev`
                last_change = next((kv.revision for kv in kvs if kv.key == b"rev"), 0)
                await self._write(translation, last_change)
        finally:
            undo = Txn().require_value(CONVERTING_KEY, self._name).delete(CONVERTING_KEY)
            with contextlib.suppress(EtcdError):  # the next attempt deletes them
                await self._etcd.txn(_delete_new_keys(undo))

    def _guarded(self) -> Txn:
        return Txn().require_value(CONVERTING_KEY, self._name).require_absent(*below(NODES))

    async def _write(self, translation: Translation, last_change: int) -> None:
        for txn in self._batches(translation.keys):
            self._on_progress()
            if not (await self._etcd.txn(txn.put(CONVERTING_KEY, self._name))).succeeded:
                return
        record = ConversionRecord(*await read_old_history(self._etcd), translation.arenas)
        txn = self._guarded().require_revision(b"rev", last_change)
        txn.put(FORMAT_KEY, encode(ClusterRecord(FORMAT, self._cluster.cluster_id)))
        txn.put(HISTORY_KEY, encode(HistoryRecord(uuid.uuid4().hex[:12])))
        txn.put(MOUNTS_KEY, b"%d" % translation.last_arena).put(CONVERTED_KEY, encode(record))
        for head in OLD_HEADS:
            txn.delete(*below(head))
        for key in (*OLD_KEYS, CONVERTING_KEY):
            txn.delete(key)
        if (await self._etcd.txn(txn)).succeeded:
            log.info("converted the cluster in etcd from format %d to %d", OLD_FORMAT, FORMAT)

    def _batches(self, keys: dict[bytes, object]) -> Iterator[Txn]:
        txn, count, size_bytes = self._guarded(), 0, 0
        for key, record in keys.items():
            if count >= TXN_KEYS or size_bytes >= TXN_BYTES:
                yield txn
                txn, count, size_bytes = self._guarded(), 0, 0
            value = encode(record)
            txn.put(key, value)
            count, size_bytes = count + 1, size_bytes + len(key) + len(value)
        yield txn


def _delete_new_keys(txn: Txn) -> Txn:
    for head in NEW_HEADS:
        txn.delete(*below(head))
    return txn
