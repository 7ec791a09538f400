"""Finds the directories of a directory store, in which other users may write too.

Invariants:
- No symlink below the root is followed. A directory is opened name by name, and is then used through its descriptor.
- Nothing is written if the root directory was replaced, for example because its disk was unmounted, or if the
  disk is missing from the start (fs.storage.directory.share_check).
- Root's hidden folder is private. That of a user is as open as the root directory, so that colleagues can copy and
  continue the run. A hidden file is then no more readable than the file that it describes.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Callable, Iterator

from fs.storage.base import (
    HIDDEN,
    MANIFESTS,
    OWNER_KEY,
    PIECE_TABLES,
    PROBES,
    SPARE,
    StoreError,
    StoreFailed,
    StoreRefused,
)
from fs.storage.directory.acls import ACCESS_ACL, if_permitted, least_mode, read_acl
from fs.storage.directory.permissions import set_mode
from fs.storage.directory.share_check import require_share
from fs.storage.directory.succession import pass_on
from fs.storage.local_ids import is_real_root
from fs.storage.nested_stores import prefixes_above
from fs.storage.object_metadata import (
    ALL_READERS,
    is_usable_part,
    key_part,
    name_of_part,
    readers_of,
)
from fs.storage.trash import COPY_KEY, TRASH

PATH_MAX_BYTES = 4095
HIDDEN_OBJECTS = OWNER_KEY, SPARE, MANIFESTS, PIECE_TABLES, PROBES, TRASH
# not the spare copies, which are only as open as the directories of their originals
_SHARED_FOLDERS = (
    *(b"manifests/" + name for name in (b"intents", b"series", b"unfinished")),
    *(b"manifests", b"meta", b"pieces", b"probes", b"tmp", b"uploads", b"."),
)
_OTHER_WRITERS = stat.S_IWGRP | stat.S_IWOTH
MISSING = FileNotFoundError, NotADirectoryError
NO_SYMLINK = errno.EPERM, errno.ENOTSUP, errno.ENOSYS, errno.ENAMETOOLONG
# These errors last until a person corrects them. Others are temporary: full disk, I/O error, stale handle, timeout.
_REFUSED = frozenset(
    (
        errno.EACCES,
        errno.EPERM,
        errno.EROFS,
        errno.ENAMETOOLONG,
        errno.ELOOP,
        errno.EINVAL,
        errno.EFBIG,
    )
)
_STEP = os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW

Make = Callable[[bytes, str], None]  # creates a directory, given its path and its key


class Tree:
    """The directories below *root*, which must exist. All methods raise OSError and StoreRefused."""

    def __init__(self, root: bytes) -> None:
        self.root = root
        self.forks: dict[str, bytes] = {}  # keys under other names; see updated_files
        self._root_ino = 0

    def check_key(self, key: str) -> None:
        """Raises StoreRefused if no file can have a key."""
        parts = key.removesuffix("/").split("/") if key != "/" else []
        for part in parts:
            if not is_usable_part(part) or key_part(name_of_part(part)) != part:
                raise StoreRefused(f"{part!r} cannot be the name of a file")
        if parts and parts[0] == HIDDEN and not key.startswith(HIDDEN_OBJECTS):
            raise StoreRefused(f"{HIDDEN} is reserved for the store itself")
        if len(os.path.join(self.root, *map(name_of_part, parts))) > PATH_MAX_BYTES:
            raise StoreRefused("the path is too long")

    def check_root(self) -> None:
        """Raises StoreRefused if the root directory is missing, is not mounted, or was replaced."""
        try:
            expected = self._root_ino or require_share(os.fsdecode(self.root)).ino
            ino = os.stat(self.root + b"/").st_ino  # the slash renews an automount that has expired
        except MISSING as error:
            raise StoreRefused(
                f"directory {os.fsdecode(self.root)} does not exist: create it, or mount its disk"
            ) from error
        except OSError as error:
            raise os_error(error, f"reading {os.fsdecode(self.root)}") from error
        if expected not in (0, ino):
            raise StoreRefused(
                f"directory {os.fsdecode(self.root)} was replaced: is its disk still mounted?"
                " (if you replaced it on purpose, mount ckptfs again)"
            )
        self._root_ino = ino

    @contextlib.contextmanager
    def directory(self, prefix: str, make: Make | None = None) -> Iterator[bytes]:
        """Yields a path, ending in "/", that leads to a directory even if somebody renames or replaces it.

        *make* creates the missing directories. Without it, one of `MISSING` is raised.
        """
        keys = list(prefixes_above(prefix))
        fd = self._open_top(keys)
        try:
            for key in keys:
                parent_fd, fd = fd, _enter(fd, key, make)
                os.close(parent_fd)
            yield path_of(fd)
        except OSError as error:
            if error.errno == errno.ESTALE:  # only a whole path makes NFS look up all names again
                with contextlib.suppress(OSError):
                    os.close(os.open(os.path.join(self.root, name_of_part(prefix)), os.O_DIRECTORY))
            raise
        finally:
            os.close(fd)

    def _open_top(self, keys: list[str]) -> int:
        """Opens the first of *keys* in one call, and removes it from them. If that fails, opens the root."""
        if keys:
            with contextlib.suppress(OSError):
                fd = os.open(self.root + b"/" + last_name(keys[0]), _STEP)
                del keys[0]
                return fd
        return os.open(self.root, os.O_PATH | os.O_DIRECTORY)

    @contextlib.contextmanager
    def entry(self, key: str, make: Make | None = None) -> Iterator[bytes]:
        """Like `directory`, for the path of a key. Its last name may be a symlink."""
        with self.directory(parent_of(key), make) as parent:
            yield parent + (self.forks.get(key) or last_name(key))

    def hidden(self, folder: str) -> contextlib.AbstractContextManager[bytes]:
        """Like `directory`, for a directory in the hidden folder, which is created."""
        return self.directory(f"{HIDDEN}/{folder}", self.make_hidden)

    def make_hidden(self, path: bytes, key: str) -> None:
        """Creates a directory of the hidden folder."""
        os.mkdir(path, 0o700)
        if not (is_real_root() or key.startswith(TRASH)):
            with descriptor(path, os.O_DIRECTORY) as fd:
                self._open_like_root(fd)

    def _open_like_root(self, fd: int) -> None:
        top = os.stat(self.root).st_mode
        if not read_acl(fd, ACCESS_ACL):
            top = least_mode(self.root, top)
        self.admit_writers(fd, top & (0o2755 if top & stat.S_ISVTX else 0o2777))

    def admit_writers(self, fd: int, mode: int) -> None:
        """Opens a hidden entry to all who may replace it, as they may write in the root directory. Else: `share`."""
        with descriptor(self.root + b"/.", os.O_DIRECTORY) as root:
            top, own = os.fstat(root), os.fstat(fd)
            if _is_shared(top) and not is_real_root() and pass_on(root, fd, from_anybody=True):
                set_mode(fd, top.st_mode & (0o2777 if stat.S_ISDIR(own.st_mode) else 0o666))
            else:
                self.share(fd, mode)

    def follow_root(self) -> None:
        """Opens this user's hidden folder, if the root directory has got other writers since its creation."""
        with contextlib.suppress(*MISSING, PermissionError), self.directory(f"{HIDDEN}/") as path:
            top, own = os.stat(self.root), os.stat(path)
            is_closed = own.st_uid == os.geteuid() and not own.st_mode & _OTHER_WRITERS
            if is_real_root() or not (is_closed and _is_shared(top)):
                return
            if not {b"lock", b"owner", b"tmp"} <= set(os.listdir(path)):
                return  # a colleague may have given its name to a private directory
            with descriptor(path + b"lock") as fd:
                self.admit_writers(fd, own.st_mode & 0o666)
            for name in _SHARED_FOLDERS:
                with contextlib.suppress(*MISSING), descriptor(path + name, os.O_DIRECTORY) as fd:
                    self._open_like_root(fd)

    def share(self, fd: int, mode: int) -> None:
        """Sets the mode of a hidden file. Its bits for the group are meant for the group of the root directory."""
        gid = os.stat(self.root).st_gid
        if os.fstat(fd).st_gid != gid:
            with if_permitted():
                os.fchown(fd, -1, gid)
            if os.fstat(fd).st_gid != gid:
                mode = mode & ~stat.S_IRWXG | (mode & stat.S_IRWXO) << 3
        set_mode(fd, mode)

    def readers(self, key: str, *files: os.stat_result) -> int:
        """Returns the read bits of those who may read the existing directories above a key, and *files*."""
        modes = [(status.st_mode, status.st_gid) for status in files]
        with contextlib.suppress(*MISSING):
            for prefix in prefixes_above(parent_of(key)):
                with self.directory(prefix) as path:
                    status = os.stat(path)
                    modes.append((least_mode(path, status.st_mode), status.st_gid))
        bits, gid = ALL_READERS, os.stat(self.root).st_gid
        for mode, group in modes:
            bits &= readers_of(mode, has_group=group == gid)
        return bits


