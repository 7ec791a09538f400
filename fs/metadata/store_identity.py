"""Remembers which object store a mount belongs to; refuses another one.

Invariants:
- An arena whose files are in one object store cannot be mounted with another store, where these objects do not exist.
- A mount without the store is recorded (`record_untracked_mount`). The next mount with it searches for changed files.
"""

from __future__ import annotations

import uuid

from fs.errors import CkptfsError
from fs.metadata.database import Index

STORE_NOTE, UNTRACKED_NOTE, ARENA_NOTE = "tier", "untracked", "arena"


class WrongStore(CkptfsError):
    """The arena's files are in another object store."""


def recorded_store(index: Index) -> str | None:
    """Returns the store that holds this mount's objects, in the form of `ObjectStore.describe`; None: no store yet."""
    store = index.note(STORE_NOTE)
    return None if store is None else store.decode()


def arena_id(index: Index) -> str:
    """Returns the random id of this arena; creates it on first use."""
    known = index.note(ARENA_NOTE)
    if known is None:
        known = uuid.uuid4().hex.encode()
        with index.transaction():
            index.set_note(ARENA_NOTE, known)
    return known.decode()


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
            f"this arena has {contents} in {known} only; mount it with --durable {known}, "
            "or start with an empty arena (--set-aside)"
        )


def record_untracked_mount(index: Index) -> None:
    """Records a mount without an object store. Raises WrongStore if it could not read all files."""
    require_recorded_store(index, None)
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
    if recorded_store(index) == described:
        return False
    with index.transaction():
        for table in ("object", "unsure", "changed", "upload", "part", "digest"):
            index.db.execute(f"DELETE FROM {table}")
        index.set_note(STORE_NOTE, described.encode())
    return True
