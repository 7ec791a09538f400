"""Creates, changes and removes the directories of a directory store.

Invariants:
- A directory is an object, unless it is marked as implicit: the store has created it for a file, or was to delete it
  while it had files. Only such a directory is removed together with its last file.
- Only empty directories are removed. The deleted files that NFS keeps while they are open do not count.
"""

import contextlib
import errno
import os
import re
import secrets
import shutil
import stat
import threading
import time
from collections.abc import Callable, Iterator, Sequence

from fs.storage.base import (
    ABSENT,
    HIDDEN,
    Meta,
    StoreRefused,
    require_etag,
)
from fs.storage.directory import permissions
from fs.storage.directory.acls import DEFAULT_ACL, if_permitted, read_acl
from fs.storage.directory.attributes import AttributeTable, ObjectAttributes, version_of
from fs.storage.directory.permissions import NO_PREDECESSOR, inherit_alike, shown_mode
from fs.storage.directory.tree import (
    MISSING,
    Tree,
    descriptor,
    is_hidden,
    is_record,
    last_name,
    parent_of,
    path_of,
    sync_parent,
)
from fs.storage.nested_stores import prefixes_above
from fs.storage.object_metadata import ObjectMeta, parse_metadata

STALE_S = 24 * 3600.0
STAGING = f"{HIDDEN}.new-"  # begins the name of a staging directory outside of the hidden folder
SILLY_NAME = re.compile(rb"\.nfs[0-9a-f]{16,}")  # of a deleted file that is still open


def is_staged(key: str) -> bool:
    """Returns whether a key is the hidden name of something that a switch fills or discards."""
    return last_name(key).startswith(STAGING.encode())


