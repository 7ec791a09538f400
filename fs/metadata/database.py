"""SQLite database of inodes, directory entries and xattrs; in RAM, survives the worker.

This module defines the format of the index: its version and all of its tables.

Invariants:
- A committed transaction is on the tmpfs. Killing the worker with SIGKILL loses no commit and leaves no partial change
  (WAL mode; synchronous=OFF, because fsync has no effect in RAM).
- Inode numbers and directory cookies are never reused, even after a restart. They are reserved in blocks, and a crash
  skips the rest of a block.
- A file is refused before any write if it is damaged, not a ckptfs index, or has another schema version.
- The small tmpfs keeps a reserve, so that deletions work even when it is full.
- One user cannot fill it. A user who stores more than `SHARE` times the free space cannot add anything. With one such
  user a fifth stays free, with two a ninth, and so on, so a new user can always create files.
"""

import contextlib
import errno
import logging
import math
import os
import sqlite3
import stat
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from fs import presence
from fs.errors import FsError, IndexDamaged, exists
from fs.metadata.node_ids import NodeIds
from fs.types import ROOT_INO, Attr, DirEntry, InodeNumber

log = logging.getLogger("ckptfs.metadata")

APPLICATION_ID = 0x636B7074  # "ckpt"
SCHEMA_VERSION = 7
FIRST_COOKIE = 16  # smaller cookies are for "." and ".."
RESERVE_BLOCK = 4096
MIN_RESERVED = 8  # numbers that a transaction may use without calling `reserve`
PAGE_BYTES = 1024  # a small change writes few bytes of WAL
SPACE_RESERVE_BYTES = 8 << 20
KEPT_FREE_BYTES = 2 << 20  # on a filesystem that other programs can fill
SHARE = 4  # a user may store this many times the free space
NAME_BYTES = 256  # charged for an inode and for each further name; common names need half of it
XATTR_BYTES = 64  # charged for an extended attribute in addition to its name and value
FILE_XATTR_BYTES = 128 << 10  # limit per file, because other users than the owner may set them
FILE_LINKS = 1000  # limit of names per file, for the same reason
LOG_EVERY_S = 60.0
MAX_CACHED_ATTRS = 4096
RANGE_ROWS = 500
MAX_NEW_XATTRS = 10_000
RECENT_OPS = 8192  # far more than the requests that are executed but unanswered when a worker dies

