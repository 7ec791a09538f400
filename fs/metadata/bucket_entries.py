"""Converts listed objects to directory entries and attributes.

A single mount and a cluster both read buckets with these functions, so they show the same files. Only their order
differs: a mount lists each directory at its first use (bucket_listing.py), and a cluster imports all keys before any
node serves files (replicator.writeback.cluster.bucket_import).

Invariants:
- A listing contains names, sizes and upload times, and which objects may be symlinks. Mode, owner, mtime and symlink
  targets come from the metadata.
- Objects written by other programs are files too. An object is left out and reported if its key is not a valid name:
  empty, ".", "..", with NUL, longer than 255 bytes, or different from the key that the name would get.
- Metadata values that the filesystem cannot represent are ignored.
- An object without a recorded owner inherits owner, group and permissions from its directory. Only that owner can
  replace or delete it.
"""

import stat

from fs.metadata.object_table import ObjectTable
from fs.metadata.paths import paths_above
from fs.storage.base import ListedObject, ObjectInfo, ObjectStore, Page, as_directory
from fs.storage.local_ids import local_gid, local_uid
from fs.storage.object_metadata import (
    FILE,
    MAX_VERSION,
    SYMLINK,
    is_usable_part,
    key_part,
    name_of_part,
    parse_metadata,
)
from fs.types import PROVISIONAL, SYMLINK_MAX_BYTES, Attr

FILE_MODE, DIRECTORY_MODE = stat.S_IFREG | 0o644, stat.S_IFDIR | 0o755
SYMLINK_MODE = stat.S_IFLNK | 0o777
MAX_ID = (1 << 32) - 2  # the next number means "do not change" in chown(2)
NO_ETAG = ""  # the ETag of a directory without an object of its own

Entry = tuple[bytes, ListedObject]  # a name, and its object; the key of a directory ends in "/"


def _valid_name(part: str) -> bytes | None:
    name = name_of_part(part)
    return name if is_usable_part(part) and key_part(name) == part else None


def path_of_key(key: str) -> tuple[bytes, ...] | None:
    """Returns the names in a key; None: it cannot be a path."""
    names = [_valid_name(part) for part in key.removesuffix("/").split("/")]
    return None if None in names else tuple(filter(None, names))


def listed_object(key: str, info: ObjectInfo) -> ListedObject:
    """Returns an object as a listing would show it."""
    return ListedObject(key, info.size, info.etag, info.modified_ns)


def listed_directory(prefix: str) -> ListedObject:
    """Returns the entry of a directory that may have no object of its own."""
    return ListedObject(prefix, 0, NO_ETAG, 0)


def split_page(page: Page, held: list[ListedObject]) -> tuple[Page, list[ListedObject]]:
    """Adds the objects *held* back from earlier pages, and holds back those that may still prove to be directories.

    The object `a` is hidden if there are objects below `a/`, which can be on a later page.
    """
    objects = held + page.objects
    if page.next_token is None:
        return page._replace(objects=objects), []
    reached = max([found.key for found in objects[-1:]] + page.prefixes[-1:], default="")
    decided = [found for found in objects if found.key + "/" <= reached]
    return page._replace(objects=decided), [found for found in objects if found.key + "/" > reached]


def parse_page(prefix: str, page: Page) -> tuple[list[Entry], list[str]]:
    """Returns the entries in the listing of *prefix* ("" or ending in "/"), and the keys that are not valid names.

    Directories come first.
    """
    entries: list[Entry] = []
    invalid: list[str] = []
    directories = [listed_directory(key) for key in page.prefixes]
    for found in directories + page.objects:
        if found.key == prefix:
            continue  # the directory's own object
        name = _valid_name(found.key[len(prefix) :].removesuffix("/"))
        if name is not None:
            entries.append((name, found))
        else:
            invalid.append(found.key)
    return entries, invalid


def stored_parent(store: ObjectStore, objects: ObjectTable, root: Attr, key: str) -> Attr:
    """Returns the nearest directory above a key as the store has it. An object without an owner inherits from it.

    A mkdir or chown that is not uploaded yet does not count: replicator.writeback.transfer.inheritance has to protect
    its subdirectories.
    """
    if as_directory(store) is not None:
        # each file has a mode there, and so has each directory that `closed_directory` describes
        return root._replace(mode=DIRECTORY_MODE)
    for path in list(paths_above(key))[1:-1]:
        row = objects.get(path + "/")
        if row is not None and stat.S_ISDIR(row.mode):
            return root._replace(mode=row.mode, uid=row.uid, gid=row.gid, version=row.version)
    return root


