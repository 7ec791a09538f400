"""Checks new names. The vfs does this for all catalogs, before they change anything.

Invariants:
- With an object store, a name that cannot be an object key is refused. So nothing is acknowledged that could never be
  uploaded.
- Only root and the user who mounted can create the directory that holds other users' checkpoints.
"""

import errno
import os
import stat

from fs.checkpoints.names import ASIDE
from fs.errors import FsError
from fs.metadata.catalog import Place
from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys
from fs.storage.base import HIDDEN
from fs.storage.object_metadata import key_bytes
from fs.types import NAME_MAX_BYTES, RENAME_EXCHANGE, RENAME_NOREPLACE, ROOT_INO

ASIDE_PLACE = ROOT_INO, ASIDE.encode()


def require_length(name: bytes) -> None:
    if len(name) > NAME_MAX_BYTES:
        raise FsError(errno.ENAMETOOLONG)


def require_unreserved(place: Place, uid: int) -> None:
    """Raises FsError EPERM if a user must not create a name."""
    if place == ASIDE_PLACE and uid not in (0, os.getuid()):
        raise FsError(errno.EPERM, f"{ASIDE} is reserved for the files of saves that were undone")


def require_rename_flags(flags: int) -> None:
    if flags not in (0, RENAME_NOREPLACE, RENAME_EXCHANGE):
        raise FsError(errno.EINVAL, f"rename flags {flags:#x} are not supported")


class KeyChecks:
    """Refuses paths that cannot be keys of an object store: raises FsError ENAMETOOLONG or EPERM."""

    def __init__(self, index: Index, paths: ObjectKeys, max_key_bytes: int) -> None:
        self._index = index
        self._paths = paths
        self._max_key_bytes = max_key_bytes

    def check_name(self, parent: int, name: bytes, *, is_directory: bool) -> None:
        key = self._paths.key(parent, name)
        if key is not None:
            self._check_key(key + "/" if is_directory else key, 0)

    def check_rename(self, source: Place, destination: Place, flags: int) -> None:
        """Checks the new paths of everything that a rename moves."""
        self._check_move(source, destination)
        if flags & RENAME_EXCHANGE:
            self._check_move(destination, source)

    def _check_move(self, source: Place, destination: Place) -> None:
        before, after = self._paths.key(*source), self._paths.key(*destination)
        if before is None or after is None:
            return
        below = 0
        if key_bytes(after) > key_bytes(before):
            moved = self._index.child(*source)
            if moved is not None and stat.S_ISDIR(moved.mode):
                below = self._index.longest_path_below(moved.ino)
        self._check_key(after, below)

    def _check_key(self, key: str, below_bytes: int) -> None:
        if key.partition("/")[0] == HIDDEN:
            raise FsError(errno.EPERM, f"{HIDDEN} is reserved for the store")
        size = key_bytes(key) + below_bytes
        if size > self._max_key_bytes:
            raise FsError(
                errno.ENAMETOOLONG,
                f"{key}: the store allows keys of {self._max_key_bytes} bytes, this would need {size}",
            )
