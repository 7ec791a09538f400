"""Locates and reads the piece table (fs.storage.checksums) of a copy of a large file.

Invariants:
- The table of an object is a hidden object, whose name follows from the object's key.
- A node sends the table of its replica as if it followed the last byte of the file.
- A table is optional. One that is missing, damaged or of other contents is never used.
"""

import hashlib

from fs.storage.base import PIECE_TABLES, ObjectMissing, RangeReader, StoreRefused, TransferDamaged
from fs.storage.checksums import Digests, table_bytes_for

REPLICA_PREFIX = "\0"  # begins the key of a replica, and never that of an object


def table_key(key: str) -> str:
    """Returns the key of the table of the object *key*."""
    return PIECE_TABLES + hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()


def read_table(source: RangeReader, key: str, digests: Digests) -> bytes:
    """Returns the table of the copy *key*; b"" if it has none for these contents. Blocks.

    Raises StoreError for temporary failures.
    """
    buffer = bytearray(table_bytes_for(digests.size))
    location = (key, digests.size) if key.startswith(REPLICA_PREFIX) else (table_key(key), 0)
    try:
        source.read_into(*location, memoryview(buffer), None)
    except ObjectMissing, StoreRefused, TransferDamaged:
        return b""
    table = bytes(buffer)
    return table if digests.has_table(table) else b""