def has_recorded_owner(info: ObjectInfo) -> bool:
    """Returns whether the metadata of an object name a user or a group."""
    meta = parse_metadata(info.meta, info.size)
    return meta.uid is not None or meta.gid is not None


def inherited_mode(parent: Attr, kind: int) -> int:
    """Returns the mode of a regular file or a directory (*kind*) that has none recorded."""
    if kind == stat.S_IFREG:
        return kind | parent.mode & stat.S_IMODE(FILE_MODE)
    # below 2775 too, others may add entries but must not remove those of the owner
    sticky = stat.S_ISVTX if parent.mode & (stat.S_IWGRP | stat.S_IWOTH) else 0
    return kind | stat.S_IMODE(parent.mode) & ~stat.S_ISUID | sticky


def attr_from_listing(found: ListedObject, parent: Attr, now_ns: int) -> Attr:
    """Builds the provisional attributes of an entry, which inherits from the directory *parent*."""
    owner = parent.uid, parent.gid
    if found.key.endswith("/"):
        mode = inherited_mode(parent, stat.S_IFDIR)
        return Attr(0, mode, 2, *owner, 0, 0, 0, now_ns, now_ns, now_ns, PROVISIONAL)
    at_ns = found.modified_ns
    mode = SYMLINK_MODE if found.maybe_symlink else inherited_mode(parent, stat.S_IFREG)
    return Attr(0, mode, 1, *owner, 0, found.size, 0, at_ns, at_ns, at_ns, PROVISIONAL, 0)


def attr_from_metadata(before: Attr, info: ObjectInfo, target: bytes | None) -> Attr:
    """Completes the provisional attributes *before* with an object's metadata. *target*: the target of a symlink."""
    meta = parse_metadata(info.meta, info.size)
    at_ns = info.modified_ns if meta.mtime_ns is None else meta.mtime_ns
    attr = before._replace(
        uid=before.uid if meta.uid is None or meta.uid > MAX_ID else local_uid(meta.uid),
        gid=before.gid if meta.gid is None or meta.gid > MAX_ID else local_gid(meta.gid),
        atime_ns=at_ns,
        mtime_ns=at_ns,
        ctime_ns=at_ns,
    )
    if stat.S_ISDIR(before.mode):
        mode = before.mode if meta.mode is None else stat.S_IFDIR | meta.mode
        return attr._replace(mode=mode, version=0)
    version = meta.version or 0
    if target is not None:
        known = version if version < MAX_VERSION else 0
        return attr._replace(mode=SYMLINK_MODE, size=len(target), version=known, cached=1)
    inherited = before.mode if stat.S_ISREG(before.mode) else FILE_MODE
    return attr._replace(
        # the permission bits of an invalid symlink do not apply to the file shown in its place
        mode=stat.S_IFREG | meta.mode
        if meta.mode is not None and meta.kind in (None, FILE)
        else inherited,
        size=info.size,
        version=version if 0 < version < MAX_VERSION else 1,
    )


def closed_directory(store: ObjectStore, key: str) -> ObjectInfo | None:
    """Describes a directory without an object, if a directory store keeps anybody out of it. Raises StoreError."""
    directory = as_directory(store) if key.endswith("/") else None
    info = None if directory is None else directory.closed_directory(key)
    return info and info._replace(etag=NO_ETAG)


def read_object(store: ObjectStore, key: str) -> tuple[ObjectInfo, bytes | None]:
    """Returns an object's metadata and, if it is a symlink, its target. Raises StoreError."""
    info = store.head(key)
    meta = parse_metadata(info.meta, info.size)
    if meta.kind != SYMLINK or info.size > SYMLINK_MAX_BYTES or key.endswith("/"):
        return info, None
    target = meta.target or b""
    if info.size and len(target) != info.size:
        target, info = store.read(key, SYMLINK_MAX_BYTES)
    is_valid = 0 < len(target) <= SYMLINK_MAX_BYTES and b"\0" not in target
    return info, target if is_valid else None
