"""Converts an index from version 3 to the current version.

Invariants:
- The new index is built beside the old one, and one rename replaces it. Backing files do not change.
- Version 3 has a journal of requests to the object store. Every inode and object that it names is marked as changed,
  and a request that may have been sent makes its key unsure.
"""

import contextlib
import errno
import sqlite3
import stat
from collections.abc import Iterator
from pathlib import Path

from fs.errors import CkptfsError, FsError, IndexDamaged
from fs.metadata.database import IS_DIRECTORY, Index
from fs.metadata.object_table import UNKNOWN_MTIME_NS, ObjectTable, StoredObject
from fs.types import PROVISIONAL

OLD_VERSION = 3
_DELETE = 3  # column `kind` of the journal
_BEGUN = 1  # column `committing`

_SQL_COMMON = (
    "DELETE FROM main.inode",
    "INSERT OR REPLACE INTO main.meta SELECT * FROM old.meta",
    (
        "INSERT INTO main.note SELECT * FROM old.note"
        " WHERE key IN ('tier','untracked','discovering') OR key LIKE 'series:%'"
    ),
    # without their checksum, multipart uploads are aborted and start again
    "INSERT INTO main.upload SELECT id,key,ino,generation,x'',part_bytes,before,begun_ns,upload_id FROM old.upload",
)
_SQL_FILES = (
    "INSERT INTO main.inode SELECT * FROM old.inode",
    "INSERT INTO main.dentry SELECT * FROM old.dentry",
    "INSERT INTO main.xattr SELECT * FROM old.xattr",
    "INSERT INTO main.unlisted SELECT * FROM old.unlisted",
    "INSERT INTO main.digest SELECT ino,generation,size,block_bytes,blocks FROM old.digest",
    f"""INSERT INTO main.object SELECT o.*,ifnull(mode,iif(key LIKE '%/',{stat.S_IFDIR},{stat.S_IFREG})),
      ifnull(uid,0),ifnull(gid,0),ifnull(mtime_ns,{UNKNOWN_MTIME_NS}),''
      FROM old.object o LEFT JOIN old.inode USING(ino)""",
    # version 3 does not record the attributes of objects; with a pending change they are unknown
    f"""UPDATE main.object SET mode=mode & {0o170000},mtime_ns={UNKNOWN_MTIME_NS}
      WHERE ino IN (SELECT ino FROM old.journal) OR EXISTS(SELECT 1 FROM old.note WHERE key='untracked')""",
    """INSERT INTO main.changed SELECT ino,min(at_ns),0,max(forced) FROM (
      SELECT ino,at_ns,forced FROM old.journal WHERE ino>0 UNION ALL
      SELECT o.ino,j.at_ns,0 FROM old.journal j JOIN old.object o ON o.key IN (j.key,j.source)) GROUP BY ino""",
)
# The table `unheaded` has the inodes that are known only from a listing. The listing of version 3 does not recognise
# symlinks, so files are listed again.
_LISTED_FILES = f"SELECT ino FROM old.unheaded JOIN old.inode USING(ino) WHERE NOT {IS_DIRECTORY}"
_SQL_LISTED = (
    f"INSERT OR IGNORE INTO main.unlisted SELECT parent FROM old.dentry WHERE ino IN ({_LISTED_FILES})",
    f"DELETE FROM main.dentry WHERE ino IN ({_LISTED_FILES})",
    f"DELETE FROM main.inode WHERE ino IN ({_LISTED_FILES})",
    f"DELETE FROM main.object WHERE ino IN ({_LISTED_FILES})",
    f"UPDATE main.inode SET version={PROVISIONAL} WHERE ino IN old.unheaded",
    f"UPDATE main.object SET version={PROVISIONAL} WHERE ino IN old.unheaded",
)


@contextlib.contextmanager
def replacing(path: Path) -> Iterator[Index]:
    """Yields an empty index, to which *path* is attached as `old`. It replaces *path* at the end.

    Raises CkptfsError; *path* is unchanged then.
    """
    new_path = path.with_name("converted.sqlite")
    _remove(new_path)
    try:
        _check(path)
        with contextlib.closing(_create(new_path)) as index:
            index.db.execute("PRAGMA journal_mode=MEMORY")  # a WAL would need the space twice
            index.db.execute("ATTACH ? AS old", (str(path),))
            yield index
        new_path.rename(path)
    except (sqlite3.Error, FsError) as error:
        raise CkptfsError(
            f"{path}: cannot convert it from version {OLD_VERSION}: {error}; it is unchanged, and the previous "
            "version of ckptfs can mount it; a larger --size gives the index more space"
        ) from error
    finally:
        _remove(new_path)


def _create(path: Path) -> Index:
    try:
        return Index(path)
    except IndexDamaged as error:  # for lack of space; the old index is not damaged
        raise FsError(errno.ENOSPC, str(error)) from error


def _check(path: Path) -> None:
    """Searches the old index for damage, and empties its WAL, which must not be applied to the new one."""
    with contextlib.closing(sqlite3.connect(path)) as db:
        try:
            problem = db.execute("PRAGMA quick_check(1)").fetchone()[0]
        except sqlite3.OperationalError:
            raise
        except sqlite3.DatabaseError as error:
            problem = str(error)
        if problem != "ok":
            raise IndexDamaged(f"{path}: {' '.join(problem.split())}")
        db.execute("PRAGMA journal_mode=DELETE")


def _remove(path: Path) -> None:
    for leftover in path.parent.glob(f"{path.stem}.*"):
        leftover.unlink()


def old_note(index: Index, key: str) -> bytes | None:
    """Returns a note of the old index, or None."""
    row = index.db.execute("SELECT value FROM old.note WHERE key=?", (key,)).fetchone()
    return None if row is None else bytes(row[0])


def copy_common(index: Index) -> None:
    """Removes the new root, and copies counters, notes and multipart uploads. Call it inside a transaction."""
    for statement in _SQL_COMMON:
        index.db.execute(statement)


def copy_single_mount(index: Index) -> None:
    """Fills the index of a mount without a cluster."""
    db, objects = index.db, ObjectTable(index)
    has_listed = db.execute("SELECT 1 FROM old.sqlite_master WHERE name='unheaded'").fetchone()
    with index.transaction():
        copy_common(index)
        for statement in (*_SQL_FILES, *(_SQL_LISTED if has_listed else ())):
            db.execute(statement)
        query = "SELECT kind,key,ino,generation FROM old.journal WHERE committing=? ORDER BY seq"
        for kind, key, ino, version in db.execute(query, (_BEGUN,)).fetchall():
            attr = None if kind == _DELETE else index.attr(ino)
            wanted = attr and StoredObject.of_version(key, attr._replace(version=version))
            objects.mark_unsure(key, wanted)
