"""Finds the other files of a lost file's save in the record of its writer: they can lie in any directory."""

from collections.abc import Collection

from fs.threads import in_slices
from fs.types import InodeNumber
from fs.writers.known import KnownWriters
from replicator.cluster.etcd import Etcd, below
from replicator.cluster.names.journal_rows import rows_head
from replicator.cluster.names.records import Record
from replicator.cluster.names.versions import arena_of
from replicator.replicas.fallback.plan import SAVE_GAP_NS


async def read_writers(etcd: Etcd, records: Collection[Record]) -> KnownWriters:
    """Returns the processes of the nodes that have written some versions. Raises EtcdError."""
    writers = KnownWriters()
    for arena in {arena_of(record.version) for record in records}:
        kvs, _ = await etcd.get_range(*below(head := rows_head(arena)))
        async for kv in in_slices(kvs):
            writers.apply(arena, kv.key.removeprefix(head).decode(errors="replace"), kv.value)
    return writers


async def find_mates(writers: KnownWriters, lost: Collection[Record]) -> set[InodeNumber]:
    """Returns the files that the writers of *lost* have replaced at about the same time."""
    mates = set()
    async for record in in_slices(lost):
        own = writers.last_write(record.ino)
        if own is None or (writer := writers.get(own.writer)) is None:
            continue
        for write in writer.writes:
            is_near = abs(write.ended_ns - own.ended_ns) <= SAVE_GAP_NS
            if is_near and write.ino and write.replaced_ns is not None:
                mates.add(write.ino)
    return mates
