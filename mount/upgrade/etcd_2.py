"""Translates the keys of a cluster from format 2 to the current format. Pure.

    dentry/<parent>/<name>    inode number, and whether it is a directory
    inode/<ino>               Inode2
    time/<ino>                when the names in a directory changed last (ns, big-endian)
    xattr/<ino>/<name>        the value
    holder/<ino>/<node>       version, and the id of the arena that has it; "-": the node has evicted it
    durable/<key>             Object2

Invariants:
- Inode numbers and versions stay, so the backing files in all arenas stay valid.
- Format 2 names arenas by their ids, and etcd does not have their numbers. Each holder therefore gets a new number.
- No translated key is a key of format 2. The time of a directory is in its record until the directory changes.
"""

import stat
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from fs.errors import CkptfsError
from fs.types import ROOT_NUMBER, InodeNumber
from replicator.cluster.names.model import records
from replicator.cluster.names.model.name_changes import MAX_LINKS
from replicator.cluster.names.model.records import ROOT_PLACE, Place, Record
from replicator.cluster.schema import MOUNTS_KEY, BadRecord, StoredObjectRecord, decode

OLD_HEADS = b"dentry/ inode/ time/ xattr/ holder/ durable/ forced/ _epoch/ _op/".split()
OLD_KEYS = b"rev moves beat merged".split()
NEW_HEADS = b"name/ where/ sub/ copy/ object/".split()
EVICTED = "-"


class Inode2(NamedTuple):
    """The attributes of an inode. *owner*: NODE@ARENA_ID of the writer, a holder unless it says otherwise."""

    mode: int
    uid: int
    gid: int
    rdev: int
    size: int
    mtime_ns: int
    ctime_ns: int
    version: int
    owner: str
    target: bytes | None
    closed_ns: int


class Object2(NamedTuple):
    """An object in the store."""

    ino: InodeNumber
    version: int
    size: int
    etag: str
    at_ns: int
    mode: int
    uid: int
    gid: int
    mtime_ns: int
    whole: bytes
    block_bytes: int
    blocks: bytes


class Translation:
    """The translation of all keys *old* of a cluster. Raises CkptfsError.

    *keys*: the new keys with their values. *arenas*: the new numbers by arena id. *last_arena*: the highest number.
    """

    def __init__(self, old: Mapping[bytes, bytes]) -> None:
        self._old = old
        self.keys: dict[bytes, object] = {}
        self.arenas: dict[str, int] = {}
        try:
            self.last_arena = int(old.get(MOUNTS_KEY, b"0"))
            self._translate_inodes()
            self._translate_objects()
        except ValueError as error:
            raise BadRecord(f"etcd has an invalid key: {error}") from None

    def _below(self, head: bytes) -> Iterator[tuple[bytes, bytes]]:
        return ((key, value) for key, value in self._old.items() if key.startswith(head))

    def _by_inode(self, head: bytes) -> dict[InodeNumber, dict[bytes, bytes]]:
        """Returns the values of the keys HEAD/<ino>/<name>, by inode and name."""
        values: dict[InodeNumber, dict[bytes, bytes]] = defaultdict(dict)
        for key, value in self._below(head):
            _, ino, name = key.split(b"/", 2)
            values[InodeNumber(int(ino, 16))][name] = value
        return values

    def _translate_inodes(self) -> None:
        places: dict[InodeNumber, list[Place]] = defaultdict(list, {ROOT_NUMBER: [ROOT_PLACE]})
        for key, value in self._below(b"dentry/"):
            _, parent, name = key.split(b"/", 2)
            ino, _ = decode(tuple[InodeNumber, bool], key, value)
            places[ino].append((InodeNumber(int(parent, 16)), name))
        xattrs, holders = self._by_inode(b"xattr/"), self._by_inode(b"holder/")
        for ino, names in places.items():
            if len(names) > MAX_LINKS:
                raise CkptfsError(
                    f"the file {names[0][1]!r} has {len(names)} hard links, and a cluster allows {MAX_LINKS}: "
                    "replace some by copies with the previous version of ckptfs"
                )
            record = self._record(ino, len(names), xattrs[ino], holders[ino])
            self.keys[records.where_key(ino)] = names
            self.keys |= {records.name_key(place): record for place in names}
            self.keys |= {records.copy_key(ino, arena): record.version for arena in record.holders}
            if record.is_dir and ino != ROOT_NUMBER:
                self.keys[records.sub_key(names[0][0], ino)] = 1

    def _record(
        self, ino: InodeNumber, links: int, xattrs: dict[bytes, bytes], holders: dict[bytes, bytes]
    ) -> Record:
        key = b"inode/%016x" % int(ino)
        inode = decode(Inode2, key, self._old.get(key, b""))
        mtime_ns = int.from_bytes(self._old.get(b"time/%016x" % int(ino), b"")) or inode.mtime_ns
        arenas = self._holders(inode, holders) if stat.S_ISREG(inode.mode) else ()
        writer = self.arenas.get(inode.owner.partition("@")[2], 0) if arenas else 0
        return Record(
            ino, inode.mode, inode.uid, inode.gid, links, inode.ctime_ns, mtime_ns, inode.version,
            inode.size, writer, arenas, inode.rdev, inode.target, xattrs,
        )  # fmt: skip

    def _holders(self, inode: Inode2, holders: dict[bytes, bytes]) -> tuple[int, ...]:
        """Returns the arenas that have the current version, that of the writer first."""
        writer, _, arena_id = inode.owner.partition("@")
        by_node = {writer.encode(): arena_id}
        for node, value in holders.items():
            version, arena_id = decode(tuple[int, str], b"holder/", value)
            if version == inode.version:
                by_node[node] = arena_id
        return tuple(self._number(id_) for id_ in by_node.values() if id_ not in ("", EVICTED))

    def _number(self, arena_id: str) -> int:
        if arena_id not in self.arenas:
            self.arenas[arena_id] = self.last_arena = self.last_arena + 1
        return self.arenas[arena_id]

    def _translate_objects(self) -> None:
        for key, value in self._below(b"durable/"):
            stored = decode(Object2, key, value)
            name = key.partition(b"/")[2].decode(errors="surrogatepass")
            record = StoredObjectRecord(*stored[:9], stored.block_bytes, stored.blocks)
            self.keys[records.object_key(stored.version, stored.ino, name)] = record