class Directories:
    """The directories of *tree*. `lock` is held while names change. All methods raise OSError and StoreRefused."""

    def __init__(self, tree: Tree, attributes: AttributeTable) -> None:
        self.lock = threading.Lock()
        self._tree = tree
        self._attributes = attributes

    def require(self, key: str, expect: str | None) -> None:
        """Raises KeyTaken unless a key has the expected ETag."""
        if expect is not None:
            info = None
            with contextlib.suppress(*MISSING), self._tree.entry(key) as path:
                info = self._attributes.describe(path, key)
            require_etag("the file", ABSENT if info is None else info.etag, expect)

    def make_implicit(self, path: bytes, key: str) -> None:
        """Creates a directory for the files below it."""
        if is_hidden(key):
            self._tree.make_hidden(path, key)
            return
        os.mkdir(path, 0o777 if read_acl(os.path.dirname(path), DEFAULT_ACL) else 0o775)
        self._mark_implicit(path, key)
        sync_parent(path)

    def _mark_implicit(self, path: bytes, key: str) -> None:
        with descriptor(path, os.O_DIRECTORY) as fd:
            self._attributes.save(fd, key, ObjectAttributes(ABSENT, {}, 0, (), os.fstat(fd).st_ino))

    def put(
        self, key: str, meta: Meta, expect: str | None, model: tuple[int, str] | None = None
    ) -> str:
        """Creates a directory as an object, or replaces its metadata. Returns its ETag.

        *model*: descriptor and key of the same directory under its old name.
        """
        wanted, etag = parse_metadata(dict(meta), 0), secrets.token_hex(16)
        with self.lock:
            self.require(key, expect)
            if model is not None:
                self._make_like(model[0], key)
            with (
                self._tree.directory(key, self.make_implicit) as path,
                descriptor(path + b".", os.O_DIRECTORY) as fd,
            ):
                before = os.fstat(fd)
                recorded = self._attributes.load(fd, key, before)
                # a directory that has just been made is implicit, and has none of the earlier rights
                is_object = not recorded or recorded.implicit is None
                noted = self._attributes.earlier.get(key)[0]
                earlier = noted if is_object else {}
                if model is not None and (known := self._attributes.known(*model)):
                    permissions.set_like_old(fd, model[0], wanted, known, is_copy=True)
                elif earlier and not permissions.are_alike(earlier, meta):
                    # the other attributes may have been changed in the store
                    permissions.apply_changes(fd, earlier, meta)
                elif not self.inherit_anew(fd, key, wanted):
                    permissions.set_owner(fd, wanted)
                    # the mount may only have followed the store
                    is_seen = noted and not wanted.is_chosen and wanted.mode == shown_mode(fd)
                    if not is_object and not is_seen and wanted.mode is not None:
                        permissions.set_first_mode(fd, wanted)
                    elif wanted.mode is not None and not _follows_acl(fd, meta, recorded):
                        permissions.change_mode(fd, wanted.mode)
                self._attributes.save(fd, key, ObjectAttributes(etag, dict(meta), 0, ()))
                if _access(os.fstat(fd)) != _access(before):
                    os.fsync(fd)
        if wanted.mtime_ns is not None:
            self.set_time(key, wanted.mtime_ns)
        return etag

    def inherit_anew(self, fd: int, key: str, wanted: ObjectMeta) -> bool:
        """Gives an entry of a re-created directory the rights of a new one. Returns False for any other entry.

        After `rm -r out; mkdir out`, the store may never have lost the old `out`, with its group and its ACLs.
        """
        earlier = self._attributes.earlier.predecessors.get(key)
        if earlier is None or earlier.etag != NO_PREDECESSOR.etag or not earlier.key:
            return False
        with (
            contextlib.suppress(*MISSING, PermissionError),
            self._tree.directory(earlier.key.lstrip("/")) as home,
            _inside(home) as model,
        ):
            if not key.endswith("/"):
                os.close(os.open(model := model + b"data", os.O_CREAT | os.O_EXCL, 0o600))
            with descriptor(model) as model_fd:
                permissions.set_like_model(fd, model_fd, home, wanted)
            return True
        return False

    def _make_like(self, model: int, key: str) -> None:
        """Creates a missing directory with the group and the default ACL of an open one."""
        with if_permitted(), self._tree.entry(key, self.make_implicit) as path:
            if not os.path.lexists(path) and not inherit_alike(
                path_of(model), os.path.dirname(path)
            ):
                _make_heir(
                    path_of(model), path, stat.S_IMODE(os.fstat(model).st_mode) | stat.S_IRWXU
                )
                self._mark_implicit(path, key)
                sync_parent(path)

    def remove_staged(self, prefix: str, names: Sequence[str]) -> None:
        if not is_staged(prefix):
            raise StoreRefused("it is no hidden directory")
        with contextlib.suppress(*MISSING), self._tree.entry(prefix) as path:
            status, before = os.lstat(path), os.stat(parent := os.path.dirname(path))
            if stat.S_ISDIR(status.st_mode):
                shutil.rmtree(path, ignore_errors=True)
                if os.path.lexists(path):  # NFS keeps the files that are open
                    self._move_to_trash(path)
                self._attributes.forget_all(prefix + name for name in names)
            else:
                os.unlink(path)
            with if_permitted():  # scripts choose a run with `ls -t`
                os.utime(parent, ns=(before.st_atime_ns, before.st_mtime_ns))
            with self.lock:  # the job may have deleted the directory around it
                self.prune(path, prefix)

    def _move_to_trash(self, path: bytes, *, only_if_deleted: bool = False) -> bool:
        """Leaves a directory to `sweep`. *only_if_deleted*: returns False unless all its files are deleted ones."""
        if only_if_deleted and not _has_only_deleted(path):
            return False
        with self._tree.hidden("tmp/") as folder:
            os.mkdir(trash := folder + secrets.token_hex(16).encode(), 0o700)
            with descriptor(trash, os.O_DIRECTORY) as fd:
                os.rename(path, moved := path_of(fd) + b"deleted")
                if only_if_deleted and not _has_only_deleted(moved):
                    os.rename(moved, path)  # another program has just added a file
                    return False
        return True

    def set_time(self, key: str, mtime_ns: int) -> None:
        """Sets the modification time of a directory, if it exists."""
        with contextlib.suppress(*MISSING), if_permitted(), self._tree.directory(key) as path:
            status = os.stat(path)
            if status.st_mtime_ns not in (mtime_ns, mtime_ns - mtime_ns % 10**9):
                os.utime(path, ns=(status.st_atime_ns, mtime_ns))

    def set_writable(self, key: str, is_writable: bool) -> None:
        with (
            self.lock,
            contextlib.suppress(*MISSING),
            if_permitted(),
            self._tree.directory(key) as path,
        ):
            mode = stat.S_IMODE(os.stat(path).st_mode) & ~stat.S_IWUSR
            os.chmod(path, mode | stat.S_IWUSR * is_writable)

    def delete(self, key: str, expect: str | None) -> None:
        """Removes a directory, now or with its last file."""
        with self.lock, contextlib.suppress(*MISSING), self._tree.entry(key) as path:
            if self._attributes.describe(path, key) is None:
                return
            self.require(key, expect)
            if self._remove_empty(path, key):
                self.prune(path, key)
            else:
                self._mark_implicit(path, key)

    def _remove_empty(self, path: bytes, key: str) -> bool:
        status = os.lstat(path)
        try:
            os.rmdir(path)
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
                raise
            try:
                if is_hidden(key) or not self._move_to_trash(path, only_if_deleted=True):
                    return False
            except OSError:
                return False
        self._attributes.forget(key, version_of(status))
        return True

    def _remove_implicit(self, path: bytes, key: str) -> bool:
        with contextlib.suppress(OSError):
            return self._attributes.describe(path, key) is None and self._remove_empty(path, key)
        return False

    def make_way(self, path: bytes, key: str) -> None:
        """Removes an empty, implicit directory at the path of the file *key*. Raises StoreRefused for any other."""
        if not self._remove_implicit(path, key + "/"):
            raise StoreRefused(
                f"directory {key}/ exists, and a file cannot have the same name: remove one of the two"
            )

    def prune(self, path: bytes, key: str) -> None:
        """Removes the empty, implicit directories above a removed entry, and makes all that durable."""
        with contextlib.ExitStack() as stack:
            for prefix in reversed(prefixes_above(parent_of(key))):
                above = stack.enter_context(self._tree.entry(prefix))
                if not self._remove_implicit(above, prefix):
                    break
                path = above
            if not is_record(key):  # a record that returns is only checked once more
                sync_parent(path)

    # unfinished files

    def make_staging(self, key: str, path: bytes) -> None:
        """Creates a private directory at a hidden *path*, whose files inherit the same group and ACL as *key* would."""
        for prefix in reversed(["", *prefixes_above(parent_of(key))]):
            with contextlib.suppress(*MISSING), self._tree.directory(prefix) as home:
                if inherit_alike(home, os.path.dirname(path)):
                    break
                with self.lock:
                    _make_heir(home, path, 0o700)
                return
        os.mkdir(path, 0o700)

    def create_at_home(self, key: str, path: bytes) -> None:
        """Creates an empty file at a hidden *path*, with the striping and the pool that Lustre would give *key*."""
        for prefix in reversed(["", *prefixes_above(parent_of(key))]):
            with contextlib.suppress(*MISSING), self._tree.directory(prefix) as home:
                # without hard links, or on another filesystem, it inherits from the hidden folder
                with contextlib.suppress(OSError), self.lock:
                    _create_inside(home, path)
                    return
                break
        with descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666):
            pass

    @contextlib.contextmanager
    def staged(self, key: str) -> Iterator[bytes]:
        """Yields a free path for the next file of a key. A file that is still there at the end is removed."""
        name = secrets.token_hex(16)
        with self._tree.hidden("tmp/") as folder, contextlib.ExitStack() as stack:
            path = folder + name.encode()
            if not is_record(key):
                self.make_staging(key, path)
                stack.callback(_try, os.rmdir, path)
                fd = stack.enter_context(descriptor(path, os.O_PATH | os.O_DIRECTORY))
                path = path_of(fd) + name.encode()
            stack.callback(_try, os.unlink, path)
            yield path

    @contextlib.contextmanager
    def staged_beside(self, key: str) -> Iterator[bytes]:
        """Like `staged`, in the directory of the key."""
        prefix = f"{parent_of(key)}{STAGING}{secrets.token_hex(8)}/"
        with contextlib.ExitStack() as stack:
            with self.lock:
                folder = stack.enter_context(self._tree.entry(prefix, self.make_implicit))
                os.mkdir(folder, 0o700)
            stack.callback(_try, os.rmdir, folder)
            path = stack.enter_context(self._tree.entry(prefix + "data"))
            stack.callback(_try, os.unlink, path)
            yield path

    def sweep(self, *, only_files_of_users: bool = False) -> None:
        """Removes the old temporary files that crashes left behind, or those of users' files at any age."""
        with (
            contextlib.suppress(*MISSING, PermissionError),
            self._tree.directory(f"{HIDDEN}/tmp/") as folder,
            os.scandir(folder) as entries,
        ):
            for entry in entries:
                with contextlib.suppress(OSError):
                    status = entry.stat(follow_symlinks=False)
                    is_old = status.st_ctime < time.time() - STALE_S
                    if stat.S_ISDIR(status.st_mode) if only_files_of_users else is_old:
                        if entry.is_dir(follow_symlinks=False):
                            shutil.rmtree(entry.path)
                        else:
                            os.unlink(entry.path)


