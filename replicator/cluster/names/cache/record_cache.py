"""Local tables of names and inodes as etcd has them. They are a cache: any row can be dropped and read again.

Invariants:
- Only the keys `name` and `where` are kept. Names of a directory whose listing was read completely, and that have no
  row, do not exist. For any other name without a row nothing is known.
- An older answer of etcd never replaces a newer one.
- For a key that etcd lacks or has differently, as after a restore, the table `before` has etcd's value until the key
  is sent (replicator.cluster.names.lost_by_etcd.settling).
- Files that this node stores (*arena* is one of their holders) are never dropped.
"""

import logging
import math
import time
from collections import OrderedDict
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from fs.metadata.database import Index
from fs.types import NO_INODE, InodeNumber
from replicator.cluster.etcd import below
from replicator.cluster.names.model.records import (
    DESCRIPTIONS,
    Found,
    Known,
    Place,
    Record,
    decode,
    encode,
    inbox_key,
    is_head,
    name_key,
    names_head,
    place_of,
    where_key,
)
from replicator.cluster.schema import BadRecord

log = logging.getLogger("ckptfs.cluster")

_KEPT = (b"name/", b"where/")
_DESCRIBED_BYTES = 21  # the kind and the directory
_MAX_DESCRIBED = 10_000
_MAX_REMOVED = 10_000
# A file has a row for each name, and one from the inbox. They arrive in any order, and the latest one counts.
_LATEST_LAST = "key IN (SELECT key FROM before),revision,updated"
_ROW = "key,value,revision,as_of,stored,updated"


class CachedRow(NamedTuple):
    """A cached key (names.model.records.Found). *updated*: `RecordCache.updates` when it was written."""

    key: bytes
    value: bytes | None
    revision: int
    as_of: int
    is_stored: bool
    updated: int


def _decode(key: bytes, value: bytes | None) -> Any:
    return None if value is None else decode(key, value)


def _ino_of(value: object) -> InodeNumber | None:
    return value.ino if isinstance(value, Record) else None


def _outdated(
    rows: list[tuple[bytes, bytes | None, int]], in_etcd: dict[bytes, Record], known_upto: float
) -> set[bytes]:
    """Returns the keys of rows that must not replace what another node has restored.

    That node had seen the revision *known_upto*. A key that was written before is no news, however late it was read:
    it may only fill a gap, or replace an older record from a backup.
    """
    ctimes = {record.ino: record.ctime_ns for record in in_etcd.values()}
    old = {key: value for key, value, revision in rows if revision <= known_upto}
    keys = {key for key, value in old.items() if value is None}
    for key, value in old.items():
        if value is not None and key.startswith(b"name/"):
            mine, theirs = decode(key, value), in_etcd.get(key)
            if max(ctimes.get(mine.ino, 0), theirs.ctime_ns if theirs else 0) > mine.ctime_ns:
                keys |= {key, where_key(mine.ino)}
    return keys


