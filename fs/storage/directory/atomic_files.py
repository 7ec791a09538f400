"""Writes, syncs, renames and removes the files of a directory store.

Invariants:
- A file appears whole: it gets its time, attributes, owner and mode under a temporary name, is synced, and is renamed.
- A directory is an object only if it was stored as one. All others are created and removed together with their files.
- One name is a file or a directory, never both. The error says which of the two exists.
- Nothing is written if the root directory was replaced, for example because its disk was unmounted.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import secrets
import shutil
import stat
import threading
import time
from collections.abc import Iterator

from fs.storage.base import (
    ABSENT,
    HIDDEN,
    MANIFESTS,
    OWNER_KEY,
    PIECE_TABLES,
    PROBES,
    SPARE,
    BodyReader,
    Meta,
    ObjectInfo,
    ObjectMissing,
    StoreError,
    StoreRefused,
    TransferDamaged,
    require_etag,
)
from fs.storage.directory.attributes import AttributeTable, ObjectAttributes, object_info
from fs.storage.object_metadata import (
    ObjectMeta,
    is_usable_part,
    key_part,
    name_of_part,
    parse_metadata,
)
from fs.syscalls import copy_file_range

PATH_MAX_BYTES = 4095
STALE_S = 24 * 3600.0
COPY_BYTES = 64 << 20
PUBLISH_ATTEMPTS = 10
LOCK_WAIT_S, LOCK_POLL_S = 5.0, 0.01
_HIDDEN_OBJECTS = OWNER_KEY, SPARE, MANIFESTS, PIECE_TABLES, PROBES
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


class AtomicFiles:
    """The files below *root*, which must exist. All methods raise OSError and StoreRefused."""

    def __init__(self, root: bytes, attributes: AttributeTable) -> None:
        self.hidden = os.path.join(root, HIDDEN.encode())
        self.temporary = os.path.join(self.hidden, b"tmp")
        self._root = root
        self._attributes = attributes
        self._lock = threading.Lock()  # held while directories are created or removed
        self._root_ino: int | None = None

    def path(self, key: str) -> bytes:
        """Returns the path of *key*. Raises StoreRefused if no file can have that path."""
        parts = key.rstrip("/").split("/") if key != "/" else []
        for part in parts:
            if not is_usable_part(part) or key_part(name_of_part(part)) != part:
                raise StoreRefused(f"{part!r} cannot be the name of a file")
        if parts and parts[0] == HIDDEN and not key.startswith(_HIDDEN_OBJECTS):
            raise StoreRefused(f"{HIDDEN} is reserved for the store itself")
        path = os.path.join(self._root, *(name_of_part(part) for part in parts))
        if len(path) > PATH_MAX_BYTES:
            raise StoreRefused("the path is too long")
        return path

    def check_root(self) -> None:
        """Raises StoreRefused if the root directory is missing or was replaced."""
        try:
            ino = os.stat(self._root).st_ino
        except (FileNotFoundError, NotADirectoryError) as error:
            raise StoreRefused(
                f"directory {os.fsdecode(self._root)} does not exist: create it, or mount its disk"
            ) from error
        except OSError as error:
            raise os_error(error, f"reading {os.fsdecode(self._root)}") from error
        if self._root_ino is None:
            self._root_ino = ino
        if self._root_ino != ino:
            raise StoreRefused(
                f"directory {os.fsdecode(self._root)} was replaced: is its disk still mounted?"
                " (if you replaced it on purpose, mount ckptfs again)"
            )

    @contextlib.contextmanager
    def opened(self, key: str) -> Iterator[tuple[int, ObjectInfo]]:
        """Opens an object for reading. Raises ObjectMissing."""
        directory = key.endswith("/")
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        try:
            fd = os.open(self.path(key), flags | (os.O_DIRECTORY if directory else 0))
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENXIO):
                raise ObjectMissing("no such object") from error
            raise
        try:
            found = os.fstat(fd)
            attributes = self._attributes.load(fd, key, found)
            if (attributes is None) if directory else not stat.S_ISREG(found.st_mode):
                raise ObjectMissing("no such object")
            yield fd, object_info(key, found, attributes)
        finally:
            os.close(fd)

    @contextlib.contextmanager
    def new_file(self) -> Iterator[tuple[int, bytes]]:
        """Creates a temporary file, which is removed at the end unless it has been published."""
        self.make_hidden()
        path = os.path.join(self.temporary, secrets.token_hex(16).encode())
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            yield fd, path
        finally:
            os.close(fd)
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)

    def _require(self, key: str, expect: str | None) -> None:
        """Raises KeyTaken unless the key has the expected ETag."""
        if expect is not None:
            etag = ABSENT
            with contextlib.suppress(ObjectMissing), self.opened(key) as (_, info):
                etag = info.etag
            require_etag("the file", etag, expect)

    @contextlib.contextmanager
    def _locked(self, key: str) -> Iterator[None]:
        """Excludes other threads. For the owner record, also excludes other mounts if the filesystem has locks."""
        with contextlib.ExitStack() as stack:
            if key == OWNER_KEY:
                lock = stack.enter_context(open(os.path.join(self.hidden, b"lock"), "ab"))
                end_s = time.monotonic() + LOCK_WAIT_S
                while not _try_lock(lock.fileno()):
                    if time.monotonic() > end_s:
                        raise StoreError("another mount has locked it")
                    time.sleep(LOCK_POLL_S)
            with self._lock:
                yield

    def make_hidden(self) -> None:
        """Creates the hidden directories. The root itself is never created."""
        for path in (self.hidden, self.temporary):
            with contextlib.suppress(FileExistsError):
                os.mkdir(path, 0o700)

    def _finish(self, fd: int, key: str, meta: Meta, etag: str) -> None:
        """Sets time, attributes, owner and mode of a temporary file, and syncs it."""
        size = os.fstat(fd).st_size
        parsed = parse_metadata(dict(meta), size)
        if parsed.mtime_ns is not None:
            os.utime(fd, ns=(parsed.mtime_ns, parsed.mtime_ns))
        mtime_ns = os.fstat(fd).st_mtime_ns  # as the disk stores it
        self._attributes.save(fd, key, ObjectAttributes(etag, dict(meta), size, (mtime_ns,)))
        _set_owner_and_mode(fd, parsed, stat.S_IRUSR)
        os.fsync(fd)

    def replace_metadata(self, fd: int, key: str, meta: Meta, etag: str) -> None:
        """Changes the metadata of an object in place. Readers see either the old or the new metadata."""
        found = os.fstat(fd)
        parsed = parse_metadata(dict(meta), found.st_size)
        mtime_ns = found.st_mtime_ns if parsed.mtime_ns is None else parsed.mtime_ns
        os.fchmod(fd, stat.S_IMODE(found.st_mode) | stat.S_IRUSR | stat.S_IWUSR)
        both = ObjectAttributes(etag, dict(meta), found.st_size, (found.st_mtime_ns, mtime_ns))
        self._attributes.save(fd, key, both)
        os.utime(fd, ns=(mtime_ns, mtime_ns))
        stored_ns = os.fstat(fd).st_mtime_ns
        self._attributes.save(fd, key, both._replace(mtimes_ns=(stored_ns,)))
        for old_ns in {found.st_mtime_ns, mtime_ns} - {stored_ns}:
            self._attributes.forget(key, found.st_size, old_ns)
        _set_owner_and_mode(fd, parsed, stat.S_IRUSR)
        os.fsync(fd)

    def publish(self, fd: int, temporary: bytes, key: str, meta: Meta, expect: str | None) -> str:
        """Makes a temporary file the object *key*. Returns its ETag."""
        path = self.path(key)
        etag = secrets.token_hex(16)
        self._finish(fd, key, meta, etag)
        after = os.fstat(fd)
        for attempts_left in reversed(range(PUBLISH_ATTEMPTS)):
            try:
                with self._locked(key):
                    self._require(key, expect)
                    self._make_parents(key)
                    before = _lstat_or_none(path)
                    if before is not None and stat.S_ISDIR(before.st_mode):
                        self._remove_empty(path, key, before)
                    os.replace(temporary, path)
                break
            except FileNotFoundError:  # another node has removed the empty parent directory
                if not attempts_left:
                    raise
        if before is not None and _version(before) != _version(after):
            self._attributes.forget(key, *_version(before))
        sync_directory(os.path.dirname(path))
        return etag

    def _remove_empty(self, path: bytes, key: str, found: os.stat_result) -> None:
        """Removes a directory that is empty and not an object. Raises StoreRefused for any other."""
        if self._attributes.load(path, key + "/", found) is None:
            with contextlib.suppress(OSError):
                os.rmdir(path)
                return
        raise StoreRefused(
            f"directory {key}/ exists, and a file cannot have the same name: remove one of the two"
        )

    # directories

    def put_directory(self, key: str, size: int, meta: Meta, expect: str | None) -> str:
        """Creates a directory as an object, or replaces its metadata. Returns its ETag."""
        if size:
            raise StoreRefused("a directory cannot have contents")
        parsed = parse_metadata(dict(meta), 0)
        path = self.path(key)
        etag = secrets.token_hex(16)
        with self._lock:
            self._require(key, expect)
            self._make_parents(key)
            fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
            try:
                os.fchmod(fd, stat.S_IMODE(os.fstat(fd).st_mode) | stat.S_IRWXU)
                self._attributes.save(fd, key, ObjectAttributes(etag, dict(meta)))
                _set_owner_and_mode(fd, parsed, stat.S_IRWXU)
                os.fsync(fd)
            finally:
                os.close(fd)
        return etag

    def _make_parents(self, key: str) -> None:
        """Creates the parent directories of *key*, and *key* itself if it is a directory."""
        path = self._root
        parts = key.split("/")[:-1]
        for count, part in enumerate(parts, 1):
            parent, path = path, os.path.join(path, name_of_part(part))
            found = _lstat_or_none(path)
            if found is None:
                with contextlib.suppress(FileExistsError):
                    os.mkdir(path, 0o755)
                sync_directory(parent)
            elif not stat.S_ISDIR(found.st_mode):
                shorter = "/".join(parts[:count])
                raise StoreRefused(
                    f"{shorter} exists and is not a directory: remove it, or choose another name"
                )

    def _prune(self, path: bytes) -> None:
        """Removes *path* and its parents as long as they are empty and not objects."""
        while path != self._root:
            key = "/".join(key_part(part) for part in path[len(self._root) + 1 :].split(b"/")) + "/"
            try:
                if self._attributes.load(path, key, os.lstat(path)) is not None:
                    break
                os.rmdir(path)
            except OSError:
                break
            path = os.path.dirname(path)
        sync_directory(path)

    def delete(self, key: str, expect: str | None) -> None:
        """Removes an object, if it exists, and the parent directories that are empty then."""
        path = self.path(key)
        with self._lock:
            try:
                found = os.lstat(path)
                attributes = self._attributes.load(path, key, found)
            except (FileNotFoundError, NotADirectoryError):
                return
            if key.endswith("/"):
                if not stat.S_ISDIR(found.st_mode) or attributes is None:
                    return
                self._require(key, expect)
                self._attributes.forget(key)
                self._attributes.strip(path)
                self._prune(path)
            elif stat.S_ISREG(found.st_mode):
                self._require(key, expect)
                os.unlink(path)
                self._attributes.forget(key, *_version(found))
                self._prune(os.path.dirname(path))

    def sweep(self) -> None:
        """Removes temporary files that crashes left behind."""
        with (
            contextlib.suppress(FileNotFoundError, PermissionError),
            os.scandir(self.temporary) as entries,
        ):
            for entry in entries:
                with contextlib.suppress(OSError):
                    if entry.stat(follow_symlinks=False).st_ctime < time.time() - STALE_S:
                        if entry.is_dir(follow_symlinks=False):
                            shutil.rmtree(entry.path)
                        else:
                            os.unlink(entry.path)


def os_error(error: OSError, action: str) -> StoreError:
    """Converts an OSError. *action*: the operation and its object, for the message."""
    kind = StoreRefused if error.errno in _REFUSED else StoreError
    return kind(f"{action}: {error.strerror or error}")


def write_all(fd: int, body: BodyReader, offset: int) -> None:
    """Writes a body to a file, starting at *offset*. Raises OSError, TransferDamaged."""
    while piece := body.read():
        view = memoryview(piece)
        while len(view):
            count = os.pwrite(fd, view, offset)
            offset += count
            view = view[count:]


def copy_all(source: int, target: int, size: int) -> None:
    """Copies a file; the kernel or a network filesystem's server moves the bytes. Raises OSError, TransferDamaged."""
    left = size
    while left:
        count = min(left, COPY_BYTES)
        try:
            count = copy_file_range(source, target, count)
        except OSError as error:
            if error.errno not in (errno.EXDEV, errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP):
                raise
            count = os.sendfile(target, source, None, count)
        if not count:
            raise TransferDamaged(f"the file ends {left} bytes early")
        left -= count


def sync_directory(path: bytes) -> None:
    """Makes renames and removals in a directory durable. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some filesystems, such as CIFS, cannot sync directories
            raise
    finally:
        os.close(fd)


def _try_lock(fd: int) -> bool:
    """Returns False if another process has locked the file."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return not isinstance(error, BlockingIOError)
    return True


def _lstat_or_none(path: bytes) -> os.stat_result | None:
    try:
        return os.lstat(path)
    except FileNotFoundError:
        return None


def _version(found: os.stat_result) -> tuple[int, int]:
    return found.st_size, found.st_mtime_ns


def _set_owner_and_mode(fd: int, parsed: ObjectMeta, needed: int) -> None:
    """Sets owner and mode of a file. *needed*: mode bits that the store itself needs."""
    if parsed.uid is not None and parsed.gid is not None:
        with contextlib.suppress(PermissionError):  # only root may change owners
            os.fchown(fd, parsed.uid, parsed.gid)
    if parsed.mode is not None:
        with contextlib.suppress(PermissionError):  # the filesystem has no modes
            os.fchmod(fd, (parsed.mode & 0o777) | needed)  # never copy set-user-ID bits
