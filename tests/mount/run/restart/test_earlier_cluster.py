"""A cluster is killed at any point of an upload. Its own requests keep the RAM valid, and a user's changes do not."""

import random
import shutil

import pytest

from fs.storage.directory.store import DirectoryStore
from fs.storage.object_metadata import PREFIX
from mount.run.restart.earlier_cluster import _ClusterRam
from mount.run.restart.store_changes import compare_ram
from replicator.cluster.names.model.records import Record
from replicator.cluster.schema import StoredObjectRecord
from replicator.writeback.cluster.etcd_tree import EtcdTree

OLD = {"old/": 1, "old/w.pt": 2, "a.pt": 3, "last.pt": 4, "latest": 5}
NEW = {"new/": 6, "new/w.pt": 7, "b.pt": 3, "last.pt": 8, "latest": 9}
REQUESTS = "-latest +new/ +new/w.pt +b.pt -a.pt +last.pt +latest -old/w.pt -old/".split()
USERS = [
    lambda top: (top / "last.pt").unlink(),
    lambda top: (top / "latest").write_text("mine"),
    lambda top: (top / "b.pt").write_text("mine"),
    lambda top: shutil.rmtree(top) or top.mkdir(),
]


def file_of(key, ino):
    if key.endswith("/"):
        return Record(ino, 0o40755)
    return Record(ino, 0o100644, mtime_ns=ino * 10**9, version=ino, size=1, holders=(1,))


def upload(store, key, ino):
    file = file_of(key, ino)
    meta = {f"{PREFIX}generation": str(file.version), f"{PREFIX}mtime-ns": str(file.mtime_ns)}
    etag = store.put(key, b"x" * file.size, meta | {f"{PREFIX}mode": f"{file.mode & 0o777:04o}"})
    return StoredObjectRecord(ino, file.version, file.size, etag, 0, file.mode, 0, 0, file.mtime_ns)


@pytest.mark.parametrize("seed", range(40))
def test_unrecorded_requests_are_no_outside_changes(tmp_path, seed):
    chance, store, tree = random.Random(seed), DirectoryStore(str(tmp_path)), EtcdTree()
    tree.objects = {key: upload(store, key, ino) for key, ino in OLD.items()}
    tree.files = {key: file_of(key, ino) for key, ino in NEW.items()}
    tree.names = {ino: [] for ino in NEW.values()}
    recorded, done = sorted(chance.choices(range(len(REQUESTS) + 1), k=2))
    for number, request in enumerate(REQUESTS[:done]):
        key, objects = request[1:], tree.objects if number < recorded else {}
        if request[0] == "+":
            objects[key] = upload(store, key, NEW[key])
        else:
            store.delete(key)
            objects.pop(key, None)
    assert compare_ram(_ClusterRam(tree, {*OLD, *NEW}, store), []) == ("", [], {})
    chance.choice(USERS)(tmp_path)
    store = DirectoryStore(str(tmp_path))
    assert "has changed" in compare_ram(_ClusterRam(tree, {*OLD, *NEW}, store), []).obstacle
