"""Recognises the files that databases map as shared memory, and the locks of SQLite's WAL mode. Pure.

Nodes cannot share memory. So the locks on such a file apply to one node, and each node keeps its own contents while it
has one. Only one node at a time may write to the write-ahead log (fs.posix.record_locks).
"""

import os
import sys
from collections.abc import Iterable

from fs.posix.lock_ranges import Range

SQLITE_MEMORY, SQLITE_LOG = b"-shm", b"-wal"
_SIDECARS = SQLITE_MEMORY, SQLITE_LOG, b"-journal"
SQLITE_LOCKS = range(1 << 30, (1 << 30) + 512)  # bytes of a database that hold no data
LMDB_HEAD_BYTES, _LMDB_MAGIC = 28, (0xBEEFC0DE).to_bytes(4, sys.byteorder)
# bytes of NAME-shm
_WRITER, _CHECKPOINTER, _FIRST_READER, _LAST_READER = 120, 121, 123, 127


def may_be_database(name: bytes, flags: int) -> bool:
    """Returns whether a file is created as SQLite creates a database. It refuses one whose inode number changes."""
    is_update = flags & (os.O_ACCMODE | os.O_TRUNC | os.O_APPEND | os.O_EXCL) == os.O_RDWR
    return is_update and not name.endswith(_SIDECARS)


def lmdb_data_name(name: bytes) -> bytes | None:
    """Returns the name that a database of LMDB has if *name* is that of its table of readers."""
    if name == b"lock.mdb":
        return b"data.mdb"
    return name.removesuffix(b"-lock") or None if name.endswith(b"-lock") else None


def is_lmdb(head: bytes) -> bool:
    """Returns whether the first `LMDB_HEAD_BYTES` of a file have LMDB's magic number behind a page header."""
    return any(head.startswith(_LMDB_MAGIC, offset) for offset in (16, 24))  # 0.9 and 1.0


def begins_writing(wanted: Range, held: Iterable[Range]) -> bool:
    """Returns whether a lock on NAME-shm begins a write transaction or a checkpoint.

    A reader takes the same two locks when it builds the index of the log, but both together, and before its read lock.
    """
    if not wanted.is_write or wanted.first not in (_WRITER, _CHECKPOINTER):
        return False
    own = [lock for lock in held if lock.owner == wanted.owner]
    if wanted.first == _WRITER:
        return any(lock.first <= _LAST_READER and lock.last >= _FIRST_READER for lock in own)
    return not any(lock.first == _WRITER for lock in own)
