"""The trash in a store: copies of deleted files, and the records that describe them.

    .ckptfs-tier/trash/records/ID.json     TrashRecord
    .ckptfs-tier/trash/ID-NUMBER           the copy of one entry, with the metadata of its original

In a directory store the folder is `trash-UID/`, after the user who has mounted, and a copy is a hard link.

Invariants:
- A record is written before its copies, and removed after them. So an entry may lack its copy, but no copy is orphaned.
- Only the user who has mounted can enter the folder.
"""

import contextlib
import logging
import os
import re
from typing import Literal

import msgspec

from fs.storage.base import (
    HIDDEN,
    Meta,
    ObjectInfo,
    ObjectStore,
    StoreError,
    StoreRefused,
    as_directory,
)
from fs.storage.object_metadata import is_usable_part

log = logging.getLogger("ckptfs.upload")

TRASH = f"{HIDDEN}/trash"
COPY_KEY = re.compile(rf"({re.escape(TRASH)}(?:-\d+)?/)([0-9a-f]+)-\d+/?")
PART_BYTES = 16 << 20


def require_path(key: str) -> None:
    """Raises ValueError unless a file of a mount can have a key."""
    parts = key.removesuffix("/").split("/")
    if parts[0] == HIDDEN or not all(map(is_usable_part, parts)):
        raise ValueError(f"{key!r} is no path of a mount")


class TrashEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """A deleted file, symlink or directory. *copy*: the key that has its contents.

    *stored_ns*: its upload. *deleted_ns*: its deletion in the mount. *trashed_ns*: the time of its record.
    *retain*: the setting of its rule at that time. *checkpoint*: the numbered path that it is or lies in.
    *is_rotated*: a rule had kept it under its key, so it is no part of the deletion of its run.
    """

    key: str
    copy: str
    etag: str
    size: int
    mode: int
    uid: int
    gid: int
    mtime_ns: int
    stored_ns: int
    deleted_ns: int
    trashed_ns: int = 0
    retain: str = ""
    checkpoint: str = ""
    series: str = ""
    is_pointer: bool = False
    is_rotated: bool = False

    @property
    def is_directory(self) -> bool:
        return self.key.endswith("/")

    @property
    def record_key(self) -> str:
        """The key of its record; "" if its object is still under its own key."""
        match = COPY_KEY.fullmatch(self.copy)
        return f"{match[1]}records/{match[2]}.json" if match else ""


class TrashRecord(msgspec.Struct, frozen=True):
    format: Literal[1]
    entries: tuple[TrashEntry, ...]

    def __post_init__(self) -> None:
        for entry in self.entries:
            require_path(entry.key)
            if not entry.record_key:
                raise ValueError(f"{entry.copy!r} is no key of the trash")


def trash_folder(store: ObjectStore) -> str:
    return f"{TRASH}-{os.getuid()}/" if as_directory(store) else f"{TRASH}/"


def copy_object(
    store: ObjectStore, source: ObjectInfo, key: str, meta: Meta, expect: str | None = None
) -> None:
    """Copies an object, through this node if a bucket refuses to copy it. Blocks. Raises StoreError."""
    try:
        store.copy(source.key, key, meta, source.etag, expect)
    except StoreRefused as error:
        if as_directory(store) is not None:
            raise
        log.info("%s; downloading and uploading it instead", error)
        upload_again(store, source, key, meta, expect)


def upload_again(
    store: ObjectStore, source: ObjectInfo, key: str, meta: Meta, expect: str | None
) -> None:
    """Copies an object through this node. Blocks. Raises StoreError."""
    part_bytes = max(PART_BYTES, -(-source.size // store.limits.max_parts))

    def read(offset: int) -> bytes:
        data = bytearray(min(part_bytes, source.size - offset))
        store.read_into(source.key, offset, memoryview(data), source.etag)
        return bytes(data)

    if source.size <= part_bytes:
        store.put(key, read(0), meta, expect)
        return
    upload_id = store.start(key, meta, part_bytes)
    try:
        offsets = enumerate(range(0, source.size, part_bytes), 1)
        parts = [(n, store.put_part(key, upload_id, n, read(offset))) for n, offset in offsets]
        store.complete(key, upload_id, parts, expect)
    except StoreError:
        with contextlib.suppress(StoreError):
            store.abort(key, upload_id)
        raise