_SCHEMA = """
CREATE TABLE inode(
  ino INTEGER PRIMARY KEY, mode INTEGER NOT NULL, nlink INTEGER NOT NULL, uid INTEGER NOT NULL,
  gid INTEGER NOT NULL, rdev INTEGER NOT NULL, size INTEGER NOT NULL, blocks INTEGER NOT NULL,
  atime_ns INTEGER NOT NULL, mtime_ns INTEGER NOT NULL, ctime_ns INTEGER NOT NULL,
  version INTEGER NOT NULL, cached INTEGER NOT NULL, parent INTEGER NOT NULL, target BLOB);
CREATE TABLE dentry(
  parent INTEGER NOT NULL, cookie INTEGER NOT NULL, name BLOB NOT NULL, ino INTEGER NOT NULL,
  PRIMARY KEY(parent, cookie)) WITHOUT ROWID;
CREATE UNIQUE INDEX dentry_name ON dentry(parent, name);
CREATE TABLE xattr(ino INTEGER NOT NULL, name BLOB NOT NULL, value BLOB NOT NULL,
  PRIMARY KEY(ino, name)) WITHOUT ROWID;
CREATE TABLE usage(uid INTEGER PRIMARY KEY, files INTEGER NOT NULL, bytes INTEGER NOT NULL);
CREATE TABLE recent_op(slot INTEGER PRIMARY KEY, op_id INTEGER NOT NULL, ino INTEGER NOT NULL);
CREATE TABLE meta(key TEXT PRIMARY KEY, value INTEGER NOT NULL) WITHOUT ROWID;
CREATE TABLE object(
  key TEXT PRIMARY KEY, ino INTEGER NOT NULL, version INTEGER NOT NULL, size INTEGER NOT NULL,
  etag TEXT NOT NULL, at_ns INTEGER NOT NULL, mode INTEGER NOT NULL, uid INTEGER NOT NULL, gid INTEGER NOT NULL,
  mtime_ns INTEGER NOT NULL, names TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE unsure(key TEXT PRIMARY KEY, wanted BLOB) WITHOUT ROWID;
CREATE INDEX object_ino ON object(ino);
CREATE TABLE digest(
  ino INTEGER PRIMARY KEY, version INTEGER NOT NULL, size INTEGER NOT NULL,
  block_bytes INTEGER NOT NULL, blocks BLOB NOT NULL);
CREATE TABLE unlisted(ino INTEGER PRIMARY KEY);
CREATE TABLE changed(
  ino INTEGER PRIMARY KEY, at_ns INTEGER NOT NULL, moved INTEGER NOT NULL, forced INTEGER NOT NULL);
CREATE TABLE upload(
  id INTEGER PRIMARY KEY, key TEXT NOT NULL, ino INTEGER NOT NULL, version INTEGER NOT NULL,
  whole BLOB NOT NULL, part_bytes INTEGER NOT NULL, before TEXT NOT NULL, begun_ns INTEGER NOT NULL,
  upload_id TEXT);
CREATE TABLE part(
  upload INTEGER NOT NULL, number INTEGER NOT NULL, etag TEXT NOT NULL, PRIMARY KEY(upload, number)
  ) WITHOUT ROWID;
CREATE TABLE note(key TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID;
"""
# An index of this version may lack these tables. A new table that older releases can ignore needs no new version.
_ADDED_TABLES = """
CREATE TABLE IF NOT EXISTS node(node INTEGER PRIMARY KEY, ino INTEGER NOT NULL, is_current INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS unpublished(node INTEGER PRIMARY KEY);
CREATE TABLE IF NOT EXISTS ahead(node INTEGER PRIMARY KEY, version INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS record(
  key BLOB PRIMARY KEY, value BLOB, revision INTEGER NOT NULL, as_of INTEGER NOT NULL, ino INTEGER,
  stored INTEGER NOT NULL, updated INTEGER NOT NULL) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS record_ino ON record(ino) WHERE ino IS NOT NULL;
CREATE INDEX IF NOT EXISTS record_stored ON record(ino) WHERE stored;
CREATE TABLE IF NOT EXISTS before(
  key BLOB PRIMARY KEY, value BLOB, ino INTEGER, at_ns INTEGER NOT NULL, seq INTEGER NOT NULL) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS before_ino ON before(ino);
CREATE TABLE IF NOT EXISTS piece(id INTEGER PRIMARY KEY, whole BLOB NOT NULL UNIQUE, checksums BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS history(name TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS listed(
  directory INTEGER PRIMARY KEY, revision INTEGER NOT NULL, at_ns INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS directory(
  ino INTEGER PRIMARY KEY, parent INTEGER NOT NULL, name BLOB NOT NULL, value BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS copy(
  ino INTEGER NOT NULL, arena INTEGER NOT NULL, version INTEGER NOT NULL, PRIMARY KEY(ino, arena)) WITHOUT ROWID;
"""


def _triggers() -> str:
    """Returns the SQL triggers that keep the table `usage` correct, whichever module changes a row."""
    each = f"{XATTR_BYTES}+length(name)+length(value)"

    def charge_of(row: str) -> str:
        is_once = f"{row}.nlink<2 OR {row}.mode & {0o170000} = {stat.S_IFDIR}"
        names = f"{NAME_BYTES}*(CASE WHEN {is_once} THEN 1 ELSE {row}.nlink END)"
        xattrs = f"(SELECT ifnull(sum({each}),0) FROM xattr WHERE ino={row}.ino)"
        return f"{names}+ifnull(length({row}.target),0)+{xattrs}"

    add = (
        f"INSERT INTO usage VALUES(new.uid,1,{charge_of('new')}) ON CONFLICT(uid) DO UPDATE"
        " SET files=files+1,bytes=bytes+excluded.bytes;"
    )
    drop = f"UPDATE usage SET files=files-1,bytes=bytes-({charge_of('old')}) WHERE uid=old.uid;"
    differs = "old.uid!=new.uid OR old.nlink!=new.nlink OR old.target IS NOT new.target"
    owner = "WHERE uid=(SELECT uid FROM inode WHERE ino="
    more = f"UPDATE usage SET bytes=bytes+{XATTR_BYTES}+length(new.name)+length(new.value) {owner}new.ino);"
    less = f"UPDATE usage SET bytes=bytes-{XATTR_BYTES}-length(old.name)-length(old.value) {owner}old.ino);"
    return f"""
CREATE TRIGGER inode_added AFTER INSERT ON inode BEGIN {add} END;
CREATE TRIGGER inode_removed AFTER DELETE ON inode BEGIN {drop} END;
CREATE TRIGGER inode_changed AFTER UPDATE OF uid,nlink,target ON inode WHEN {differs} BEGIN {drop} {add} END;
CREATE TRIGGER xattr_added AFTER INSERT ON xattr BEGIN {more} END;
CREATE TRIGGER xattr_removed AFTER DELETE ON xattr BEGIN {less} END;
CREATE TRIGGER xattr_changed AFTER UPDATE ON xattr BEGIN {less} {more} END;
"""


