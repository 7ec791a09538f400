"""Extends a growing file in place. That costs only its new bytes, and `tail -f` sees them.

Invariants:
- Checksums prove beforehand that the file and the new bytes together are the new version. No byte is overwritten.
- Until the new bytes are synced, also after a crash, the attributes describe the old version as the file's beginning.
"""

import contextlib
import os
import secrets
import time
from collections.abc import Iterator

import xxhash

from fs.storage.base import PIECE_BYTES, AppendedBeside, BodyReader, CannotAppend, Meta, ObjectInfo
from fs.storage.checksums import MIN_BLOCK_BYTES, Digests
from fs.storage.directory.acls import if_permitted
from fs.storage.directory.atomic_files import write_all
from fs.storage.directory.attributes import (
    AttributeTable,
    ObjectAttributes,
    object_info,
    version_of,
)
from fs.storage.directory.permissions import apply_changes
from fs.storage.directory.tree import descriptor
from fs.storage.long_tail import LongTail
from fs.storage.object_metadata import parse_metadata


def append_in_place(
    table: AttributeTable, path: bytes, key: str, tail: bytes | LongTail, meta: Meta
) -> str:
    """Appends *tail* to the object *key* at *path*. Returns its ETag. Raises CannotAppend, OSError."""
    with contextlib.ExitStack() as stack:
        try:
            fd = stack.enter_context(descriptor(path, os.O_RDWR | os.O_APPEND))
        except OSError as error:
            raise CannotAppend(error.strerror or "cannot open the file") from error
        status = os.fstat(fd)
        recorded = table.load(fd, key, status)
        old = object_info(key, status, recorded)
        if old is None or status.st_nlink != 1:
            raise CannotAppend("the file is a link")
        if recorded is not None and recorded.meta == meta and not recorded.growing:
            os.fsync(fd)
            return old.etag  # an earlier attempt has failed only at its end
        size = old.size + len(tail)
        wanted = parse_metadata(dict(meta), size)
        # an interrupted attempt has left these bytes
        written = status.st_size - old.size
        if not (
            all(
                os.pread(fd, stop - start, old.size + start) == tail[start:stop]
                for start, stop in _pieces(0, written)
            )
            and wanted.digests
            and has_checksums(fd, old, tail, wanted.digests)
        ):
            raise CannotAppend("the file is not the beginning of the new version")
        old_meta, times = (recorded or old).meta, (status.st_mtime_ns,)
        growing = size, max(time.time_ns(), status.st_mtime_ns, wanted.mtime_ns or 0)
        table.save(fd, key, ObjectAttributes(old.etag, old_meta, old.size, times, growing=growing))
        apply_changes(fd, old_meta, meta)
        for start, stop in _pieces(written, len(tail)):
            write_all(fd, BodyReader(tail[start:stop]), old.size + start)
        os.fdatasync(fd)
        if wanted.mtime_ns is not None:
            with if_permitted():
                os.utime(fd, ns=(wanted.mtime_ns, wanted.mtime_ns))
        after, etag = os.fstat(fd), secrets.token_hex(16)
        if after.st_size != size:
            raise AppendedBeside("another program writes to the file too")
        table.save(fd, key, ObjectAttributes(etag, dict(meta), size, (after.st_mtime_ns,)))
        os.fsync(fd)
        table.forget(key, *{version_of(status)} - {version_of(after)})
        return etag


def _pieces(start: int, stop: int) -> Iterator[tuple[int, int]]:
    return ((at, min(at + MIN_BLOCK_BYTES, stop)) for at in range(start, stop, MIN_BLOCK_BYTES))


def has_checksums(fd: int, old: ObjectInfo, tail: bytes | LongTail, wanted: Digests) -> bool:
    """Returns whether an object and *tail* have the *wanted* checksums. Reads only the blocks that are unknown."""
    known = parse_metadata(old.meta, old.size).digests
    for number in range(wanted.block_count):
        start, length = wanted.extent(number)
        if known is not None and known.extent(number) == (start, length):
            checksum = known.block(number)
        else:
            state, end = xxhash.xxh3_128(), min(start + length, old.size)
            for offset in range(start, end, PIECE_BYTES):
                state.update(os.pread(fd, min(PIECE_BYTES, end - offset), offset))
            for first, stop in _pieces(max(0, start - old.size), start + length - old.size):
                state.update(tail[first:stop])
            checksum = state.digest()
        if checksum != wanted.block(number):
            return False
    return True
