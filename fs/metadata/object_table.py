"""Table of the objects that are in the object store, and of the checksums of local files.

Invariants:
- A row means that the object store holds one version of an inode under this key. It is written after the store has
  confirmed a change.
- Before a request that changes an object is sent, its key is marked as unsure. If the answer is lost, a HEAD
  request shows whether the object has changed.
- Checksums belong to one version of a file and are never used for another. Those of a cached version stay, also if
  the upload of an earlier one ends later: nothing else would show damage to these bytes.
- Piece tables are found by the checksum of the contents. The oldest are dropped when all exceed `PIECE_TABLES_BYTES`.
"""

import stat
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import msgspec

from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.metadata.database import Index
from fs.storage.base import ListedObject
from fs.storage.checksums import Digests
from fs.types import Attr, InodeNumber

UNKNOWN_MTIME_NS = -1
MAX_OTHER_DIGESTS = 4096
REPLACED_NOTE, UNCHECKED_NOTE, FORMER_NOTE = "replaced/", "unchecked", "former/"


class StoredObject(NamedTuple):
    """One object in the store. *version*: version of the file. *at_ns*: upload or discovery, ns since the epoch.

    Mode, owner and mtime are those in the object's metadata. *names*: the keys that a pointer names (`named_keys`).
    """

    key: str
    ino: int
    version: int
    size: int
    etag: str
    at_ns: int
    mode: int = 0
    uid: int = 0
    gid: int = 0
    mtime_ns: int = UNKNOWN_MTIME_NS
    names: str = ""

    @property
    def is_data(self) -> bool:
        """Whether it may hold the weights of a save to which it belongs."""
        return not self.key.endswith("/") and kind_of(self.key, self.size, in_save=True) is WEIGHTS

    @classmethod
    def of_version(cls, key: str, attr: Attr, names: tuple[str, ...] = ()) -> StoredObject:
        """Describes the object that a version of a file is to become."""
        size = attr.size if stat.S_ISREG(attr.mode) else 0
        attributes = attr.mode, attr.uid, attr.gid, attr.mtime_ns
        return cls(key, attr.ino, attr.version, size, "", 0, *attributes, SEPARATOR.join(names))

    def has_contents_of(self, attr: Attr) -> bool:
        """Returns whether the object holds the bytes of this version."""
        return (self.ino, self.version) == (attr.ino, attr.version)

    def has_attributes_of(self, attr: Attr) -> bool:
        """Returns whether the object's metadata have these attributes.

        The mtime of a directory changes with each entry, so it is uploaded only with another change.
        """
        is_current = stat.S_ISDIR(attr.mode) or self.mtime_ns == attr.mtime_ns
        return is_current and (self.mode, self.uid, self.gid) == (attr.mode, attr.uid, attr.gid)

    @property
    def is_foreign(self) -> bool:
        """Whether another program has put this object into a bucket. Its record then has the time of its file.

        An object without metadata gives its file that time. A copy with the metadata of ckptfs is recorded with the
        file's time if it appears while the mount runs.
        """
        return self.mtime_ns in (self.at_ns, self.at_ns - self.at_ns % 10**9)  # HEAD has seconds

    def is_relinked(self, listed: ListedObject) -> bool:
        """Returns whether another program has written this symlink again. Those of geesefs keep their ETag."""
        is_later = listed.modified_ns // 10**9 > self.at_ns // 10**9  # HEAD has seconds
        return stat.S_ISLNK(self.mode) and not listed.size and self.is_foreign and is_later

    @property
    def may_mark_directory(self) -> bool:
        """Whether it is an empty file of another program, which gives way to objects below its key."""
        return stat.S_ISREG(self.mode) and not self.size and self.is_foreign

    @property
    def named_keys(self) -> tuple[str, ...]:
        """The keys that the contents name, if the object is a pointer."""
        return tuple(self.names.split(SEPARATOR)) if self.names else ()


PIECE_TABLES_BYTES = 8 << 20  # for 4 TiB of files
SEPARATOR = "//"  # no key contains it