IS_DIRECTORY = f"mode & {0o170000} = {stat.S_IFDIR}"  # an SQL condition
_COLUMNS = "ino,mode,nlink,uid,gid,rdev,size,blocks,atime_ns,mtime_ns,ctime_ns,version,cached"
_QUALIFIED = ",".join("i." + column for column in _COLUMNS.split(","))
_SQL_ATTR = f"SELECT {_COLUMNS} FROM inode WHERE ino=?"
_SQL_LOOKUP = "SELECT ino FROM dentry WHERE parent=? AND name=?"
_SQL_SCAN = (
    f"SELECT d.cookie,d.name,{_QUALIFIED} FROM dentry d JOIN inode i ON i.ino=d.ino"
    " WHERE d.parent=? AND d.cookie>? ORDER BY d.cookie LIMIT ?"
)
# A rename must not hold up other operations: this visits directories one by one, but not files.
_SQL_LONGEST_PATH = f"""
WITH RECURSIVE directory(ino,length) AS (VALUES(?,0) UNION ALL
  SELECT i.ino,t.length+length(d.name)+1 FROM directory t JOIN inode i ON i.parent=t.ino JOIN dentry d ON d.ino=i.ino
  WHERE i.{IS_DIRECTORY})
SELECT ifnull(max(t.length+length(d.name)+1),0) FROM directory t JOIN dentry d ON d.parent=t.ino"""


class Use(NamedTuple):
    """Inodes that a user owns, and the bytes of metadata charged for them."""

    uid: int
    files: int
    bytes: int


