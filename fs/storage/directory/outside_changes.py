"""Deals with the files of a directory store that another program has changed, or that another user owns.

Invariants:
- A file gets its attributes back only if all its checksums match.
- A version that loses a conflict stays in its directory, so the same users can read it.
"""

import contextlib
import os
import stat
import threading

from msgspec.structs import replace

from fs.storage.base import OWNER_KEY, ForeignRights, ObjectInfo
from fs.storage.directory.appending import has_checksums
from fs.storage.directory.attributes import (
    AttributeTable,
    object_info,
    version_of,
)
from fs.storage.directory.colleagues import may_write
from fs.storage.directory.permissions import mode_for_any_group, shown_mode
from fs.storage.directory.succession import can_pass_on
from fs.storage.directory.tree import MISSING, Tree, descriptor, is_hidden
from fs.storage.local_ids import OVERFLOW_ID, is_real_root, serves_others
from fs.storage.object_metadata import PREFIX, parse_metadata

NAME_BYTES = 190  # of the original name, in that of a losing version


def is_foreign(tree: Tree, key: str) -> bool:
    """Returns whether a file or directory is another user's, and this process is not root."""
    if not (is_real_root() or is_hidden(key)):
        with contextlib.suppress(*MISSING, PermissionError), tree.entry(key) as path:
            return os.lstat(path).st_uid != os.geteuid()
    return False


class OutsideChanges:
    """All methods raise OSError."""

    def __init__(self, tree: Tree, attributes: AttributeTable) -> None:
        self._tree = tree
        self._attributes = attributes
        self._hashing = threading.Lock()  # a caller that has timed out asks again

    def recognize(self, key: str, etag: str, mtime_ns: int) -> None:
        """Gives a file its attributes back if only its time has changed, as by `touch` against a purge."""
        with contextlib.suppress(*MISSING), self._tree.entry(key) as path:
            status = os.lstat(path)
            if not stat.S_ISREG(status.st_mode) or self._attributes.load(path, key, status):
                return
            with self._hashing, descriptor(path) as fd:
                status = os.fstat(fd)
                old = self._attributes.outdated(fd, key, status, mtime_ns)
                if old is None or (old.etag, old.size) != (etag, status.st_size):
                    return
                digests = parse_metadata(old.meta, old.size).digests
                unknown = ObjectInfo(key, old.size, "", 0, {})
                if digests is not None and has_checksums(fd, unknown, b"", digests):
                    self._attributes.save(fd, key, replace(old, mtimes_ns=(status.st_mtime_ns,)))

    def closed_directory(self, prefix: str) -> ObjectInfo | None:
        """Implements fs.storage.base.PlainDirectory."""
        with (
            contextlib.suppress(*MISSING, PermissionError),
            self._tree.directory(prefix) as path,
            descriptor(path + b".", os.O_DIRECTORY) as fd,
        ):
            info = object_info(prefix, status := os.fstat(fd), None)
            is_public = shown_mode(fd) & 0o055 == 0o055 and status.st_uid in (0, OVERFLOW_ID)
            if info is not None and serves_others() and not is_public:
                return self._attributes.shown(fd, info)
        return None

    def keep_beside(self, key: str) -> str:
        """Gives a file a hidden second name, and returns that. The file of another user may lose its first one."""
        with self._tree.entry(key) as path:
            folder, name = os.path.split(path)
            status = os.lstat(path)
            tag = f"{version_of(status)}-{status.st_ino:x}".encode()
            kept = b".%s.conflict-%s" % (name[:NAME_BYTES], tag)
            try:
                os.link(path, os.path.join(folder, kept), follow_symlinks=False)
            except FileExistsError:
                pass  # an earlier attempt
            except OSError:
                os.rename(path, os.path.join(folder, kept))
            return kept.decode(errors="replace")

    def foreign_rights(self, key: str) -> ForeignRights | None:
        """Implements fs.storage.base.PlainDirectory."""
        with contextlib.suppress(*MISSING), self._tree.entry(key) as path:
            if self._is_own(status := os.lstat(path)):
                return None
            is_writable, is_replaceable = may_write(path, status.st_mode), False
            if is_writable and stat.S_ISREG(status.st_mode):
                home = os.stat(folder := os.path.dirname(path) + b"/")
                is_sticky = home.st_mode & stat.S_ISVTX and not self._is_own(home)
                with descriptor(path, os.O_WRONLY) as fd:
                    is_public = mode_for_any_group(fd, status.st_mode) & 0o006 == 0o006
                    is_replaceable = is_public or can_pass_on(fd)
                is_replaceable &= may_write(folder, home.st_mode) and not is_sticky
            return ForeignRights(status.st_mode, status.st_mtime_ns, is_writable, is_replaceable)
        return None

    def _is_own(self, status: os.stat_result) -> bool:
        """Also compares with the claim of this mount, because NFS may give its files another owner."""
        if status.st_uid == os.geteuid():
            return True
        with contextlib.suppress(*MISSING), self._tree.entry(OWNER_KEY) as path:
            return status.st_uid == os.lstat(path).st_uid
        return False

    def is_withheld(self, key: str, flags: int) -> bool:
        """Returns whether another user's entry cannot be opened. Not every filesystem answers access(2) truly."""
        if is_foreign(self._tree, key):
            try:
                with self._tree.entry(key) as path, descriptor(path, flags):
                    pass
            except OSError as error:
                return isinstance(error, PermissionError)
        return False

    def describe_private(self, key: str) -> ObjectInfo | None:
        """Describes an entry that its owner does not let this user read; None for any other."""
        if not self.is_withheld(key, os.O_RDONLY):
            return None
        with self._tree.entry(key) as path:
            info = object_info(key, os.lstat(path), None)
        # the mount shows its own user as the owner
        return info and info._replace(meta=info.meta | {PREFIX + "mode": "0000"})
