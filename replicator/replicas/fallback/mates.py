"""Finds the other files of a lost file's save in the record of its writer: they can lie in any directory."""

from collections.abc import Collection, Iterable, Iterator

from fs.checkpoints.kinds import SMALL_BYTES
from fs.threads import in_slices
from fs.types import InodeNumber
from fs.writers.known import KnownWriters
from fs.writers.writes import Writer
from replicator.cluster.etcd import Etcd, below
from replicator.cluster.names.model.content_versions import arena_of
from replicator.cluster.names.model.records import Record
from replicator.cluster.names.model.version_origins import Origin
from replicator.cluster.names.requests.journal_rows import rows_head
from replicator.replicas.fallback.plan import BURST_GAP_NS, SAVE_GAP_NS


async def read_writers(
    etcd: Etcd, records: Collection[Record], others: Iterable[int]
) -> KnownWriters:
    """Returns the processes of the nodes that have written some versions. Raises EtcdError.

    *others*: the arenas that may have saved in step with a large one.
    """
    writers, arenas = KnownWriters(), {arena_of(record.version) for record in records}
    if any(record.size > SMALL_BYTES and Origin.REPLACED in record.origin for record in records):
        arenas.update(others)
    for arena in arenas:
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
        mates.update(_in_step(writers, writer, record.ino) if own.is_data else ())
    return mates


def _in_step(writers: KnownWriters, writer: Writer, ino: InodeNumber) -> Iterator[InodeNumber]:
    """Yields the files that other processes of a job have replaced together with one, this time and the last."""
    own = next((one for one in reversed(writer.writes) if one.ino == ino and one.replaced_ns), None)
    for other in writers.of_user(writer.uid) if own else ():
        if own and (other.has_died or not set(writer.launchers).isdisjoint(other.launchers)):
            for write in other.writes:
                lags_ns = (
                    write.ended_ns - own.ended_ns,
                    (write.replaced_ns or 0) - (own.replaced_ns or 0),
                )
                if write.ino and max(map(abs, lags_ns)) <= BURST_GAP_NS:
                    yield write.ino
