"""Remembers which object store a mount belongs to; refuses another one.

Invariants:
- An arena whose files are in one object store cannot be mounted with another store, where these objects do not exist.
- A mount without the store is recorded (`record_untracked_mount`). The next mount with it searches for changed files.
"""

import stat
import uuid

from fs.errors import CkptfsError
from fs.metadata.database import Index

STORE_NOTE, UNTRACKED_NOTE, ARENA_NOTE = "tier", "untracked", "arena"
READ_ONLY_NOTE, EARLIER_NOTE = "read-only", "earlier-ids"
UNFINISHED_NOTE = "unfinished"  # if not empty, the upload of the last owner may be half done


class WrongStore(CkptfsError):
    """The arena's files are in another object store."""


def recorded_store(index: Index) -> str | None:
    """Returns the store that holds this mount's objects, in the form of `ObjectStore.describe`; None: no store yet."""
    store = index.note(STORE_NOTE)
    return None if store is None else store.decode()


def rename_store(index: Index, described: str) -> None:
    """Records that the same store is reached by another path now."""
    if recorded_store(index) is not None:
        with index.transaction():
            index.set_note(STORE_NOTE, described.encode())


def arena_id(index: Index) -> str:
    """Returns the random id of this arena; creates it on first use."""
    known = index.note(ARENA_NOTE)
    if known is None:
        known = uuid.uuid4().hex.encode()
        with index.transaction():
            index.set_note(ARENA_NOTE, known)
    return known.decode()


def earlier_ids(index: Index) -> list[str]:
    """Returns the ids that this arena has had before. Each later one begins with the first."""
    return (index.note(EARLIER_NOTE) or b"").decode().split()


def renew_arena_id(index: Index) -> None:
    """Gives the arena an id that none of its copies has."""
    ids = [*earlier_ids(index), arena_id(index)]
    with index.transaction():
        index.set_note(EARLIER_NOTE, " ".join(ids).encode())
        index.set_note(ARENA_NOTE, f"{ids[0]}.{uuid.uuid4().hex[:12]}".encode())


def require_recorded_store(index: Index, described: str | None) -> None:
    """Raises WrongStore if some files would be unreadable with the store *described* (None: without a store)."""
    known = recorded_store(index)
    if known is None or known == described:
        return
    query = "SELECT count(*) FROM inode WHERE cached=0 AND nlink>0"
    missing = int(index.db.execute(query).fetchone()[0])
    listed = index.db.execute("SELECT 1 FROM unlisted LIMIT 1").fetchone() is None
    if missing or not listed:
        contents = (
            f"{missing} file{'s' * (missing != 1)}" if missing else "directories not listed yet"
        )
        raise WrongStore(
            f"this cache has {contents} in {known} only; mount it with --durable {known}, "
            "or start with an empty cache (--set-aside)"
        )


def record_untracked_mount(index: Index) -> None:
    """Records a mount without an object store. Raises WrongStore if it could not read all files."""
    require_recorded_store(index, None)
    _forget_read_only(index)
    if recorded_store(index) is not None:
        with index.transaction():
            index.set_note(UNTRACKED_NOTE, b"")


def forget_untracked_mount(index: Index) -> bool:
    """Returns whether a mount without the object store was recorded, and deletes the record. Call in a transaction."""
    return bool(index.db.execute("DELETE FROM note WHERE key=?", (UNTRACKED_NOTE,)).rowcount)


def adopt(index: Index, described: str) -> bool:
    """Records the store of this mount; returns whether it changed. Raises WrongStore.

    If it changed, all rows about objects in the previous store are deleted.
    """
    require_recorded_store(index, described)
    _forget_read_only(index)
    if recorded_store(index) == described:
        return False
    with index.transaction():
        for table in ("object", "unsure", "changed", "upload", "part", "digest"):
            index.db.execute(f"DELETE FROM {table}")
        index.set_note(STORE_NOTE, described.encode())
    return True


def adopt_read_only(index: Index, described: str) -> None:
    """Records that the arena is only a cache of a store. Raises WrongStore if it has changes of its own."""
    is_same = recorded_store(index) == described
    if is_same and is_only_a_cache(index):
        return
    query = "SELECT 1 FROM dentry"
    if is_same and index.note(UNTRACKED_NOTE) is None:
        query = f"""SELECT 1 FROM changed UNION ALL SELECT 1 FROM inode i
            WHERE nlink>0 AND mode & {0o170000} = {stat.S_IFREG}
            AND NOT EXISTS(SELECT 1 FROM object o WHERE o.ino=i.ino AND o.version=i.version)"""
    if index.db.execute(query + " LIMIT 1").fetchone() is not None:
        raise WrongStore(
            f"this cache has files or changes that are not in {described}, and a read-only mount would drop them: "
            "mount it without --read-only first, or start with an empty cache (--set-aside)"
        )
    adopt(index, described)
    with index.transaction():
        index.db.execute(
            "DELETE FROM object WHERE ino NOT IN (SELECT ino FROM inode WHERE nlink>0)"
        )
        index.set_note(READ_ONLY_NOTE, b"")


def is_only_a_cache(index: Index) -> bool:
    """Returns whether the last mount was read-only, so that the arena has nothing to upload."""
    return index.note(READ_ONLY_NOTE) is not None


def _forget_read_only(index: Index) -> None:
    if is_only_a_cache(index):
        with index.transaction():
            index.db.execute("DELETE FROM note WHERE key=?", (READ_ONLY_NOTE,))