class ObjectTable:
    """Reads and writes the tables of objects and checksums in *index*. The caller starts transactions."""

    is_store_only = True

    def __init__(self, index: Index) -> None:
        self._index = index
        self._db = index.db
        # of a version beside the cached one
        self._other_digests: dict[int, tuple[int, Digests]] = {}

    def get(self, key: str) -> StoredObject | None:
        return next(self._select("WHERE key=?", key), None)

    def _select(self, condition: str, *values: int | str) -> Iterator[StoredObject]:
        return map(
            StoredObject._make, self._db.execute(f"SELECT * FROM object {condition}", values)
        )

    def is_empty(self) -> bool:
        return not self.page("", 1)

    def all(self) -> list[StoredObject]:
        return list(self._select(""))

    def of(self, ino: int) -> list[StoredObject]:
        """Returns the objects that hold any version of an inode."""
        return list(self._select("WHERE ino=?", ino))

    def copy_of(self, attr: Attr) -> StoredObject | None:
        """Returns an object that is sure to have the contents of this version."""
        found = (each for each in self.of(attr.ino) if each.has_contents_of(attr))
        return next((each for each in found if not self.is_unsure(each.key)), None)

    def failed(self, found: StoredObject, error: Exception) -> None:
        """Does nothing: a failed read does not mean that the object is missing from the store."""

    async def look_up(self, inos: Sequence[int]) -> bool:
        """Does nothing: the table has all objects."""
        return True

    def below(self, prefix: str) -> Iterator[StoredObject]:
        """Returns the objects whose keys begin with *prefix*, which ends in "/", sorted by key."""
        end = prefix[:-1] + "0"  # the character after "/"
        return self._select("WHERE key>=? AND key<? ORDER BY key", prefix, end)

    def has_below(self, prefix: str) -> bool:
        """Returns whether any key begins with *prefix*, which ends in "/"."""
        return next(self.below(prefix), None) is not None

    def has_entries(self, directory: str) -> bool:
        """Returns whether any object lies below the key of a directory, apart from the directory's own."""
        return any(found.key != directory for found in self.below(directory))

    def inodes_of_others(self, path: str, uid: int) -> list[int]:
        """Returns the inodes of the objects at or below a path that do not belong to a user."""
        query = "SELECT ino FROM object WHERE (key=? OR (key>=? AND key<?)) AND uid!=?"
        return [ino for (ino,) in self._db.execute(query, (path, path + "/", path + "0", uid))]

    def first_files(self, prefix: str) -> Iterator[StoredObject]:
        """Yields the first file at or below each entry of a directory. *prefix*: "" or ending in "/"."""
        condition = "WHERE key>=? AND key<? AND key NOT LIKE '%/' ORDER BY key LIMIT 1"
        after, end = prefix, prefix[:-1] + "0" if prefix else "\U0010ffff"
        while found := next(self._select(condition, after, end), None):
            yield found
            name, is_below, _ = found.key[len(prefix) :].partition("/")
            after = f"{prefix}{name}0" if is_below else found.key + "\0"

    def at_or_below(self, key: str) -> list[StoredObject]:
        """Returns the object of a file, or all objects below a directory ("": all)."""
        if not key:
            return self.all()
        found = self.get(key)
        return [*([] if found is None else [found]), *self.below(key + "/")]

    def page(self, after_key: str, limit: int) -> list[StoredObject]:
        """Returns up to *limit* objects after *after_key*, sorted by key."""
        return list(self._select("WHERE key>? ORDER BY key LIMIT ?", after_key, limit))

    def deleted_page(self, after_key: str, limit: int) -> tuple[str, list[StoredObject]]:
        """Returns those of the next *limit* objects whose inode is deleted, and the last key ("" at the end)."""
        is_deleted = "NOT EXISTS(SELECT 1 FROM inode i WHERE i.ino=o.ino AND i.nlink>0)"
        query = (
            f"SELECT {is_deleted},* FROM (SELECT * FROM object WHERE key>? ORDER BY key LIMIT ?) o"
        )
        rows = self._db.execute(query, (after_key, limit)).fetchall()
        last_key = rows[-1][1] if len(rows) == limit else ""
        return last_key, [StoredObject._make(row[1:]) for row in rows if row[0]]

    def pointers(self) -> list[StoredObject]:
        """Returns the objects that name other objects."""
        return list(self._select("WHERE names!=''"))

    def put(self, found: StoredObject) -> None:
        self._db.execute("INSERT OR REPLACE INTO object VALUES(?,?,?,?,?,?,?,?,?,?,?)", found)

    def drop(self, key: str) -> None:
        self._db.execute("DELETE FROM object WHERE key=?", (key,))

    def enable_cascade_delete(self) -> None:
        """Forgets objects together with their files from now on: another node of the cluster knows them all."""
        self._db.execute("DELETE FROM object WHERE ino NOT IN (SELECT ino FROM inode)")
        self._db.execute(
            "CREATE TEMP TRIGGER IF NOT EXISTS object_vanishes AFTER DELETE ON main.inode BEGIN"
            " DELETE FROM object WHERE ino=old.ino; DELETE FROM digest WHERE ino=old.ino; END"
        )

    def disable_cascade_delete(self) -> None:
        """Keeps objects whose files are deleted, which is the default."""
        self._db.execute("DROP TRIGGER IF EXISTS temp.object_vanishes")

    def is_durable(self, ino: int, version: int) -> bool:
        """Returns whether an object holds this version of a file."""
        query = "SELECT 1 FROM object WHERE ino=? AND version=? LIMIT 1"
        return self._db.execute(query, (ino, version)).fetchone() is not None

    # requests whose answer is unknown

    def mark_unsure(self, key: str, wanted: StoredObject | None) -> None:
        """Records that a request is about to change the object to *wanted* (None: to delete it)."""
        data = None if wanted is None else msgspec.json.encode(wanted)
        self._db.execute("INSERT OR REPLACE INTO unsure VALUES(?,?)", (key, data))

    def mark_sure(self, key: str) -> None:
        """Records that the row of a key is right."""
        self._db.execute("DELETE FROM unsure WHERE key=?", (key,))

    def unsure(self) -> dict[str, StoredObject | None]:
        """Returns the object that each unsure key may have now (None: deleted)."""
        rows = self._db.execute("SELECT key,wanted FROM unsure").fetchall()
        return {
            key: None if wanted is None else msgspec.json.decode(wanted, type=StoredObject)
            for key, wanted in rows
        }

    def is_unsure(self, key: str) -> bool:
        """Returns whether a request that changes the object may be running."""
        query = "SELECT 1 FROM unsure WHERE key=?"
        return self._db.execute(query, (key,)).fetchone() is not None

    # objects of other programs

    def are_of_one_file(self, one: StoredObject, other: StoredObject) -> bool:
        """Returns whether two objects are versions of one inode."""
        return self._index.node_ids.ino(one.ino) == self._index.node_ids.ino(other.ino)

    def mark_replaced(self, found: StoredObject) -> None:
        """Records that another program has replaced an object, so that this version is not uploaded over it."""
        self._index.set_note(REPLACED_NOTE + found.key, b"%d %d" % (found.ino, found.version))

    def replaced_version(self, key: str) -> tuple[int, ...] | None:
        """Returns inode and version of the object that another program has replaced under a key, if any."""
        note = self._index.note(REPLACED_NOTE + key)
        return None if note is None else tuple(map(int, note.split()))

    def forget_replaced(self, key: str) -> None:
        """Records that a key has an object of this mount again."""
        self._db.execute("DELETE FROM note WHERE key=?", (REPLACED_NOTE + key,))

    def set_former_mode(self, number: InodeNumber, mode: int) -> None:
        """Records the most that a file may grant in any group, when it loses its last object; 0 once it has another."""
        if mode:
            self._index.set_note(f"{FORMER_NOTE}{number}", b"%d" % mode)
        else:
            self._db.execute("DELETE FROM note WHERE key=?", (f"{FORMER_NOTE}{number}",))

    def former_mode(self, number: InodeNumber) -> int:
        return int(self._index.note(f"{FORMER_NOTE}{number}") or 0)

    def mark_unchecked(self) -> None:
        """Records that the existing files may have got their names without asking the store."""
        last_ino = self._db.execute("SELECT max(ino) FROM inode").fetchone()[0]
        self._index.set_note(UNCHECKED_NOTE, b"%d" % last_ino)

    def is_unchecked(self, ino: int) -> bool:
        """Returns whether a file existed at the last `mark_unchecked`."""
        return ino <= int(self._index.note(UNCHECKED_NOTE) or 0)

    # checksums

    def digests(self, ino: int, version: int) -> Digests | None:
        """Returns the checksums of this version of a file, or None if unknown."""
        query = "SELECT size,block_bytes,blocks FROM digest WHERE ino=? AND version=?"
        row = self._db.execute(query, (ino, version)).fetchone()
        if row is not None:
            return Digests(*row)
        other = self._other_digests.get(ino)
        return other[1] if other is not None and other[0] == version else None

    def drop_digests(self, ino: int) -> None:
        self._other_digests.pop(ino, None)
        self._db.execute("DELETE FROM digest WHERE ino=?", (ino,))

    def set_digests(self, ino: int, version: int, digests: Digests) -> None:
        """Stores the checksums of a version. They replace those of another one, unless that is cached."""
        now = self._index.attr(ino)
        self._other_digests.pop(ino, None)
        if now and now.cached and now.version != version and self.digests(ino, now.version):
            self._other_digests[ino] = version, replace(digests, pieces=b"")
            if len(self._other_digests) > MAX_OTHER_DIGESTS:
                del self._other_digests[next(iter(self._other_digests))]
        else:
            self._db.execute(
                "INSERT OR REPLACE INTO digest VALUES(?,?,?,?,?)",
                (ino, version, digests.size, digests.block_bytes, digests.blocks),
            )
        self.set_piece_table(digests, digests.pieces)

    def piece_table(self, digests: Digests) -> bytes:
        """Returns the piece table of the contents with these checksums; b"" if unknown."""
        query = "SELECT checksums FROM piece WHERE whole=?"
        row = self._db.execute(query, (digests.whole,)).fetchone()
        return row[0] if row is not None and digests.has_table(row[0]) else b""

    def set_piece_table(self, digests: Digests, table: bytes) -> None:
        """Stores a piece table, unless it is empty."""
        if not table:
            return
        self._db.execute("INSERT OR REPLACE INTO piece VALUES(NULL,?,?)", (digests.whole, table))
        rows = self._db.execute("SELECT id,length(checksums) FROM piece ORDER BY id DESC")
        total_bytes = 0
        for number, length in rows.fetchall():
            if total_bytes and total_bytes + length > PIECE_TABLES_BYTES:
                self._db.execute("DELETE FROM piece WHERE id<=?", (number,))
                break
            total_bytes += length
