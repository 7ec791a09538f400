"""Converts between paths relative to the mount, inodes and object keys.

Invariant: walking many files does not delay requests of the kernel.
"""

import stat
from collections.abc import AsyncIterator

import trio

from fs.metadata.database import Index
from fs.posix.vfs import Vfs
from fs.storage.object_metadata import key_part
from fs.types import ROOT_INO, Attr
from mount.protocol.errors import NoSuchFile
from mount.protocol.permissions import (
    require_read,
    require_search,
)

PAGE_ENTRIES = 1000
PATH_PARTS = 4096


def path_of_inode(index: Index, ino: int) -> bytes:
    """Returns a path of an inode, relative to the mount. It begins with "(inode N)" below an unlinked inode.

    Slow with many files unless `index.index_names` was called before.
    """
    parts: list[bytes] = []
    while ino != ROOT_INO:
        names = index.parents(ino)
        if not names or len(parts) > PATH_PARTS:
            return b"/".join([b"(inode %d)" % ino, *reversed(parts)])
        ino, name = names[0]
        parts.append(name)
    return b"/".join(reversed(parts)) or b"."


async def walk(vfs: Vfs, path: bytes) -> tuple[Attr, bytes]:
    """Looks up a path relative to the mount; returns its attributes and last name.

    Raises NoSuchFile, or Denied if the caller may not read it.
    """
    attr, name = vfs.getattr(ROOT_INO), b"."
    for part in path.split(b"/"):
        if part in (b"", b"."):
            continue
        found = None
        if stat.S_ISDIR(attr.mode):
            require_search(attr, path)
            found = await vfs.lookup(attr.ino, part)
        if found is None:
            raise NoSuchFile(f"no such file: {path.decode(errors='replace')}")
        attr, name = found, part
    require_read(attr, path)
    return attr, name


async def files_below(
    vfs: Vfs, path: bytes, attr: Attr, *, list_store: bool
) -> AsyncIterator[tuple[bytes, Attr]]:
    """Yields the regular files at or below a path.

    *list_store*: list directories in the object store first, if necessary. A cluster's names always come from etcd.
    Raises Denied at the first file that the caller may not read.
    """
    if stat.S_ISREG(attr.mode):
        yield path, attr
    waiting = [(path, attr.ino)] if stat.S_ISDIR(attr.mode) else []
    catalog = vfs.catalog
    while waiting:
        directory, ino = waiting.pop()
        require_read(vfs.getattr(ino), directory)
        if list_store:
            await catalog.listed(ino)
        elif vfs.shared is not None:
            await vfs.shared.read_names(ino)
        cookie = 0
        while rows := catalog.scan(ino, cookie, PAGE_ENTRIES):
            await trio.lowlevel.checkpoint()
            for row in rows:
                name = row.name if directory in (b"", b".") else directory + b"/" + row.name
                if stat.S_ISDIR(row.attr.mode):
                    waiting.append((name, row.attr.ino))
                elif stat.S_ISREG(row.attr.mode):
                    require_read(row.attr, name)
                    yield name, row.attr
            cookie = rows[-1].cookie


def key_of(path: bytes) -> str:
    """Returns the object key of a path relative to the mount; "" for the mount itself."""
    parts = (part for part in path.split(b"/") if part not in (b"", b"."))
    return "/".join(key_part(part) for part in parts)
