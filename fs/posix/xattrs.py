"""The virtual extended attributes user.ckptfs.*.

    user.ckptfs.state       read only: writing, local, uploading, held, skipped, durable, remote
                            (replicator.writeback.durability); in a cluster writing, local, replicated, remote,
                            lost (mount.node.copies)
                            of a directory: that of its weakest file (fs.posix.directory_state)
    user.ckptfs.generation  read only: the version number of the contents
    user.ckptfs.digest      read only: XXH3-128 of this version in hex; ENODATA until it is known
    user.ckptfs.persist     "always" or "never": overrides the policy for this file, or for everything
                            below this directory; "now": uploads this file, or everything below, at once

Invariants:
- The read-only attributes exist on regular files, and the state also on directories with files (elsewhere ENODATA).
  They are not listed, so no program copies them, and cannot be set or removed (EPERM). The same holds for all other
  names that begin with "user.ckptfs.".
- user.ckptfs.persist is stored like any other attribute: it can be listed, copied and removed, and survives a
  crash. "now" is a command and is not stored. Any other value is EINVAL.
- Without an object store, user.ckptfs.persist cannot be set (EOPNOTSUPP), because it would have no effect. A value
  that was set earlier can be read and removed.
- The nearest override applies: that of the file, else that of the closest directory above it. If a file has several
  names, it is enough that one of them is always uploaded.
"""

import errno
import stat
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from fs.cache.open_files import OpenFiles
from fs.errors import FsError
from fs.metadata.catalog import Catalog
from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys
from fs.posix.directory_state import TreeStates, directory_state
from fs.posix.overrides import OVERRIDES, PERSIST
from fs.types import ROOT_INO, Attr

PREFIX = b"user.ckptfs."
STATE, GENERATION, DIGEST = PREFIX + b"state", PREFIX + b"generation", PREFIX + b"digest"
READ_ONLY = (STATE, GENERATION, DIGEST)
NOW = b"now"


class FileStates(TreeStates, Protocol):
    """Knows the state of files on a mount that has an object store or belongs to a cluster."""

    def state_of(self, attr: Attr) -> str: ...

    def digest_of(self, attr: Attr) -> str | None: ...


class DurabilityControl(Protocol):
    """Controls the uploads (replicator.writeback.durability.Durable)."""

    async def persist(self, prefix: str) -> int: ...

    def set_override(self, ino: int, value: bytes | None) -> None: ...


class VirtualXattrs:
    """Reads and sets the virtual attributes for the VFS.

    - *durable*: controls the uploads; None without an object store.
    - *states* knows the states of files; None if they have no copies elsewhere.
    - *persist* uploads everything at or below a key, on whichever node publishes; default: that of *durable*.
    """

    def __init__(
        self,
        index: Index,
        open_files: OpenFiles,
        durable: DurabilityControl | None,
        states: FileStates | None,
        persist: Callable[[str], Awaitable[object]] | None = None,
    ) -> None:
        self.has_store = durable is not None
        self._persist = persist
        self._index = index
        self._open_files = open_files
        self._durable = durable
        self._states = states

    # reading

    def state_of(self, attr: Attr) -> str:
        """Returns the state in one word, or "" for an inode without contents."""
        if self._states is not None:
            return self._states.state_of(attr)
        if not stat.S_ISREG(attr.mode):
            return ""
        return "writing" if self._open_files.has_writers(attr.ino) else "local"

    def digest_of(self, attr: Attr) -> str | None:
        """Returns the checksum of a file, if it is known."""
        return None if self._states is None else self._states.digest_of(attr)

    async def look_up(self, inos: Sequence[int]) -> None:
        """Asks other nodes for the states of files."""
        if self._states is not None:
            await self._states.look_up(inos)

    async def of_directory(self, catalog: Catalog, directory: int) -> bytes:
        """Returns the state of a directory. Raises FsError ENODATA, E2BIG or EIO."""
        state = self._states and await directory_state(catalog, self._states, directory)
        if not state:
            raise FsError(errno.ENODATA)
        return state.encode()

    def get(self, attr: Attr, name: bytes) -> bytes | None:
        """Returns the value of a read-only attribute, None for any other name. Raises FsError ENODATA."""
        if name not in READ_ONLY:
            return None
        text: str | None = None
        if stat.S_ISREG(attr.mode):
            if name == STATE:
                text = self.state_of(attr)
            elif name == GENERATION:
                text = str(attr.version)
            elif not self._open_files.has_writers(attr.ino):
                text = self.digest_of(attr)
        if not text:
            raise FsError(errno.ENODATA)
        return text.encode()

    # writing

    async def before_set(self, attr: Attr, name: bytes, value: bytes) -> bool:
        """Checks a new value. Returns whether to store it. Raises FsError EPERM, EINVAL or EOPNOTSUPP."""
        if not name.startswith(PREFIX):
            return True
        self.before_remove(name)
        value = value.rstrip(b"\n\0")
        if value != NOW and value not in OVERRIDES:
            raise FsError(errno.EINVAL, "user.ckptfs.persist must be always, never or now")
        if self._durable is None:
            raise FsError(errno.EOPNOTSUPP, "this mount has no store")
        if value != NOW:
            return True
        for key in [""] if attr.ino == ROOT_INO else ObjectKeys(self._index).keys(attr.ino):
            await (self._persist or self._durable.persist)(key)
        return False

    def before_remove(self, name: bytes) -> None:
        """Checks whether an attribute may be removed. Raises FsError EPERM."""
        if name.startswith(PREFIX) and name != PERSIST:
            raise FsError(
                errno.EPERM, "user.ckptfs.* attributes are read only, except user.ckptfs.persist"
            )

    def after_change(self, ino: int, name: bytes, value: bytes | None) -> None:
        """Updates the overrides after an attribute was set, or removed (*value* is None)."""
        if name == PERSIST and self._durable is not None:
            self._durable.set_override(ino, value)