def _make_heir(model: bytes, path: bytes, mode: int) -> None:
    """Creates a directory that inherits from *model*. Nothing else passes on IDs that this container does not know."""
    inside = model + (STAGING + secrets.token_hex(8)).encode()
    os.mkdir(inside, mode)
    try:
        os.rename(inside, path)
    except OSError as error:
        os.rmdir(inside)
        if error.errno != errno.EXDEV:
            raise
        os.mkdir(path, mode)


@contextlib.contextmanager
def _inside(home: bytes) -> Iterator[bytes]:
    """Yields the path, ending in "/", of a private directory inside *home*. It may get the file "data"."""
    inside, before = home + (STAGING + secrets.token_hex(8)).encode(), os.stat(home)
    os.mkdir(inside, 0o700)
    try:
        with descriptor(inside, os.O_DIRECTORY) as fd:
            try:
                yield path_of(fd)
            finally:
                _try(os.unlink, path_of(fd) + b"data")
    finally:
        _try(os.rmdir, inside)
        with if_permitted():  # scripts choose a checkpoint with `ls -t`
            os.utime(home, ns=(before.st_atime_ns, before.st_mtime_ns))


def _create_inside(home: bytes, path: bytes) -> None:
    """Creates a file in a private directory inside *home*, and links it: Lustre locks all for a rename."""
    with _inside(home) as folder:
        os.close(os.open(folder + b"data", os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666))
        os.link(folder + b"data", path, follow_symlinks=False)


def _has_only_deleted(path: bytes) -> bool:
    with os.scandir(path) as entries:
        return all(SILLY_NAME.fullmatch(entry.name) for entry in entries)


def _try(remove: Callable[[bytes], None], path: bytes) -> None:
    with contextlib.suppress(OSError):
        remove(path)


def _access(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_mode, status.st_uid, status.st_gid


def _follows_acl(fd: int, meta: Meta, recorded: ObjectAttributes | None) -> bool:
    """Returns whether a directory keeps the mode that a default ACL has given it."""
    is_unchanged = recorded is not None and permissions.are_alike(recorded.meta, meta)
    return is_unchanged and bool(read_acl(fd, DEFAULT_ACL))
