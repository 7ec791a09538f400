"""Reads all names and all records of objects from etcd, for a comparison with the store while no node is elected."""

import msgspec

from fs.storage.object_metadata import key_part
from fs.types import ROOT_NUMBER, InodeNumber
from replicator.cluster import schema
from replicator.cluster.etcd import Etcd, below
from replicator.cluster.names.model import records
from replicator.cluster.names.model.records import Place, Record
from replicator.cluster.schema import StoredObjectRecord


class EtcdTree:
    """The names and the records of objects in etcd, by object key."""

    def __init__(self) -> None:
        self.files: dict[str, Record] = {}
        self.unlisted: set[str] = set()  # directories in which the store may have further names
        self.places: dict[str, Place] = {}
        self.names: dict[InodeNumber, list[Place]] = {}
        self.objects: dict[str, StoredObjectRecord] = {}
        self.record_keys: dict[str, list[bytes]] = {}  # a restore of etcd can add outdated ones

    @classmethod
    async def read(cls, etcd: Etcd) -> EtcdTree:
        tree = cls()
        entries: dict[InodeNumber, dict[bytes, Record]] = {}
        for kv in (await etcd.get_range(*below(b"name/")))[0]:
            parent, name = records.place_of(kv.key)
            entries.setdefault(parent, {})[name] = records.decode(kv.key, kv.value or b"")
        if any(root.is_unlisted for root in entries.get(records.ROOT_PLACE[0], {}).values()):
            tree.unlisted.add("")
        waiting = [("", ROOT_NUMBER)]
        while waiting:
            prefix, parent = waiting.pop()
            for name, record in entries.pop(parent, {}).items():
                key = prefix + key_part(name) + "/" * record.is_dir
                tree.files[key], tree.places[key] = record, (parent, name)
                tree.names.setdefault(record.ino, []).append((parent, name))
                if record.is_dir:
                    waiting.append((key, record.ino))
                if record.is_unlisted:
                    tree.unlisted.add(key)
        kvs, _ = await etcd.get_range(*below(b"object/"))
        for kv in sorted(kvs, key=lambda kv: kv.revision):
            _, key = records.object_of(kv.key)
            tree.record_keys.setdefault(key, []).append(kv.key)
            if not tree.is_stored(key):
                tree.objects[key] = schema.decode(StoredObjectRecord, kv.key, kv.value or b"")
        return tree

    def is_stored(self, key: str) -> bool:
        """Returns whether a name has the contents of its recorded object."""
        file, stored = self.files.get(key), self.objects.get(key)
        if file is None or stored is None:
            return False
        return file.ino == stored.ino and (file.is_dir or file.version == stored.version)


async def read_unsure(etcd: Etcd) -> set[str]:
    """Returns the keys of the objects that the last elected node was about to change."""
    intents, _ = await etcd.get_range(*below(schema.UNSURE))
    return {key for kv in intents for key in msgspec.json.decode(kv.value or b"[]", type=list[str])}