def _is_shared(top: os.stat_result) -> bool:
    """In a sticky directory, the records of one user must be safe from the others."""
    return bool(top.st_mode & _OTHER_WRITERS) and not top.st_mode & stat.S_ISVTX


def _enter(parent_fd: int, key: str, make: Make | None) -> int:
    name = last_name(key)
    try:
        return os.open(name, _STEP, dir_fd=parent_fd)
    except MISSING as error:
        if make is None:
            raise
        if isinstance(error, NotADirectoryError):
            raise StoreRefused(
                f"{key[:-1]} exists and is not a directory: remove it, or choose another name"
            ) from error
    with contextlib.suppress(FileExistsError):
        make(path_of(parent_fd) + name, key)
    return os.open(name, _STEP, dir_fd=parent_fd)


def path_of(fd: int) -> bytes:
    """Returns a path of an open directory."""
    return b"/proc/self/fd/%d/" % fd


def parent_of(key: str) -> str:
    """Returns the key of the directory that contains a key; "" for the root."""
    return key[: key.removesuffix("/").rfind("/") + 1]


def last_name(key: str) -> bytes:
    """Returns the name of a key in its directory."""
    return name_of_part(key.removesuffix("/").rpartition("/")[2])


def is_hidden(key: str) -> bool:
    """Returns whether a key belongs to the store itself."""
    return key.startswith(HIDDEN + "/")


def is_record(key: str) -> bool:
    """Returns whether a key is hidden, and no copy of a user's file."""
    return is_hidden(key) and not (key.startswith(SPARE) or COPY_KEY.fullmatch(key))


@contextlib.contextmanager
def descriptor(path: bytes, flags: int = os.O_RDONLY, mode: int = 0o600) -> Iterator[int]:
    """Opens a file. Neither follows a symlink nor waits for a pipe."""
    fd = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, mode)
    try:
        yield fd
    finally:
        os.close(fd)


def sync_parent(path: bytes) -> None:
    """Makes the creation or the removal of a name durable."""
    with descriptor(os.path.dirname(path) + b"/.", os.O_DIRECTORY) as fd:
        try:
            os.fsync(fd)
        except OSError as error:
            if (
                error.errno != errno.EINVAL
            ):  # some filesystems, such as CIFS, cannot sync directories
                raise


def os_error(error: OSError, action: str) -> StoreError:
    """Converts an OSError. *action*: the operation and its object, for the message."""
    kind = StoreRefused if error.errno in _REFUSED else StoreFailed
    return kind(f"{action}: {error.strerror or error}")
