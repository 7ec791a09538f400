"""Implements replicator.writeback.others.arrivals.MountNames for the publishing node of a cluster.

Invariants:
- One transaction writes a name and the record of its object. It fails if another node has changed the name.
- Another node may have the right to the directory. A change is done only when that right has ended.
- No record stays without its name: the publisher would delete the object. So a change is followed to its end.
"""

import time
from collections.abc import Awaitable, Callable

import trio

from fs.checkpoints.records import OpenWriter
from fs.metadata.object_table import StoredObject
from fs.storage.base import as_directory
from fs.storage.object_metadata import parse_metadata
from fs.types import Attr, InodeNumber
from replicator.cluster.etcd import RETRY_S, Etcd, EtcdError, Txn, below
from replicator.cluster.names.model import records
from replicator.cluster.names.model.content_versions import arena_of, version_above
from replicator.cluster.names.requests.directory_recalls import DirectoryRecalls
from replicator.writeback.cluster.bucket_import import put_name
from replicator.writeback.cluster.leader import Leader
from replicator.writeback.cluster.store_records import encode_object
from replicator.writeback.others.arrivals import Arrival
from replicator.writeback.publisher import Publisher

ATTEMPT_S = 10.0


class ClusterArrivals:
    """*catch_up* returns when this node has all names that etcd has. *writers*: those of all nodes."""

    def __init__(
        self,
        etcd: Etcd,
        leader: Leader,
        publisher: Publisher,
        catch_up: Callable[[], Awaitable[None]],
        writers: Callable[[], Awaitable[list[OpenWriter]]],
        is_unlisted: Callable[[int], bool],
    ) -> None:
        self.is_unlisted = is_unlisted
        self._writers = writers
        self._etcd = etcd
        self._recalls = DirectoryRecalls(etcd.txn, etcd.grant)
        self._leader = leader
        self._differences = publisher.differences
        self._index = publisher.transfer.index
        self._objects = publisher.transfer.objects
        self._paths = publisher.transfer.paths
        self._is_bucket = as_directory(publisher.transfer.store) is None
        self._catch_up = catch_up

    def denies(self, parent: int, name: bytes) -> bool:
        return not self.is_unlisted(parent)

    async def add(self, parent: int, name: bytes, new: Arrival) -> bool:
        if self.is_unlisted(parent):
            return False  # a lookup imports it, and marks it if it is a directory
        index, place = self._index, self._index.place(parent, name)
        digests = parse_metadata(new.info.meta, new.info.size).digests
        index.reserve(1)
        with index.transaction():
            row = new.record(index.next_ino(), new.attr.version)
            self._objects.put(row)  # before the name, or the file would seem to be lost
            if digests is not None:
                self._objects.set_digests(row.ino, row.version, digests)
        term = self._leader.term
        txn = self._leader.transaction().require_present(records.where_key(place[0]))
        put_name(txn, place, new.attr._replace(ino=row.ino), new.target)
        txn.put(records.time_key(place[0]), records.encode(time.time_ns()))
        if await self._commit(txn, place, *encode_object(row, InodeNumber(row.ino), digests)):
            self._record(row)
            return True
        with index.transaction():
            if self._objects.get(row.key) == row and self._leader.term == term:
                self._objects.drop(row.key)
            self._differences.recheck(row.ino)
        return False

    async def update(self, parent: int, name: bytes, old: Attr, new: Arrival) -> bool:
        key = records.name_key(place := self._index.place(parent, name))
        txn, attr = self._leader.transaction(), new.attr
        if (before := await self._require_unchanged(txn, key, old)) is None:
            return False
        if (before.writer or self._is_bucket) and await self._is_written(new.info.key):
            return False
        version = version_above(arena_of(old.version), old.version)  # the key of its record stays
        record = records.replace(
            before, mode=attr.mode, uid=attr.uid, gid=attr.gid, ctime_ns=attr.ctime_ns,
            mtime_ns=attr.mtime_ns, size=attr.size, version=version, holders=(),
            writer=0, rdev=0, target=None,
        )  # fmt: skip
        txn.put(key, records.encode(record))
        _release_copies(txn, before, record)
        stored = encode_object(new.record(0, version), record.ino, None)
        if not await self._commit(txn, place, *stored):
            return False
        self._record(new.record(self._index.node_ids.node(record.ino), version))
        return True

    async def remove(self, parent: int, name: bytes, old: Attr, *, is_replaced: bool) -> bool:
        place, txn = self._index.place(parent, name), self._leader.transaction()
        if (record := await self._require_unchanged(txn, records.name_key(place), old)) is None:
            return False
        if self._is_bucket and await self._is_written(self._paths.key(parent, name)):
            return False  # a lifecycle rule has deleted last.pt, and another node is just overwriting it
        txn.delete(records.name_key(place)).put(
            records.time_key(place[0]), records.encode(time.time_ns())
        )
        if record.is_dir:
            txn.require_absent(*below(records.names_head(record.ino)))
            txn.delete(records.time_key(record.ino)).delete(records.sub_key(place[0], record.ino))
        _release_copies(txn, record, records.replace(record, links=0))
        return await self._commit(txn, place, records.where_key(record.ino), None)

    async def _is_written(self, key: str | None) -> bool:
        return any(each.key == key for each in await self._writers())

    async def _require_unchanged(self, txn: Txn, key: bytes, old: Attr) -> records.Record | None:
        """Returns the record of a name if it is the only name of this version, which *txn* then requires."""
        expected = self._index.node_ids.ino(old.ino), old.version, 1
        kv, _ = await self._etcd.get(key)
        if kv.value is None:
            return None
        record: records.Record = records.decode(key, kv.value)
        txn.require_revision(key, kv.revision)
        return record if (record.ino, record.version, record.links) == expected else None

    async def _commit(
        self, txn: Txn, place: records.Place, key: bytes, value: bytes | None
    ) -> bool:
        """Adds the change of a key, which shows the result if an answer is lost. Returns whether it has succeeded.

        Returns False when the term ends: the next one reads all records from etcd.
        """
        txn = txn.delete(key) if value is None else txn.put(key, value)
        term = self._leader.term
        while self._leader.is_here and self._leader.term == term:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + ATTEMPT_S):
                try:
                    is_done = (await self._etcd.txn(txn)).succeeded
                    is_done = is_done or (await self._etcd.get(key))[0].value == value
                    await self._recalls.recall(place[0])
                    await self._catch_up()
                    return is_done
                except EtcdError:
                    await trio.sleep(RETRY_S)
        return False

    def _record(self, row: StoredObject) -> None:
        with self._index.transaction():
            self._objects.put(row)
            self._differences.recheck(row.ino)


def _release_copies(txn: Txn, before: records.Record, now: records.Record) -> None:
    txn.delete(*below(records.copy_key(before.ino)))
    for arena in before.holders:
        txn.put(records.inbox_key(arena, before.ino), records.encode(now))
