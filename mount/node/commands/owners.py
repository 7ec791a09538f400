"""Checks that a command of a user changes only this user's files.

Invariants:
- Root and the user who mounted pass every check.
- No path leads through a symlink or "..".
"""

import stat

from fs.checkpoints.records import Restoration, SavedFile
from fs.metadata.database import Index
from fs.posix.vfs import Vfs
from fs.storage.object_metadata import name_of_part
from fs.types import ROOT_INO, Attr
from mount.node.commands.paths import files_below, walk
from mount.protocol.errors import Denied
from mount.protocol.permissions import SEARCH, WRITE, caller
from replicator.saves.site import Names


def require_own(uid: int) -> None:
    """Raises Denied unless the caller may act for the owner of a file. The caller may not be able to see its name."""
    if not caller.get().acts_for(uid):
        raise Denied(
            "permission denied: this concerns files of another user; name only your own files, or ask root"
        )


async def own_files(vfs: Vfs, path: bytes) -> list[tuple[bytes, Attr]]:
    """Returns the regular files at or below a path. Raises Denied if one of them is another user's."""
    attr, _ = await walk(vfs, path)
    files = [file async for file in files_below(vfs, path, attr, list_store=True)]
    for _, file in files:
        require_own(file.uid)
    return files


def is_reachable(index: Index, key: str) -> bool:
    """Returns whether the caller may enter the directories above a key, as far as they exist."""
    return caller.get().is_manager or _last_directory(index, key) is not None


def require_reachable(index: Index, key: str) -> None:
    """Raises Denied unless `is_reachable`."""
    if not is_reachable(index, key):
        raise Denied("permission denied: no search permission on a directory of this path")


def require_writable_place(index: Index, key: str) -> None:
    """Raises Denied unless the caller could create a key, and the missing directories above it."""
    user, directory = caller.get(), _last_directory(index, key)
    may_write = directory is not None and (directory.uid == user.uid or user.may(directory, WRITE))
    if not (user.is_manager or may_write):
        raise Denied("permission denied: no write permission on a directory of this path")


def _last_directory(index: Index, key: str) -> Attr | None:
    """Returns the last existing directory above a key; None if the caller cannot enter it."""
    parts = key.rstrip("/").split("/")
    if ".." in parts:
        return None
    directory, attr = None, index.attr(ROOT_INO)
    for part in parts:
        if attr is None:
            break
        if not stat.S_ISDIR(attr.mode) or attr.is_provisional or not caller.get().may(attr, SEARCH):
            return None
        directory, attr = attr, index.child(attr.ino, name_of_part(part))
    return directory


async def require_own_recovery(index: Index, names: Names, plan: Restoration) -> None:
    """Raises Denied unless all files that a recovery brings back, replaces or sets aside are the caller's."""
    if caller.get().is_manager:
        return
    restored = [file for file, _ in plan.restored]
    for file in (*restored, *plan.aside):
        require_writable_place(index, file.key)
    for file in (*plan.back.files, *restored):
        require_own(file.uid)
    leaving = [*plan.aside, *filter(None, (names.find(file.key) for file in restored))]
    while leaving:
        files, leaving = await names.complete(leaving), list[SavedFile]()
        for file in files:
            require_own(file.uid)
            if file.key.endswith("/"):
                leaving += await names.entries(file.key)
