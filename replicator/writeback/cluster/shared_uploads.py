"""Records unfinished multipart uploads in etcd, so that the next elected node continues or aborts them.

Invariants:
- An upload is recorded before its first part is sent.
- Each part that the store lists for a recorded upload has the right contents (fs.storage.body). An earlier release
  has left out the checksum where that was not certain. Such an upload can only be aborted.
- A record stays until its entry has left the table of unfinished uploads.
"""

import logging

import trio

from fs.storage.checksums import digest
from fs.threads import in_parts, in_slices
from fs.types import Attr
from replicator.cluster.etcd import Kv
from replicator.cluster.schema import UPLOADS, BadRecord, UploadRecord, decode, encode
from replicator.writeback.cluster.group_commit import MAX_KEYS, GroupCommit
from replicator.writeback.context import TransferContext
from replicator.writeback.multipart_table import UploadEntry

log = logging.getLogger("ckptfs.upload")

PRUNE_S = 2.0


class SharedUploads:
    """Implements replicator.writeback.context.UploadRecords. *commit* writes as the elected node."""

    def __init__(self, transfer: TransferContext, commit: GroupCommit) -> None:
        self._table = transfer.multipart_table
        self._node_ids = transfer.index.node_ids
        self._commit = commit
        self._attributes: dict[str, tuple[int, int, int, int] | None] = {}  # by upload ID

    async def take_over(self, kvs: list[Kv]) -> None:
        """Adds the uploads of earlier terms to the table."""
        self._attributes, known = {}, self._table.upload_ids()
        async for kv in in_slices(kvs):
            try:
                record = decode(UploadRecord, kv.key, kv.value or b"")
            except BadRecord as error:
                log.warning("%s; that upload begins again", error)
                continue
            self._attributes[record.upload_id] = record.attributes if record.whole else None
            if record.upload_id not in known:
                file = record.key, self._node_ids.node(record.ino), record.version, record.whole
                self._table.begin(*file, record.part_bytes, None, 0, record.upload_id)

    async def run(self) -> None:
        """Deletes the records of completed and aborted uploads, until cancelled."""
        while True:
            await trio.sleep(PRUNE_S)
            if self._attributes:
                ended = sorted(self._attributes.keys() - self._table.upload_ids())
                async for upload_ids in in_parts(ended, MAX_KEYS):
                    await self._forget(*upload_ids)

    async def record(self, entry: UploadEntry, attr: Attr) -> None:
        assert entry.upload_id is not None
        attributes = _attributes_of(attr)
        self._attributes[entry.upload_id] = attributes
        record = UploadRecord(
            entry.key, entry.upload_id, self._node_ids.ino(entry.ino), entry.version, entry.whole,
            entry.part_bytes, attributes,
        )  # fmt: skip
        await self._commit.write({_key_of(entry.upload_id): encode(record)})

    async def _forget(self, *upload_ids: str) -> None:
        await self._commit.write(dict.fromkeys(map(_key_of, upload_ids)))
        for upload_id in upload_ids:
            self._attributes.pop(upload_id, None)

    def has(self, upload_id: str) -> bool:
        return self._attributes.get(upload_id) is not None

    def began_with(self, upload_id: str, attr: Attr) -> bool:
        return self._attributes.get(upload_id) == _attributes_of(attr)


def _attributes_of(attr: Attr) -> tuple[int, int, int, int]:
    return attr.mode, attr.uid, attr.gid, attr.mtime_ns


def _key_of(upload_id: str) -> bytes:
    return UPLOADS + digest(upload_id.encode()).hex().encode()