class RecordCache:
    """Tables in *index*. Call the methods that change them inside a transaction. *arena*: the number of this arena."""

    def __init__(self, index: Index, arena: int) -> None:
        self._db = index.db
        self._arena = arena
        self._count_waiting()
        self._described: dict[bytes, int] = {}
        # while this node follows all names: a name without a row did not exist at this revision
        self.absent_at = 0
        # The revisions at which the inbox has reported deletions. The watch of names can be later.
        self._deleted_at: OrderedDict[InodeNumber, int] = OrderedDict()
        self._followed_revision = 0
        query = "SELECT ifnull(max(updated),0),ifnull(max(as_of),0) FROM record"
        self._updates: int
        self._seen_revision: int
        self._updates, self._seen_revision = self._db.execute(query).fetchone()

    def _one(self, query: str, *args: object) -> Any:
        """Returns the first value that a query finds, or None."""
        row = self._db.execute(query, args).fetchone()
        return None if row is None else row[0]

    # reading

    def get(self, key: bytes) -> Known | None:
        """Returns the cached state of a key, or None."""
        if is_head(key) and self.keys(key, 1):
            return Known(True, 0)
        query = "SELECT value,revision FROM record WHERE key=?"
        row = self._db.execute(query, (key,)).fetchone()
        if row is not None:
            return Known(_decode(key, row[0]), row[1])
        if key.startswith(b"name/") and self.is_listed(place_of(key)[0]):
            return Known(None, 0)
        return None

    def name(self, place: Place) -> Record | None:
        """Returns the record of a name, as far as this node knows."""
        known = self.get(name_key(place))
        return None if known is None else known.value

    def where(self, ino: InodeNumber) -> list[Place]:
        """Returns the names that the key `where` of an inode has, as far as this node knows."""
        known = self.get(where_key(ino))
        return [] if known is None else [tuple(place) for place in known.value or ()]

    def published(self, ino: InodeNumber) -> Record | None:
        """Returns the record of an inode; None: it is not in etcd, as far as this node knows."""
        query = f"SELECT key,value FROM record WHERE ino=? ORDER BY {_LATEST_LAST}"
        rows = self._db.execute(query, (ino,)).fetchall()
        return decode(*rows[-1]) if rows else None

    def places(self, ino: InodeNumber) -> list[Place]:
        """Returns the names whose records have this inode. `where` can differ: it was read at another time."""
        rows = self._db.execute("SELECT key FROM record WHERE ino=?", (ino,))
        return [place_of(key) for (key,) in rows if key.startswith(b"name/")]

    def keys(self, head: bytes, limit: int = -1) -> list[bytes]:
        """Returns the known keys that exist and begin with *head*."""
        query = "SELECT key FROM record WHERE key>=? AND key<? AND value IS NOT NULL LIMIT ?"
        return [key for (key,) in self._db.execute(query, (*below(head), limit))]

    def row(self, key: bytes) -> CachedRow | None:
        found = self._db.execute(f"SELECT {_ROW} FROM record WHERE key=?", (key,)).fetchone()
        return None if found is None else CachedRow._make(found)

    def page(self, after: bytes, end: bytes, limit: int) -> list[CachedRow]:
        """Returns the first rows between two keys."""
        query = f"SELECT {_ROW} FROM record WHERE key>? AND key<? ORDER BY key LIMIT ?"
        return list(map(CachedRow._make, self._db.execute(query, (after, end, limit))))

    def has_inode(self, ino: InodeNumber) -> bool:
        """Returns whether any row has the record of an inode."""
        return bool(self._one("SELECT 1 FROM record WHERE ino=?", ino))

    def stored(self, after_ino: InodeNumber = NO_INODE, limit: int = -1) -> list[Record]:
        """Returns the files that this node stores or is to store, by inode."""
        query = f"SELECT key,value FROM record WHERE stored AND ino>? ORDER BY ino,{_LATEST_LAST} LIMIT ?"
        rows = self._db.execute(query, (after_ino, limit))
        found = {record.ino: record for record in (decode(*row) for row in rows)}
        return list(found.values())

    def remembered(self, directory: InodeNumber) -> tuple[Place, Record] | None:
        """Returns a directory as it was seen last, also if others have removed it since."""
        query = "SELECT parent,name,value FROM directory WHERE ino=?"
        row = self._db.execute(query, (directory,)).fetchone()
        return None if row is None else ((row[0], row[1]), decode(b"name/", row[2]))

    def is_unlisted(self, directory: InodeNumber) -> bool:
        """Returns whether the store may have names in a directory that etcd lacks."""
        remembered = self.remembered(directory)
        return remembered is not None and remembered[1].is_unlisted

    def marked_in(self, directory: InodeNumber) -> list[InodeNumber]:
        """Returns the subdirectories below which the store may have names that etcd lacks."""
        query = "SELECT key,r.value FROM record r CROSS JOIN directory USING(ino) WHERE key>=? AND key<?"
        rows = self._db.execute(query, below(names_head(directory)))
        return [record.ino for record in (decode(*row) for row in rows) if record.has_unlisted]

    def remember(self, place: Place, directory: Record) -> None:
        if not directory.is_unlisted and self.is_unlisted(directory.ino):
            self.forget_listing(directory.ino)  # it may be from before the import
        row = (directory.ino, *place, encode(directory))
        self._db.execute("INSERT OR REPLACE INTO directory VALUES(?,?,?,?)", row)

    def move_directories(self, merged: InodeNumber, ino: InodeNumber) -> None:
        """Notes that the directories in *merged* are in *ino* now, so that processes can still use them."""
        self._db.execute("UPDATE directory SET parent=? WHERE parent=?", (ino, merged))

    def named_directories(self, after_ino: InodeNumber, limit: int) -> dict[InodeNumber, Place]:
        """Returns the next directories that have a name."""
        query = (
            "SELECT ino,parent,name FROM directory d WHERE ino>? AND parent!=0"
            " AND EXISTS(SELECT 1 FROM record r WHERE r.ino=d.ino) ORDER BY ino LIMIT ?"
        )
        rows = self._db.execute(query, (after_ino, limit))
        return {ino: (parent, name) for ino, parent, name in rows}

    def cached_files(
        self, after_ino: InodeNumber, limit: int, size: int
    ) -> dict[InodeNumber, Place]:
        """Returns the next files above a *size* whose contents this node has."""
        query = (
            "SELECT r.ino,key FROM record r JOIN inode i USING(ino)"
            " WHERE r.ino>? AND key>=? AND i.cached AND i.size>? ORDER BY r.ino LIMIT ?"
        )
        rows = self._db.execute(query, (after_ino, b"name/", size, limit))
        return {ino: place_of(key) for ino, key in rows}

    def forget_removed_directories(self) -> None:
        """Forgets directories that other nodes have removed.

        Those above a file that only this node knows stay: they are created again when it is published.
        """
        self._db.execute(
            "DELETE FROM directory WHERE ino NOT IN (SELECT ino FROM inode)"
            " AND ino NOT IN (SELECT ino FROM node) AND ino NOT IN ("
            "WITH RECURSIVE above(ino) AS ("
            "SELECT ino FROM directory d WHERE EXISTS(SELECT 1 FROM dentry WHERE parent=d.ino)"
            " UNION SELECT d.parent FROM directory d JOIN above a ON d.ino=a.ino) SELECT ino FROM above)"
        )
        self._db.execute("DELETE FROM listed WHERE directory NOT IN (SELECT ino FROM directory)")

    # listings

    def is_listed(self, directory: InodeNumber) -> bool:
        """Returns whether all names of a directory are known."""
        return self.listed_revision(directory) is not None

    def listed_revision(self, directory: InodeNumber) -> int | None:
        """Returns the revision at which all names of a directory were read, or None."""
        found: int | None = self._one("SELECT revision FROM listed WHERE directory=?", directory)
        return found

    def set_listed(self, directory: InodeNumber, revision: int) -> None:
        """Notes that all names of a directory are known as they were at a revision."""
        row = directory, revision, time.time_ns()
        self._db.execute("INSERT OR REPLACE INTO listed VALUES(?,?,?)", row)

    def forget_listing(self, directory: InodeNumber) -> None:
        self._db.execute("DELETE FROM listed WHERE directory=?", (directory,))

    def forget_listings(self) -> None:
        """Notes that other nodes may have changed any directory."""
        self._db.execute("DELETE FROM listed")

    # answers of etcd

    def learn(self, found: Iterable[Found]) -> list[tuple[bytes, Any]]:
        """Stores keys read from etcd; returns the keys that have changed, and their values."""
        changed = []
        for key, value, revision, as_of in found:
            if not key.startswith(_KEPT) or is_head(key):
                continue
            query = "SELECT revision,as_of FROM record WHERE key=?"
            row = self._db.execute(query, (key,)).fetchone()
            if row is not None and (row[1] > as_of or row[0] == revision):
                continue
            if row is None and as_of < self.absent_at and key.startswith(b"name/"):
                continue
            if self.has_changed(key):
                continue  # replicator.cluster.names.lost_by_etcd.settling decides
            try:
                decoded = _decode(key, value)
            except BadRecord as error:
                log.error("%s; ignoring it", error)
                value = decoded = None
            self._set(key, value, decoded, revision, as_of)
            changed.append((key, decoded))
        return changed

    def _set(
        self, key: bytes, value: bytes | None, decoded: Any, revision: int, as_of: int
    ) -> None:
        ino = _ino_of(decoded)
        self._keep_stored(key, ino)
        if ino and self._arena not in decoded.holders:
            # a node that resigns as a holder gets no note in its inbox, which would replace the old one
            query = "DELETE FROM record WHERE key=? AND revision<?"
            self._db.execute(query, (inbox_key(0, ino), revision))
        self._updates += 1
        self._seen_revision = max(self._seen_revision, as_of)
        self._db.execute(
            "INSERT OR REPLACE INTO record VALUES(?,?,?,?,?,?,?)",
            (
                key,
                value,
                revision,
                as_of,
                ino,
                bool(ino) and self._arena in decoded.holders,
                self._updates,
            ),
        )

    def _keep_stored(self, key: bytes, ino: InodeNumber | None) -> None:
        """Keeps the record of a file that this node stores although others have given its name to *ino*."""
        query = "SELECT ino,value,revision FROM record WHERE key=? AND stored"
        row = self._db.execute(query, (key,)).fetchone()
        if row is not None and row[0] != ino and key.startswith(b"name/"):
            if 0 < row[2] < self._deleted_at.get(row[0], 0):
                return
            note = (inbox_key(0, row[0]), row[1], row[2], row[2], row[0])
            self._db.execute("INSERT OR IGNORE INTO record VALUES(?,?,?,?,?,1,0)", note)

    def note(self, record: Record, revision: int) -> None:
        """Stores the state of a file that this node stores, whatever its names are; or forgets it if it was deleted."""
        key = inbox_key(0, record.ino)
        query = "SELECT 1 FROM record WHERE ino=? AND revision>? AND NOT stored"
        has_resigned = self._one(query, record.ino, revision)
        if record.links and self._arena in record.holders and not has_resigned:
            self._set(key, encode(record), record, revision, revision)
        else:
            self._db.execute("DELETE FROM record WHERE key=?", (key,))
        if not record.links:
            self._deleted_at[record.ino] = revision
            self.note_followed(self._followed_revision)

    def note_followed(self, revision: int) -> None:
        """Notes how far the watch of names is (0: none runs). Deletions that it has yet to report are not forgotten."""
        self._followed_revision, deleted_at = revision, self._deleted_at
        while len(deleted_at) > _MAX_REMOVED and not 0 < revision < next(iter(deleted_at.values())):
            deleted_at.popitem(last=False)

    def forget(self, ino: InodeNumber) -> None:
        """Forgets an inode that was deleted."""
        self._db.execute("DELETE FROM record WHERE ino=?", (ino,))
        self.forget_listing(ino)

    def drop_deleted(self, key: bytes) -> None:
        """Removes the row of a deleted name or inode. A listing of its directory stays complete."""
        self._db.execute("DELETE FROM record WHERE key=?", (key,))

    def drop(self, key: bytes) -> None:
        """Removes a key from the cache."""
        self._db.execute("DELETE FROM record WHERE key=?", (key,))
        if key.startswith(b"name/"):
            self.forget_listing(place_of(key)[0])

    # changes that etcd lacks: it has lost them, or release 0.9.0 or an earlier one has made them without etcd

    def _count_waiting(self) -> None:
        self._waiting = int(self._one("SELECT count(*) FROM before"))

    def __len__(self) -> int:
        """Returns the number of keys that were changed here and not sent."""
        return self._waiting

    @property
    def sequence(self) -> int:
        """The number of the last change that was made here."""
        return int(self._one("SELECT ifnull(max(seq),0) FROM before"))

    def change(self, writes: dict[bytes, Any]) -> None:
        """Applies a change here, and keeps the values that the keys have in etcd."""
        now_ns, sequence = time.time_ns(), self.sequence + 1
        for key, value in writes.items():
            if not key.startswith(_KEPT):
                continue
            query = "SELECT value,ino,revision FROM record WHERE key=?"
            old, ino, revision = self._db.execute(query, (key,)).fetchone() or (None, None, 0)
            self._db.execute(
                "INSERT INTO before VALUES(?,?,?,?,?) ON CONFLICT DO UPDATE SET seq=excluded.seq",
                (key, old, ino, now_ns, sequence),
            )
            self._set(key, None if value is None else encode(value), value, revision, 0)
        self._count_waiting()

    def changed_keys(self) -> list[bytes]:
        """Returns the keys that were changed here and not sent, in the order of their last change."""
        return [key for (key,) in self._db.execute("SELECT key FROM before ORDER BY seq,key")]

    def has_changed(self, key: bytes) -> bool:
        """Returns whether a key was changed here and not sent."""
        return bool(self._waiting and self._one("SELECT 1 FROM before WHERE key=?", key))

    def has_changed_inode(self, ino: InodeNumber) -> bool:
        """Returns whether a file was changed here and not sent."""
        return bool(self._waiting) and any(
            self.has_changed(key) for key in (where_key(ino), *map(name_key, self.places(ino)))
        )

    def before(self, key: bytes) -> Any:
        """Returns the value that a key had in etcd before it was changed here."""
        return _decode(key, self._one("SELECT value FROM before WHERE key=?", key))

    def described(self, key: bytes) -> int:
        """Returns the revision of a directory's cached mtime or number of subdirectories; 0: unknown.

        The answer to a read can arrive after that to a later change, which it must not undo.
        """
        return self._described.get(key[:_DESCRIBED_BYTES], 0)

    def note_described(self, keys: Iterable[bytes], revision: int) -> None:
        if len(self._described) >= _MAX_DESCRIBED:
            self._described.clear()
        for key in keys:
            if revision and key.startswith(DESCRIPTIONS):
                self._described[key[:_DESCRIBED_BYTES]] = revision

    def names_before(self, ino: InodeNumber) -> dict[Place, Record]:
        """Returns the names of an inode that were changed here, with the records that they had in etcd."""
        rows = self._db.execute("SELECT key,value FROM before WHERE ino=?", (ino,))
        return {place_of(key): decode(key, value) for key, value in rows}

    def settle(self, found: list[Found]) -> list[tuple[bytes, Any]]:
        """Replaces changed keys by their values in etcd. Returns these keys, and their values."""
        done = []
        for key, value, revision, as_of in found:
            decoded = _decode(key, value)
            self._db.execute("DELETE FROM before WHERE key=?", (key,))
            self._set(key, value, decoded, revision, as_of)
            done.append((key, decoded))
        self._count_waiting()
        return done

    def waiting_since_ns(self) -> int | None:
        """Returns when the first change was made that etcd does not have; None: etcd has all changes."""
        found: int | None = self._one("SELECT min(at_ns) FROM before")
        return found

    # after etcd has lost data

    @property
    def updates(self) -> int:
        """A number that grows whenever a row is written."""
        return self._updates

    def seen_revision(self) -> int:
        """Returns the latest revision of etcd that any row is or was from."""
        return self._seen_revision

    def history(self) -> str | None:
        """Returns the name of etcd's history (HistoryRecord) that this node trusts. None: it has not seen any."""
        found: str | None = self._one("SELECT name FROM history")
        return found

    def set_history(self, name: str) -> None:
        """Trusts the history *name*."""
        if name != self.history():
            self._db.execute("DELETE FROM history")
            self._db.execute("INSERT INTO history VALUES(?)", (name,))

    def forget_revisions(self) -> None:
        """Accepts any answer of etcd from now on, although its revisions are lower than before."""
        self._described.clear()
        self._deleted_at.clear()
        self.absent_at = self._seen_revision = 0
        self._db.execute("UPDATE record SET as_of=0,revision=-1")

    def _note_lost_names(self, in_etcd: dict[bytes, Record], seen: Collection[bytes]) -> None:
        """Adds the rows which say that inodes have lost names since this node has *seen* them."""
        for key in seen:
            ino, row = in_etcd[key].ino, self.row(key)
            if self.has_changed(key) or (row and _ino_of(_decode(key, row.value)) == ino):
                continue
            if row is None:
                self._set(key, None, None, 0, 0)
            if not self.has_changed(where_key(ino)):
                places = self.places(ino) or None
                self._set(where_key(ino), encode(places) if places else None, places, 0, 0)

    def _renamed_since(self, in_etcd: dict[bytes, Record], seen: Collection[bytes]) -> set[bytes]:
        """Returns further names for which this node has a row, and a later record of their inode."""
        return {
            key
            for key, record in in_etcd.items()
            if key not in seen
            and self.row(key)
            and (mine := self.published(record.ino))
            and mine.ctime_ns > record.ctime_ns
        }

    def _rows_to_restore(
        self, in_etcd: dict[bytes, Record], after: int, *, is_fork: bool
    ) -> list[tuple[bytes, bytes | None]]:
        """Returns the keys and values that may replace those in etcd. `compare` describes the arguments."""
        query = "SELECT key,value,revision FROM record WHERE as_of>? ORDER BY key"
        read = [row for row in self._db.execute(query, (after,)) if row[0].startswith(_KEPT)]
        if is_fork:
            # Either side may be the later one, so the times decide about all that was written after the fork.
            outdated = _outdated(read, in_etcd, math.inf)
            outdated |= {key for key, _, revision in read if revision <= after}
        elif after >= 0:  # another node has restored etcd up to that revision
            outdated = _outdated(read, in_etcd, after)
        else:  # this node is the first to restore it
            outdated = set()
        return [row[:2] for row in read if row[0] not in outdated or self.has_changed(row[0])]

    def compare(
        self,
        in_etcd: dict[bytes, bytes],
        after: int = -1,
        seen: Collection[bytes] = (),
        *,
        is_fork: bool = False,
    ) -> int:
        """Notes every key that differs from *in_etcd* as changed here. Returns how many differ.

        *after*: ignore keys that this node has not read after this revision. *seen*: names that this node has
        had as etcd has them. If it has no row for one, it was deleted or renamed. *is_fork*: etcd has lost nothing
        up to *after*, and may have been used for long since.
        """
        etcd_names = {key: decode(key, in_etcd[key]) for key in in_etcd if key < b"where/"}
        renamed = self._renamed_since(etcd_names, seen) if after < 0 else set()
        self._note_lost_names(etcd_names, {*seen, *renamed})
        rows = self._rows_to_restore(etcd_names, after, is_fork=is_fork)
        names = {key: decode(key, value) for key, value in rows if value and key < b"where/"}
        last_ns = max((record.ctime_ns for record in names.values()), default=0)
        # inodes that were created since etcd came back
        newer = {
            record.ino
            for key, record in etcd_names.items()
            if record.ctime_ns > last_ns and key not in names and key not in seen
        }
        now_ns, sequence, count = time.time_ns(), self.sequence + 1, 0
        for key, value in rows:
            ino = _ino_of(etcd_names.get(key))
            number = int(key[6:], 16) if key.startswith(b"where/") else ino
            if self.has_changed(key):
                # etcd has lost the value that was changed here; no other node has removed or rewritten the file
                is_same_file = key in names and ino == names[key].ino == _ino_of(self.before(key))
                if key not in in_etcd or is_same_file:
                    query = "UPDATE before SET value=?,ino=? WHERE key=?"
                    self._db.execute(query, (in_etcd.get(key), ino, key))
                continue
            if in_etcd.get(key) == value or number in newer:
                continue
            row = key, in_etcd.get(key), ino, now_ns, sequence
            self._db.execute("INSERT INTO before VALUES(?,?,?,?,?)", row)
            count += 1
        self._count_waiting()
        return count