class Index:
    """The database of one node in the file *path*.

    *check*: search the whole file for damage; done at mount, but not when a new worker takes over.
    Raises IndexDamaged if the file is not an index of this version or is damaged.
    """

    def __init__(self, path: Path, *, check: bool = True) -> None:
        self.path = path
        # cache of recently used inode rows; cleared by a rollback
        self._attrs: dict[int, Attr] = {}
        self._refused_s = -math.inf
        self._has_own_reserve = False
        self._shared_free_bytes: int | None = None
        if not presence.exists(path):
            _create(path)
        # also for modules that query tables themselves (objects, multipart uploads, cache)
        self.db = sqlite3.connect(path, isolation_level=None, cached_statements=256)
        try:
            self._verify(check)
            self.db.execute("PRAGMA journal_mode=WAL")
            self.db.execute("PRAGMA synchronous=OFF")
            self.db.execute("PRAGMA temp_store=MEMORY")
            # otherwise a deletion writes every freed page to the WAL, which fails on a full tmpfs
            self.db.execute("PRAGMA secure_delete=OFF")
            # only one process opens the file; without this, each transaction locks the shared WAL index
            self.db.execute("PRAGMA locking_mode=EXCLUSIVE")
            self.db.executescript(_ADDED_TABLES)
            numbers: dict[str, int] = dict(self.db.execute("SELECT key,value FROM meta"))
            self._next_ino = self._ino_limit = numbers["ino"]
            self._next_cookie = self._cookie_limit = numbers["cookie"]
            self.new_xattrs: dict[int, None] = {}  # inodes; the uploads empty it
            self.node_ids = NodeIds(self.db)
        except (sqlite3.DatabaseError, KeyError, IndexDamaged) as error:
            self.db.close()
            raise IndexDamaged(f"{path}: {error}") from error

    def close(self) -> None:
        """Closes the database; everything committed stays."""
        self.db.close()

    def _verify(self, check: bool) -> None:
        application_id = self.db.execute("PRAGMA application_id").fetchone()[0]
        if application_id != APPLICATION_ID:
            raise IndexDamaged(f"not a ckptfs index (application id {application_id:#x})")
        version = self.db.execute("PRAGMA user_version").fetchone()[0]
        if version != SCHEMA_VERSION:
            raise IndexDamaged(
                f"index version {version}, this ckptfs reads {SCHEMA_VERSION}: "
                "install the version of ckptfs that wrote it"
            )
        if check:
            problem = self.db.execute("PRAGMA quick_check(1)").fetchone()[0]
            if problem != "ok":
                raise IndexDamaged(" ".join(problem.split()))
        root = self.db.execute("SELECT mode FROM inode WHERE ino=?", (ROOT_INO,)).fetchone()
        if root is None or not stat.S_ISDIR(root[0]):
            raise IndexDamaged("has no root directory")

    # transactions

    # This class is its own context manager, because a generator with contextmanager costs as much time as an SQL
    # statement.

    def transaction(self) -> Index:
        """Returns a context manager for one transaction. Raises FsError ENOSPC if the tmpfs is full."""
        return self

    def __enter__(self) -> None:
        self.reserve(0)
        self.db.execute("BEGIN IMMEDIATE")

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None:
            try:
                self.db.execute("COMMIT")
                return
            except sqlite3.Error as failed:
                error = failed
        self._attrs.clear()
        if self.db.in_transaction:
            self.db.execute("ROLLBACK")
        if isinstance(error, sqlite3.OperationalError) and "full" in str(error):
            raise FsError(errno.ENOSPC, f"{self.path}: the index's tmpfs is full") from error
        raise error

    @property
    def changes(self) -> int:
        """A counter that grows with every changed row."""
        return self.db.total_changes

    def set_shared_free(self, free_bytes: int | None) -> None:
        """Sets the free space of etcd, where a cluster also stores this namespace; None: no limit."""
        self._shared_free_bytes = free_bytes

    def free_bytes(self) -> int:
        """Returns how many bytes can still be stored; negative if only the reserve for deletions is left."""
        vfs = os.statvfs(self.path)
        # the file does not shrink, so also count its free pages
        pages = self.db.execute("PRAGMA freelist_count").fetchone()[0]
        outside_bytes = vfs.f_bavail * vfs.f_frsize - SPACE_RESERVE_BYTES
        if self._has_own_reserve:
            outside_bytes = max(outside_bytes, -KEPT_FREE_BYTES // 8)
        free_bytes = outside_bytes + int(pages) * PAGE_BYTES
        shared = self._shared_free_bytes
        return free_bytes if shared is None else min(free_bytes, shared)

    def keep_free_pages(self) -> None:
        """Grows the file in advance, so that other programs cannot take that space. The caller has allocated the WAL.

        fallocate would not last, because each checkpoint of the WAL truncates the file.
        """
        self._has_own_reserve = True
        kept_bytes = self.db.execute("PRAGMA freelist_count").fetchone()[0] * PAGE_BYTES
        with contextlib.suppress(sqlite3.OperationalError, OSError):  # it is full, or deleted
            vfs = os.statvfs(self.path)
            has_space = vfs.f_bavail * vfs.f_frsize > 2 * KEPT_FREE_BYTES
            if kept_bytes < KEPT_FREE_BYTES * 3 // 4 and has_space:
                self.set_note("padding", bytes(KEPT_FREE_BYTES))
                self.set_note("padding", b"")
                self.db.execute("PRAGMA wal_checkpoint")

    def used_bytes(self) -> int:
        """Returns the size of the database without its free pages."""
        query = "SELECT page_count-freelist_count FROM pragma_page_count,pragma_freelist_count"
        return int(self.db.execute(query).fetchone()[0]) * PAGE_BYTES

    def require_space(self, uid: int | None = None) -> None:
        """Checks that *uid* may add metadata. Raises FsError ENOSPC (tmpfs full) or EDQUOT (user's share used up)."""
        vfs = os.statvfs(self.path)
        if self._shared_free_bytes is None and 2 * vfs.f_bavail > vfs.f_blocks:
            return  # the usual case, for one system call: no user can have used up the share
        free_bytes = self.free_bytes()
        if free_bytes < 0:
            raise FsError(errno.ENOSPC, f"{self.path}: the index's tmpfs is full")
        if uid is None:
            return
        row = self.db.execute("SELECT bytes FROM usage WHERE uid=?", (uid,)).fetchone()
        if row is not None and row[0] > SHARE * free_bytes:
            self._log_refusal(uid, free_bytes)
            raise FsError(errno.EDQUOT, f"user {uid} has used up the share of the metadata space")

    def _log_refusal(self, uid: int, free_bytes: int) -> None:
        now_s = time.monotonic()
        if now_s < self._refused_s + LOG_EVERY_S:
            return
        self._refused_s = now_s
        log.warning(
            "user %d cannot add names or extended attributes: this user's metadata take most of the space, %d MiB are"
            " free; delete some files, or mount with a larger --size",
            uid, free_bytes >> 20,
        )  # fmt: skip

    def require_xattr_space(self, attr: Attr, name: bytes, value: bytes) -> None:
        """Checks the limits of an extended attribute. Raises FsError ENOSPC (also if the file has too many), EDQUOT."""
        query = (
            "SELECT ifnull(sum(length(name)+length(value)),0) FROM xattr WHERE ino=? AND name!=?"
        )
        others = self.db.execute(query, (attr.ino, name)).fetchone()[0]
        if others + len(name) + len(value) > FILE_XATTR_BYTES:
            text = f"the extended attributes of a file take at most {FILE_XATTR_BYTES} bytes"
            raise FsError(errno.ENOSPC, text)
        self.require_space(attr.uid)

    def require_link_space(self, attr: Attr) -> None:
        """Checks the limits for a further name of a file. Raises FsError EMLINK, ENOSPC, EDQUOT."""
        if attr.nlink >= FILE_LINKS:
            raise FsError(errno.EMLINK, f"a file has at most {FILE_LINKS} names")
        self.require_space(attr.uid)

    def use(self) -> list[Use]:
        """Returns the usage of each user, the largest first."""
        query = "SELECT uid,files,bytes FROM usage WHERE files>0 ORDER BY bytes DESC"
        return list(map(Use._make, self.db.execute(query)))

    def files_left(self, uid: int) -> int:
        """Returns how many more files a user can create."""
        free_bytes = max(0, self.free_bytes())
        own_bytes = next((use.bytes for use in self.use() if use.uid == uid), 0)
        return max(0, SHARE * free_bytes - own_bytes) // ((1 + SHARE) * NAME_BYTES)

    def _reserve_numbers(self, count: int = 0) -> None:
        # committed separately before the transaction that needs the numbers, so that a rollback cannot cause reuse
        count = max(RESERVE_BLOCK, count)
        limits = self._next_ino + count, self._next_cookie + count
        self.db.execute("UPDATE meta SET value=CASE key WHEN 'ino' THEN ? ELSE ? END", limits)
        self._ino_limit, self._cookie_limit = limits

    def reserve(self, count: int) -> None:
        """Reserves numbers for up to *count* inodes with names. Call before the transaction that creates them."""
        count += MIN_RESERVED
        if min(self._ino_limit - self._next_ino, self._cookie_limit - self._next_cookie) < count:
            self._reserve_numbers(count)

    def begin_numbers(self, first_ino: int) -> None:
        """Assigns inode numbers from *first_ino* on."""
        self._next_ino = self._ino_limit = first_ino
        self._reserve_numbers()

    @property
    def next_cookie(self) -> int:
        """A cookie above those of all names that this index has had."""
        return self._next_cookie

    def begin_cookies(self, first_cookie: int) -> None:
        """Assigns cookies from *first_cookie* on."""
        self._next_cookie = max(self._next_cookie, first_cookie)
        self._reserve_numbers()

    def directories(self) -> list[tuple[int, bytes, int]]:
        """Returns the node id of the parent, the name and the node id of each directory below the root."""
        query = f"SELECT d.parent,d.name,d.ino FROM dentry d JOIN inode i ON i.ino=d.ino WHERE i.{IS_DIRECTORY}"
        return [(self.node_ids.node(up), name, node) for up, name, node in self.db.execute(query)]

    def next_ino(self) -> int:
        """Returns an inode number that was never used. Call inside a transaction."""
        assert self._next_ino < self._ino_limit
        self._next_ino += 1
        return self._next_ino - 1

    def note(self, key: str) -> bytes | None:
        """Returns the value that `set_note` has stored, or None."""
        row = self.db.execute("SELECT value FROM note WHERE key=?", (key,)).fetchone()
        return None if row is None else bytes(row[0])

    def notes(self, prefix: str) -> dict[str, bytes]:
        """Returns the values whose keys begin with *prefix*, by the rest of their keys."""
        rows = self.db.execute("SELECT key,value FROM note WHERE key GLOB ?", (prefix + "*",))
        return {key.removeprefix(prefix): value for key, value in rows}

    def set_note(self, key: str, value: bytes) -> None:
        """Stores a value of any module under a key of its own."""
        self.db.execute("INSERT OR REPLACE INTO note VALUES(?,?)", (key, value))

    def inos_upto(self, after_ino: int, count: int) -> int | None:
        """Returns the last of the next *count* inode numbers above *after_ino*, or None if there are none.

        Used to scan all inodes in parts: in a cluster, the numbers have wide gaps.
        """
        query = "SELECT max(ino) FROM (SELECT ino FROM inode WHERE ino>? ORDER BY ino LIMIT ?)"
        found = self.db.execute(query, (after_ino, count)).fetchone()[0]
        return None if found is None else int(found)

    def ino_ranges(self, *tables: str) -> Iterator[tuple[int, int]]:
        """Yields ranges (after, upto) of the column `ino` that cover the *tables*, with few rows of each.

        The tables may change between two ranges.
        """
        after = -1
        while True:
            query = "SELECT max(ino) FROM (SELECT ino FROM {} WHERE ino>? ORDER BY ino LIMIT ?)"
            rows = (self.db.execute(query.format(each), (after, RANGE_ROWS)) for each in tables)
            ends = [end for row in rows for (end,) in row if end is not None]
            if not ends:
                return
            yield after, min(ends)
            after = min(ends)

    def _next_dentry_cookie(self) -> int:
        assert self._next_cookie < self._cookie_limit
        self._next_cookie += 1
        return self._next_cookie - 1

    # inodes

    def attr(self, ino: int) -> Attr | None:
        attr = self._attrs.get(ino)
        if attr is None:
            row = self.db.execute(_SQL_ATTR, (ino,)).fetchone()
            if row is None:
                return None
            attr = Attr._make(row)
            self._cache_attr(attr)
        return attr

    def attr_by_number(self, number: InodeNumber) -> Attr | None:
        """Returns the attributes to which the names of an inode lead. `attr` takes a node id."""
        return self.attr(self.node_ids.node(number))

    def current_attr(self, node: int) -> Attr | None:
        """Like `attr_by_number`, for any node id of the inode: another node may have rewritten or moved it."""
        return self.attr(self.node_ids.current(node))

    def version_id(self, node: int, version: int) -> tuple[InodeNumber, int]:
        """Returns the inode number and the version, which identify contents on all nodes."""
        return self.node_ids.ino(node), version

    def _cache_attr(self, attr: Attr) -> None:
        if len(self._attrs) >= MAX_CACHED_ATTRS:
            self._attrs.clear()
        self._attrs[attr.ino] = attr

    def insert_inode(self, attr: Attr, parent: int, target: bytes | None) -> None:
        """Inserts an inode. *parent* is only used for directories, *target* for symlinks."""
        self.db.execute(
            "INSERT INTO inode VALUES(?,?,?,?,?,?,?,?,?,?,?,?,?,?,?)", (*attr, parent, target)
        )
        self._cache_attr(attr)

    def set_attr(self, attr: Attr) -> None:
        self.db.execute(
            "UPDATE inode SET mode=?,nlink=?,uid=?,gid=?,rdev=?,size=?,blocks=?,atime_ns=?,"
            "mtime_ns=?,ctime_ns=?,version=?,cached=? WHERE ino=?",
            (*attr[1:], attr.ino),
        )
        self._cache_attr(attr)

    def _change(self, ino: int, **columns: int) -> None:
        # writes only these columns: with all of them, a rename takes a tenth more time
        names = "=?,".join(columns)
        self.db.execute(f"UPDATE inode SET {names}=? WHERE ino=?", (*columns.values(), ino))
        attr = self._attrs.get(ino)
        if attr is not None:
            self._attrs[ino] = attr._replace(**columns)

    def touch_directory(self, ino: int, now_ns: int, nlink_change: int = 0) -> None:
        """Updates a directory's times and link count after its entries changed."""
        self._change(ino, mtime_ns=now_ns, ctime_ns=now_ns)
        if nlink_change:
            self.add_links(ino, nlink_change, now_ns)

    def add_links(self, ino: int, change: int, now_ns: int) -> None:
        """Adds *change* to the link count, and sets the ctime."""
        attr = self.attr(ino)
        if attr is not None:
            self._change(ino, nlink=attr.nlink + change, ctime_ns=now_ns)

    def set_ctime(self, ino: int, now_ns: int) -> None:
        self._change(ino, ctime_ns=now_ns)

    def set_cached(self, ino: int, cached: int, blocks: int) -> None:
        """Records whether a file's contents are in the arena, and how many 512-byte blocks they use."""
        self._change(ino, cached=cached, blocks=blocks)

    def target(self, ino: int) -> bytes | None:
        row = self.db.execute("SELECT target FROM inode WHERE ino=?", (ino,)).fetchone()
        return None if row is None else row[0]

    def set_target(self, ino: int, target: bytes) -> None:
        """Sets the target of an inode that turned out to be a symlink."""
        self.db.execute("UPDATE inode SET target=? WHERE ino=?", (target, ino))

    def parent(self, ino: int) -> int:
        row = self.db.execute("SELECT parent FROM inode WHERE ino=?", (ino,)).fetchone()
        return ROOT_INO if row is None else int(row[0])

    def set_parent(self, ino: int, parent: int) -> None:
        self.db.execute("UPDATE inode SET parent=? WHERE ino=?", (parent, ino))

    def delete_inodes(self, inos: list[int]) -> None:
        """Deletes inodes that have no names and are not open."""
        rows = [(ino,) for ino in inos]
        for ino in inos:
            is_older = self.node_ids.current(ino) != ino
            if is_older and (attr := self.attr(ino)) and stat.S_ISREG(attr.mode):
                self.node_ids.forget(ino)
        self.db.executemany("DELETE FROM xattr WHERE ino=?", rows)
        self.db.executemany("DELETE FROM inode WHERE ino=?", rows)
        for ino in inos:
            self._attrs.pop(ino, None)

    def unlinked_inodes(self) -> list[int]:
        return [row[0] for row in self.db.execute("SELECT ino FROM inode WHERE nlink=0")]

    def regular_files(self) -> Iterator[Attr]:
        query = f"SELECT {_COLUMNS} FROM inode WHERE mode & {0o170000} = {stat.S_IFREG}"
        return map(Attr._make, self.db.execute(query))

    def index_names(self) -> None:
        """Creates the SQL indexes that make `names` and subtrees fast. Only mounts that need paths of inodes do so."""
        self.db.execute("CREATE INDEX IF NOT EXISTS dentry_ino ON dentry(ino)")
        self.db.execute("CREATE INDEX IF NOT EXISTS upload_key ON upload(key)")
        self.db.execute(
            f"CREATE INDEX IF NOT EXISTS subdirectory ON inode(parent) WHERE {IS_DIRECTORY}"
        )

    def names(self, ino: int) -> list[tuple[InodeNumber, bytes]]:
        """Returns (parent, name) of every name of an inode."""
        query = "SELECT parent,name FROM dentry WHERE ino=?"
        return self.db.execute(query, (ino,)).fetchall()

    def parents(self, node: int) -> list[tuple[int, bytes]]:
        """Like `names`, with the current node ids of the directories."""
        return [(self.node_ids.node(parent), name) for parent, name in self.names(node)]

    def counts(self) -> tuple[int, int]:
        """Returns the number of (files, directories) that have a name."""
        query = f"SELECT count(*),total({IS_DIRECTORY}) FROM inode WHERE nlink>0"
        inodes, directories = map(int, self.db.execute(query).fetchone())
        return inodes - directories, directories

    # dentries

    def lookup(self, parent: InodeNumber, name: bytes) -> Attr | None:
        row = self.db.execute(_SQL_LOOKUP, (parent, name)).fetchone()
        return None if row is None else self.attr(row[0])

    def place(self, node: int, name: bytes) -> tuple[InodeNumber, bytes]:
        """Returns the key under which a name is stored, for any node id of its directory."""
        return self.node_ids.ino(node), name

    def child(self, node: int, name: bytes) -> Attr | None:
        """Looks up a name by any node id of its directory. `lookup` takes the inode number."""
        return self.lookup(self.node_ids.ino(node), name)

    def children(self, node: int, after_cookie: int, limit: int) -> list[DirEntry]:
        """Like `scan`, for any node id of the directory."""
        return self.scan(self.node_ids.ino(node), after_cookie, limit)

    def longest_path_below(self, node: int) -> int:
        """Returns how many bytes the longest path below a directory adds to the path of the directory."""
        return int(self.db.execute(_SQL_LONGEST_PATH, (self.node_ids.ino(node),)).fetchone()[0])

    def insert_dentry(self, parent: InodeNumber, name: bytes, ino: int, cookie: int = 0) -> None:
        """Inserts a name with its former *cookie*, or one larger than all others. Raises FsError EEXIST."""
        row = (parent, cookie or self._next_dentry_cookie(), name, ino)
        try:
            self.db.execute("INSERT INTO dentry VALUES(?,?,?,?)", row)
        except sqlite3.IntegrityError:
            raise exists() from None

    def move_dentry(
        self, source: tuple[InodeNumber, bytes], destination: tuple[InodeNumber, bytes]
    ) -> None:
        """Renames an entry and gives it a new cookie. A running readdir may return both names."""
        self.db.execute(
            "UPDATE dentry SET parent=?,name=?,cookie=? WHERE parent=? AND name=?",
            (*destination, self._next_dentry_cookie(), *source),
        )

    def point_dentry(self, parent: InodeNumber, name: bytes, ino: int) -> None:
        """Makes an existing name refer to another inode; its cookie stays."""
        self.db.execute("UPDATE dentry SET ino=? WHERE parent=? AND name=?", (ino, parent, name))

    def cookie_of(self, parent: InodeNumber, name: bytes) -> int:
        """Returns the position of an existing name in listings."""
        query = "SELECT cookie FROM dentry WHERE parent=? AND name=?"
        return int(self.db.execute(query, (parent, name)).fetchone()[0])

    def delete_dentry(self, parent: InodeNumber, name: bytes) -> None:
        self.db.execute("DELETE FROM dentry WHERE parent=? AND name=?", (parent, name))

    def is_empty(self, node: int) -> bool:
        query = "SELECT 1 FROM dentry WHERE parent=? LIMIT 1"
        return self.db.execute(query, (self.node_ids.ino(node),)).fetchone() is None

    def scan(self, parent: InodeNumber, after_cookie: int, limit: int) -> list[DirEntry]:
        """Returns up to *limit* entries after *after_cookie*, in cookie order."""
        rows = self.db.execute(_SQL_SCAN, (parent, after_cookie, limit)).fetchall()
        return [DirEntry(row[0], row[1], Attr._make(row[2:])) for row in rows]

    # xattrs

    def xattr(self, ino: int, name: bytes) -> bytes | None:
        query = "SELECT value FROM xattr WHERE ino=? AND name=?"
        row = self.db.execute(query, (ino, name)).fetchone()
        return None if row is None else row[0]

    def xattr_names(self, ino: int) -> list[bytes]:
        query = "SELECT name FROM xattr WHERE ino=? ORDER BY name"
        return [row[0] for row in self.db.execute(query, (ino,))]

    def set_xattr(self, ino: int, name: bytes, value: bytes) -> None:
        # no INSERT OR REPLACE: it would not fire the trigger that subtracts the old value
        self.new_xattrs[ino] = None
        if len(self.new_xattrs) > MAX_NEW_XATTRS:
            del self.new_xattrs[next(iter(self.new_xattrs))]
        query = "INSERT INTO xattr VALUES(?,?,?) ON CONFLICT DO UPDATE SET value=excluded.value"
        self.db.execute(query, (ino, name, value))

    def delete_xattr(self, ino: int, name: bytes) -> bool:
        """Removes an extended attribute; returns whether it existed."""
        query = "DELETE FROM xattr WHERE ino=? AND name=?"
        return self.db.execute(query, (ino, name)).rowcount > 0

    # requests that were executed, but perhaps not answered

    def record_op(self, op_id: int, ino: int | InodeNumber) -> None:
        """Records the result of a request. Call in the transaction that executes it."""
        self.db.execute(
            "INSERT OR REPLACE INTO recent_op VALUES(?,?,?)", (op_id % RECENT_OPS, op_id, ino)
        )

    def recorded_op(self, op_id: int) -> int | None:
        """Returns the inode that a request changed, or None if it was not executed. Negative: it created an xattr."""
        query = "SELECT ino FROM recent_op WHERE slot IN (?,?) AND op_id=?"
        row = self.db.execute(query, (op_id % RECENT_OPS, ~op_id, op_id)).fetchone()
        return None if row is None else int(row[0])

    @contextlib.contextmanager
    def keeping_op(self, op_id: int) -> Iterator[None]:
        """Keeps the result of a request while its answer is delayed, however many other requests follow."""
        with contextlib.suppress(sqlite3.OperationalError):  # the index is full
            self.db.execute(
                "INSERT OR REPLACE INTO recent_op SELECT ?,op_id,ino FROM recent_op WHERE slot=? AND op_id=?",
                (~op_id, op_id % RECENT_OPS, op_id),
            )
        try:
            yield
        finally:
            with contextlib.suppress(sqlite3.OperationalError):
                self.db.execute("DELETE FROM recent_op WHERE slot=?", (~op_id,))

    def recent_inodes(self) -> set[int]:
        """Returns the inodes that recent requests created or changed."""
        return {abs(row[0]) for row in self.db.execute("SELECT ino FROM recent_op")}

    def forget_ops(self) -> None:
        """Forgets all requests, because a new kernel connection reuses their numbers."""
        self.db.execute("DELETE FROM recent_op")


def read_version(path: Path) -> int | None:
    """Returns the version of an index, also if another process has locked it; None: the file is no index.

    Reads the header (https://sqlite.org/fileformat.html). The version is set only at creation, so it is not in the WAL.
    """
    try:
        with path.open("rb") as file:
            header = file.read(72)
    except FileNotFoundError:
        return None
    return int.from_bytes(header[60:64]) if int.from_bytes(header[68:]) == APPLICATION_ID else None


def _create(path: Path) -> None:
    # create it under a temporary name, so that a crash leaves no file that looks damaged
    fresh = path.with_suffix(".new")
    fresh.unlink(missing_ok=True)
    now = time.time_ns()
    db = sqlite3.connect(fresh, isolation_level=None)
    db.executescript(
        f"PRAGMA page_size={PAGE_BYTES}; PRAGMA application_id={APPLICATION_ID};"
        f"PRAGMA user_version={SCHEMA_VERSION}; BEGIN; {_SCHEMA}{_triggers()}"
        f"INSERT INTO inode VALUES({ROOT_INO},{stat.S_IFDIR | 0o755},2,{os.getuid()},{os.getgid()},0,0,0,"
        f"{now},{now},{now},0,1,{ROOT_INO},NULL);"
        f"INSERT INTO meta VALUES('ino',{ROOT_INO + 1}),('cookie',{FIRST_COOKIE}); COMMIT;"
    )
    db.close()
    fresh.rename(path)
