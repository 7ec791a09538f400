"""Applies the records of objects in etcd, and notes changes of the namespace for the publishing node.

Invariants:
- The publishing node (replicator.writeback.cluster.leader) knows all objects and all names. It ignores records from
  etcd, because its own are newer.
- Every other node follows the records of files that it wrote. It looks up others when it needs them
  (replicator.replicas.locations), and forgets them together with their files.
"""

from collections.abc import Callable, Iterable

from fs.metadata.object_table import StoredObject
from fs.storage.checksums import Digests
from fs.types import InodeNumber
from replicator.cluster.etcd import Kv
from replicator.cluster.names.model.records import object_key, object_of
from replicator.cluster.schema import StoredObjectRecord, decode, encode
from replicator.writeback.change_notices import ChangeNotices
from replicator.writeback.context import TransferContext
from replicator.writeback.publisher import Publisher


class StoreRecords:
    """The records of the objects in the store, as this node knows them.

    *compares*: whether this node knows all names, and compares them with the objects. *knows_all*: whether it has the
    records of all objects. *on_missing* is called on the publishing node if another node reports that an object is
    missing.
    """

    def __init__(
        self,
        transfer: TransferContext,
        publisher: Publisher,
        notices: ChangeNotices,
        on_missing: Callable[[StoredObject], None],
    ) -> None:
        self.is_publisher = False
        self.compares = self.knows_all = False
        self._on_missing = on_missing
        self._transfer = transfer
        self._node_ids = transfer.index.node_ids
        self._publisher = publisher
        self._notices = notices
        notices.pause()

    # changes of the namespace

    def know_all(self) -> None:
        """Keeps the records of all objects from now on, also if their files are deleted."""
        self.knows_all = True
        self._transfer.objects.disable_cascade_delete()

    def begin(self) -> None:
        """Compares all names with the objects, now that this node knows them, and follows their changes."""
        self._notices.resume()
        self.compares = True
        self._publisher.differences.recheck_all()

    def end(self) -> None:
        """Stops comparing, because this node no longer follows the names."""
        self._notices.pause()
        self.compares = self.knows_all = False
        with self._transfer.index.transaction():
            self._publisher.differences.clear()
            self._transfer.objects.enable_cascade_delete()

    # records in etcd

    def learn(self, kvs: Iterable[Kv]) -> None:
        """Applies changed records. Raises BadRecord."""
        for key, value, _ in kvs:
            number, name = object_of(key)
            record = None if value is None else decode(StoredObjectRecord, key, value)
            found = self._transfer.objects.get(name)
            is_known = found is not None and self._node_ids.ino(found.ino) == number
            if not self.is_publisher:
                if record is not None or is_known:
                    self._set(name, record)
            elif found and record is None and is_known:  # else the key was used again
                self._on_missing(found)

    def replace(self, old: Iterable[StoredObject], kvs: list[Kv]) -> None:
        """Replaces the local records of some objects. Raises BadRecord."""
        if self.is_publisher:
            return
        existing = {object_of(kv.key)[1] for kv in kvs}
        for found in old:
            if found.key not in existing:
                self._set(found.key, None)
        self.learn(kvs)

    def _set(self, name: str, record: StoredObjectRecord | None) -> None:
        objects = self._transfer.objects
        before = objects.get(name)
        inos = [] if before is None else [before.ino]
        if record is None:
            objects.drop(name)
        else:
            ino = self._node_ids.node(record.ino)
            if not self.knows_all and self._transfer.index.attr(ino) is None:
                return  # read again with the file
            inos.append(ino)
            objects.put(
                StoredObject(
                    name, ino, record.version, record.size, record.etag, record.at_ns,
                    record.mode, record.uid, record.gid, record.mtime_ns, record.names,
                )
            )  # fmt: skip
            if record.block_bytes:
                digests = Digests(record.size, record.block_bytes, record.blocks)
                objects.set_digests(ino, record.version, digests)
            self._transfer.stored()
        objects.mark_sure(name)
        if self.compares:
            self._publisher.differences.recheck(*inos)
            self._publisher.wake()

    def key_of(self, found: StoredObject) -> bytes:
        return object_key(found.version, self._node_ids.ino(found.ino), found.key)

    def encode(self, found: StoredObject) -> bytes:
        digests = self._transfer.objects.digests(found.ino, found.version)
        return encode_object(found, self._node_ids.ino(found.ino), digests)[1]


def encode_object(
    found: StoredObject, ino: InodeNumber, digests: Digests | None
) -> tuple[bytes, bytes]:
    """Returns the key and the value of an object's record. *ino*: the number of the inode in the cluster."""
    digests = digests or Digests(0, 0, b"")
    record = StoredObjectRecord(
        ino, found.version, found.size, found.etag, found.at_ns, found.mode, found.uid, found.gid,
        found.mtime_ns, digests.block_bytes, digests.blocks, found.names,
    )  # fmt: skip
    return object_key(found.version, ino, found.key), encode(record)
