"""Stores the keeper's records in etcd, in several keys if one request cannot hold them.

Invariants:
- A record that fits is one key, as in earlier releases. These take a larger one for a newer format, and read its
  series again.
- The parts of a record are written before its head, which names them by their checksum. So a keeper that dies leaves
  the old record or the new one. Parts without a head are deleted with the next head, or by the next keeper.
"""

from collections.abc import Awaitable, Callable

import xxhash

from replicator.cluster.etcd import Etcd, Txn, below
from replicator.saves.cluster.keys import KEEPER, PARTS, record_key

PART_BYTES = 1_400_000  # etcd accepts a request of 1.5 MiB
HEAD = b"\xff"  # the first byte of a head; no format of fs.checkpoints.records has it


def _parts_of(record_id: str, checksum: bytes = b"") -> bytes:
    return PARTS + record_id.encode() + b"/" + checksum


def _checksum(data: bytes) -> bytes:
    return xxhash.xxh3_128_hexdigest(data).encode()


class LargeRecords:
    """The records in *etcd*. *commit* executes a transaction as the keeper. Methods raise EtcdError."""

    def __init__(self, etcd: Etcd, commit: Callable[[Txn], Awaitable[None]]) -> None:
        self._etcd = etcd
        self._commit = commit
        self._divided: set[str] = set()  # the records that may have parts

    async def load(self) -> dict[str, bytes]:
        """Returns all records by id. One whose parts are damaged is returned as its head, which no reader accepts."""
        kvs, _ = await self._etcd.get_range(*below(KEEPER))
        records = {
            kv.key.removeprefix(KEEPER).decode(errors="replace"): kv.value or b"" for kv in kvs
        }
        self._divided = {record_id for record_id, data in records.items() if data.startswith(HEAD)}
        named = {_parts_of(each, records[each].removeprefix(HEAD)): each for each in self._divided}
        parts: dict[bytes, list[bytes]] = {}
        start, end = below(PARTS)
        # one at a time: some versions of etcd send no answer above 4 MiB
        while found := (await self._etcd.txn(Txn().get(start, end, limit=1))).found[0]:
            start, prefix = found[0].key + b"\0", found[0].key.rpartition(b"/")[0]
            if prefix in named:
                parts.setdefault(prefix, []).append(found[0].value or b"")
            else:
                await self._commit(Txn().delete(found[0].key))
        for prefix, pieces in parts.items():
            if prefix.endswith(_checksum(data := b"".join(pieces))):
                records[named[prefix]] = data
        return records

    async def save(self, record_id: str, data: bytes | None) -> None:
        """Replaces a record, or deletes it."""
        txn, key = Txn(), record_key(record_id)
        first, end = below(_parts_of(record_id))
        if data is not None and len(data) > PART_BYTES:
            self._divided.add(record_id)
            prefix = _parts_of(record_id, checksum := _checksum(data)) + b"/"
            for number, at in enumerate(range(0, len(data), PART_BYTES)):
                await self._commit(Txn().put(prefix + b"%04d" % number, data[at : at + PART_BYTES]))
            own_first, own_end = below(prefix)
            txn.delete(first, own_first).delete(own_end, end)
            await self._commit(txn.put(key, HEAD + checksum))
            return
        if record_id in self._divided:
            txn.delete(first, end)
        await self._commit(txn.delete(key) if data is None else txn.put(key, data))
        self._divided.discard(record_id)
