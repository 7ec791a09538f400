"""Looks into etcd, the arenas and the object store of a virtual cluster, without a request that could change them.

A view has the contents of each key, or None if they cannot be read.
"""

import os

import msgspec

from fs.checkpoints.aside import is_aside
from fs.checkpoints.names import ASIDE
from fs.posix.orphans import LINGERING_BYTES
from fs.storage.base import MANIFESTS, OWNER_KEY
from fs.storage.manifests import LESSONS_KEY, Manifest
from fs.storage.object_metadata import parse_metadata
from fs.types import ROOT_NUMBER
from replicator.cluster.etcd import below
from replicator.cluster.names.model.records import decode, place_of
from replicator.saves.history.archive import HISTORY_KEY


def _records(cluster):
    """Returns the record of each key in etcd."""
    children = {}
    for kv in cluster.etcd.model.between(*below(b"name/")):
        parent, name = place_of(kv.key)
        children.setdefault(parent, {})[name.decode()] = decode(kv.key, kv.value)

    def walk(top, ino):
        for name, record in children.get(ino, {}).items():
            yield top + name + "/" * record.is_dir, record
            yield from walk(f"{top}{name}/", record.ino)

    return dict(walk("", ROOT_NUMBER))


def _mtime_ns(found):
    return parse_metadata(found.meta, len(found.data)).mtime_ns


def of_cluster(cluster):
    """Returns the view of a node that reads every file."""
    stored = {_mtime_ns(each): each.data for each in cluster.store._objects.values()}

    def contents(record):
        for node in cluster.reachable() if record.is_file else ():
            attr = node.parts.core.index.attr_by_number(record.ino)
            is_here = attr and attr.cached and attr.version == record.version
            if is_here and not node.parts.core.open_files.has_writers(attr.ino):
                return node.parts.vfs.arena.read(attr.ino, record.size)
        return stored.get(record.mtime_ns) if record.is_file else record.target

    return {key: contents(record) for key, record in _records(cluster).items()}


def of_store(store):
    """Returns the view of a reader that follows the manifests."""
    objects, view = store._objects, {}
    manifests = (
        msgspec.json.decode(each.data, type=Manifest)
        for key, each in objects.items()
        if key.startswith(f"{MANIFESTS}series/")
    )
    for manifest in sorted(manifests, key=lambda each: each.saved_ns):
        for file in (*manifest.files, *manifest.pointers):
            places = filter(None, map(objects.get, (file.path, file.spare)))
            copies = (each.data for each in places if _mtime_ns(each) == file.mtime_ns)
            view[file.path] = file.text or next(copies, None)
        data = [file.path for file in manifest.files if file.as_file(0).is_data]
        if len(data) == 1 and view[data[0]] is None and data[0] in objects:
            view[data[0]] = objects[
                data[0]
            ].data  # one request replaces such a save, without a spare
    return view


def _large_files(cluster):
    """Returns the size of each version in RAM by its time, which is unique."""
    folders = (
        node.run_dir / "arena" / name for node in cluster.reachable() for name in ("data", "held")
    )
    files = (entry.stat() for folder in folders for entry in os.scandir(folder))
    return {
        each.st_mtime_ns: each.st_size for each in files if 512 * each.st_blocks > LINGERING_BYTES
    }


def used_bytes(cluster):
    """Returns the size of the distinct closed versions in RAM."""
    sizes = _large_files(cluster)
    sizes = {at_ns: size for at_ns, size in sizes.items() if at_ns > 2 * 10**18}  # not being copied
    for node in cluster.reachable():
        open_files = node.parts.core.open_files
        for ino in open_files.writing_inodes():
            sizes.pop(open_files.arena.stat(ino).st_mtime_ns, None)
    return sum(sizes.values())


def leftovers(cluster):
    """Describes data and records that belong to no name. Only files that were set aside may have a name."""
    records = _records(cluster)
    left = [key for key in records if not is_aside(key)]
    in_ram = _large_files(cluster).keys() - {record.mtime_ns for record in records.values()}
    left += [f"the version of {at_ns} in RAM" for at_ns in in_ram]
    of_mount = {OWNER_KEY, LESSONS_KEY, HISTORY_KEY, ASIDE + "/"}
    left += cluster.store._objects.keys() - records.keys() - of_mount
    keys = {kv.key.decode() for kv in cluster.etcd.model.between(*below(b"keeper/"))}
    return [*left, *keys - {"keeper/notes", "keeper/followed", "keeper/members"}]
