"""Writes, links, renames and removes the files and symlinks of a directory store.

Invariants:
- A file appears whole: it gets its time, attributes, owner and mode under a temporary name, is synced, and is renamed.
- One name is a file or a directory, never both. The error says which of the two exists.
- Contents and time of a file with several names never change, because the attributes of each name depend on them.
"""

import contextlib
import errno
import fcntl
import os
import secrets
import stat
import time
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from fs.storage.base import (
    OWNER_KEY,
    SPARE,
    BodyReader,
    EarlierObject,
    KeyTaken,
    Meta,
    ObjectInfo,
    ObjectMissing,
    StoreError,
    TransferDamaged,
)
from fs.storage.directory import permissions
from fs.storage.directory.acls import ACCESS_ACL, if_permitted, read_acl
from fs.storage.directory.attributes import (
    AttributeTable,
    ObjectAttributes,
    copy_user_xattrs,
    is_plain,
    link_info,
    object_info,
    target_tag,
    version_of,
)
from fs.storage.directory.directories import STAGING, Directories
from fs.storage.directory.permissions import NO_PREDECESSOR
from fs.storage.directory.tree import (
    MISSING,
    NO_SYMLINK,
    Tree,
    descriptor,
    is_hidden,
    is_record,
    path_of,
    sync_parent,
)
from fs.storage.local_ids import is_real_root, local_gid
from fs.storage.object_metadata import ALL_READERS, ObjectMeta, is_symlink, parse_metadata
from fs.syscalls import copy_file_range, exchange_names, memfd_create

COPY_BYTES = 64 << 20
PUBLISH_ATTEMPTS = 10
LOCK_WAIT_S, LOCK_POLL_S = 5.0, 0.01
NEW_FILE = os.O_RDWR | os.O_CREAT | os.O_EXCL
_NO_EXCHANGE = errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EPERM
_NO_OLD_FILE = errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENXIO, errno.EACCES, errno.EPERM


class AtomicFiles:
    """The files of *tree*. All methods raise OSError and StoreRefused.

    *is_updated*: whether other programs may rely on a lock for a key (fs.storage.directory.updated_files).
    """

    def __init__(
        self,
        tree: Tree,
        attributes: AttributeTable,
        directories: Directories,
        is_updated: Callable[[str], object],
    ) -> None:
        self._is_updated = is_updated
        self._tree = tree
        self._attributes = attributes
        self._directories = directories

    @contextlib.contextmanager
    def opened(self, key: str) -> Iterator[tuple[int, ObjectInfo]]:
        """Opens an object for reading. Raises ObjectMissing."""
        with contextlib.ExitStack() as stack:
            try:
                with self._tree.entry(key) as path:
                    fd, info = self._open(path, key, stack)
            except OSError as error:
                if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ENXIO):
                    raise
                info = None
            if info is None:
                raise ObjectMissing("no such object")
            yield fd, info

    def _open(
        self, path: bytes, key: str, stack: contextlib.ExitStack
    ) -> tuple[int, ObjectInfo | None]:
        try:
            fd = stack.enter_context(descriptor(path, os.O_DIRECTORY if key.endswith("/") else 0))
        except OSError as error:
            if error.errno != errno.ELOOP:
                raise
            status, target, fd = os.lstat(path), os.readlink(path), memfd_create("symlink")
            stack.callback(os.close, fd)
            os.pwrite(fd, target, 0)
            return fd, link_info(key, status, self._attributes.load(path, key, status), target)
        status = os.fstat(fd)
        attributes = self._attributes.load(fd, key, status)
        if attributes is None:  # the file may just have been replaced, or appended to
            with contextlib.suppress(FileNotFoundError):
                now = os.lstat(path)
                if (now.st_ino, version_of(now)) != (status.st_ino, version_of(status)):
                    with self._directories.lock:
                        fd = stack.enter_context(descriptor(path))
                        status = os.fstat(fd)
                        attributes = self._attributes.load(fd, key, status)
        return fd, object_info(key, status, attributes)

    @contextlib.contextmanager
    def new_file(self, key: str, meta: Meta) -> Iterator[tuple[int, bytes]]:
        """Creates a temporary file for a key, which is removed at the end unless it has been published."""
        mode = _record_mode(meta) if is_record(key) else 0o666
        with self._directories.staged(key) as path, descriptor(path, NEW_FILE, mode) as fd:
            yield fd, path

    def finish(
        self,
        fd: int,
        temporary: bytes,
        key: str,
        meta: Meta,
        etag: str = "",
        original: tuple[int, str] | None = None,
    ) -> str:
        """Sets time, owner, mode and attributes of a temporary file. Returns its ETag.

        *original*: descriptor and key of the file that it is a copy of.
        """
        wanted = parse_metadata(dict(meta), -1)
        if wanted.mtime_ns is not None:
            os.utime(fd, ns=(time.time_ns(), wanted.mtime_ns))  # sites purge by the access time
        earlier = self._attributes.earlier.predecessors.get(key)
        if is_record(key):
            self._tree.share(fd, _record_mode(meta))
        elif not original and earlier and earlier.etag == NO_PREDECESSOR.etag:
            with self._directories.lock:
                is_set = self._directories.inherit_anew(fd, key, wanted)
            if not is_set:
                permissions.set_like_new(fd, os.path.dirname(temporary), wanted)
            with contextlib.suppress(ObjectMissing, PermissionError), self.opened(key) as (old, _):
                permissions.limit_like(fd, old, wanted)
        elif not self._inherit(fd, key, wanted, original):
            permissions.set_like_new(fd, os.path.dirname(temporary), wanted)
        return self._record(fd, key, meta, etag or secrets.token_hex(16))

    def _inherit(
        self, fd: int, key: str, wanted: ObjectMeta, original: tuple[int, str] | None
    ) -> bool:
        """Gives a file the rights of its original, its predecessor, or the file that it overwrites, if it has any."""
        with contextlib.ExitStack() as stack:
            if original is not None:
                old, key = original
            elif (predecessor := self._attributes.earlier.predecessors.get(key)) is not None:
                if (found := self._open_predecessor(predecessor, stack)) is None:
                    permissions.set_owner(fd, wanted)
                    permissions.set_mode(fd, (wanted.mode or 0o600) & predecessor.widest)
                    return True
                old = found
            else:
                try:
                    old = stack.enter_context(
                        descriptor(stack.enter_context(self._tree.entry(key)))
                    )
                except OSError as error:
                    if error.errno not in _NO_OLD_FILE:
                        raise
                    return False
            if (known := self._attributes.known(old, key)) is None:
                return False
            if is_real_root() and not original and wanted.uid not in (known[0].uid, known[1].uid):
                return False  # another user has replaced it
            if original or self._attributes.earlier.get(key)[1]:
                copy_user_xattrs(old, fd)
            # in the bare directory, the job would have written into a colleague's file
            is_shared = not is_real_root() and os.access(path_of(old)[:-1], os.W_OK)
            is_copy = original is not None or (self._attributes.earlier.get(key)[1] and is_shared)
            permissions.set_like_old(fd, old, wanted, known, is_copy=is_copy)
            return True

    def _open_predecessor(self, wanted: EarlierObject, stack: contextlib.ExitStack) -> int | None:
        if wanted.file is not None:
            fd, info = wanted.file.fd, wanted.file.info
        elif not wanted.key:
            return None
        else:
            try:
                fd, info = stack.enter_context(self.opened(wanted.key))
            except ObjectMissing, PermissionError:
                return None
        is_same = info.etag == wanted.etag or is_plain(info.etag)  # a user may have edited it
        return fd if is_same and not is_symlink(info.meta) else None

    def _record(self, target: int | bytes, key: str, meta: Meta, etag: str) -> str:
        """Saves the attributes of a key's next file. Those of its present file stay valid. Returns *etag*."""
        status = os.stat(target, follow_symlinks=isinstance(target, int))
        replaces = None
        with contextlib.suppress(*MISSING), self._tree.entry(key) as path:
            before = os.lstat(path)
            if version_of(before) == version_of(status) and before.st_ino != status.st_ino:
                old = self._attributes.load(path, key, before)
                replaces = before.st_ino, old and replace(old, replaces=None)
        version = status.st_size, (status.st_mtime_ns,)  # as the disk stores it
        self._attributes.save(
            target, key, ObjectAttributes(etag, dict(meta), *version, replaces=replaces)
        )
        return etag

    def publish(
        self,
        temporary: bytes,
        key: str,
        expect: str | None,
        source: str = "",
        sync: Callable[[bytes], None] = sync_parent,
    ) -> None:
        """Makes a finished file the object *key*. *source*: the key that it is a copy of."""
        try:
            self._rename(temporary, key, expect, source, sync)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            # the key is on another filesystem than the hidden folder, or has another project quota
            with self._directories.staged_beside(key) as path:
                self._duplicate(temporary, path, key, is_copy=bool(source))
                self._rename(path, key, expect, source, sync)

    def _duplicate(self, finished: bytes, path: bytes, key: str, *, is_copy: bool) -> None:
        """Copies a finished file or symlink, with its ETag."""
        status = os.lstat(finished)
        recorded = self._attributes.load(finished, key, status)
        if recorded is None:
            raise StoreError("another program has changed the temporary file")
        if stat.S_ISLNK(status.st_mode):
            os.symlink(os.readlink(finished), path)
            self._finish_symlink(path, key, recorded.meta, recorded.etag)
            return
        with descriptor(finished) as original, descriptor(path, NEW_FILE, 0o666) as fd:
            copy_all(original, fd, status.st_size)
            model = (original, key) if is_copy else None
            self.finish(fd, path, key, recorded.meta, recorded.etag, model)
            os.fsync(fd)

    def _rename(
        self,
        temporary: bytes,
        key: str,
        expect: str | None,
        source: str,
        sync: Callable[[bytes], None],
    ) -> None:
        version = version_of(os.lstat(temporary))
        for attempts_left in reversed(range(PUBLISH_ATTEMPTS)):
            with contextlib.ExitStack() as stack:
                try:
                    with self._locked(key):
                        if expect is not None and STAGING not in key and not is_hidden(key):
                            self._ask_server_for(key)
                        self._directories.require(key, expect)
                        path = stack.enter_context(
                            self._tree.entry(key, self._directories.make_implicit)
                        )
                        before = _lstat_or_none(path)
                        if before is not None and stat.S_ISDIR(before.st_mode):
                            self._directories.make_way(path, key)
                        if key.startswith(SPARE):
                            self._close_like(source, os.path.dirname(path))
                        if expect is not None and self._is_updated(key):
                            self._replace_only(temporary, path, key, expect)
                        elif STAGING not in key or not _link(temporary, path):
                            os.replace(temporary, path)
                except FileNotFoundError:  # another node has removed the empty parent directory
                    if attempts_left:
                        continue
                    raise
                if key != OWNER_KEY:  # which is soon written again
                    sync(path)
                if before is not None:
                    self._attributes.forget(key, *{version_of(before)} - {version})
                return

    def _replace_only(self, temporary: bytes, path: bytes, key: str, expect: str) -> None:
        """Like os.replace, but raises KeyTaken if another program has just renamed its file into place.

        That needs hard links, and for an existing file an exchange of names, which NFS and Lustre lack.
        """
        # after a crash, the temporary name must not have the old file
        second = temporary + secrets.token_hex(4).encode() if expect else path
        try:
            os.link(temporary, second, follow_symlinks=False)
            if expect:
                try:
                    self._exchange(second, path, key, expect)
                finally:
                    os.unlink(second)
        except OSError as error:
            if error.errno == errno.EEXIST or (expect and error.errno == errno.ENOENT):
                raise KeyTaken("another program has just changed the file") from None
            if error.errno not in _NO_EXCHANGE:
                raise
            self._directories.require(key, expect)
            os.replace(temporary, path)

    def _exchange(self, new: bytes, path: bytes, key: str, expect: str) -> None:
        placed = os.lstat(new).st_ino
        exchange_names(new, path)
        if (displaced := self._attributes.describe(new, key)) and displaced.etag == expect:
            return
        while True:  # the other program's latest file returns, also if it renames a further one
            returning = os.lstat(new).st_ino
            exchange_names(new, path)
            if os.lstat(new).st_ino == placed:
                break
            placed = returning
        raise KeyTaken("another program has just replaced the file")

    def _ask_server_for(self, key: str) -> None:
        """Ends the caching of a name. NFS can show its old file, or none, long after another node has saved it."""
        with contextlib.suppress(OSError), self._tree.entry(key) as path:
            with contextlib.suppress(OSError), descriptor(os.path.dirname(path) + b"/."):
                pass  # this drops the missing names if the directory has changed
            os.link("/", path)  # it always fails, but only after an uncached lookup

    def _close_like(self, source: str, folder: bytes) -> None:
        """Closes the folder of spare copies to those who cannot reach the original."""
        excluded = ALL_READERS & ~self._tree.readers(source)
        status = os.stat(folder)
        mode = stat.S_IMODE(status.st_mode)
        # in a container, all other groups look the same; with an ACL, the group's bits admit further users
        if excluded and (local_gid(status.st_gid) != status.st_gid or read_acl(folder, ACCESS_ACL)):
            excluded = ALL_READERS
        if mode & excluded:
            os.chmod(folder, mode & ~(excluded | excluded >> 1 | excluded >> 2))

    @contextlib.contextmanager
    def _locked(self, key: str) -> Iterator[None]:
        """Excludes other threads. For the owner record, also excludes other mounts if the filesystem has locks."""
        with contextlib.ExitStack() as stack:
            if key == OWNER_KEY:
                path = stack.enter_context(self._tree.hidden("")) + b"lock"
                with contextlib.suppress(FileExistsError), descriptor(path, NEW_FILE) as fd:
                    self._tree.admit_writers(fd, os.stat(os.path.dirname(path)).st_mode & 0o666)
                fd = stack.enter_context(descriptor(path, os.O_WRONLY))
                end_s = time.monotonic() + LOCK_WAIT_S
                while not _try_lock(fd):
                    if time.monotonic() > end_s:
                        raise StoreError("another mount has locked it")
                    time.sleep(LOCK_POLL_S)
            with self._directories.lock:
                yield

    def put_symlink(self, key: str, target: bytes, meta: Meta, expect: str | None) -> str | None:
        """Stores a symlink as one. Returns its ETag; None if the filesystem cannot have it."""
        if not target or b"\0" in target:
            return None
        with self._directories.staged(key) as path:
            try:
                os.symlink(target, path)
            except OSError as error:
                if error.errno in NO_SYMLINK:
                    return None
                raise
            etag = self._finish_symlink(path, key, meta, target_tag(target) + secrets.token_hex(8))
            self.publish(path, key, expect)
            return etag

    def _finish_symlink(self, path: bytes, key: str, meta: Meta, etag: str) -> str:
        wanted = parse_metadata(dict(meta), -1)
        permissions.set_owner(path, wanted)
        if wanted.mtime_ns is not None:
            with if_permitted():
                os.utime(path, ns=(time.time_ns(), wanted.mtime_ns), follow_symlinks=False)
        return self._record(path, key, meta, etag)

    def link(self, fd: int, source: ObjectInfo, key: str, meta: Meta, expect: str | None) -> bool:
        """Gives the open file *source* another key, with the same ETag. Returns False if it has to be copied."""
        status = os.fstat(fd)
        with self._directories.staged(key) as path:
            try:
                with self._tree.entry(source.key) as old_path:
                    os.link(old_path, path, follow_symlinks=False)
            except OSError:  # no hard links here, or the file of another user
                return False
            recorded = self._attributes.load(fd, source.key, status)
            now = object_info(source.key, status, recorded)
            if (
                os.lstat(path).st_ino != status.st_ino
                or now is None
                or now.etag != source.etag
                or (recorded and recorded.growing)
            ):
                return False
            self._directories.require(key, expect)
            earlier = self._attributes.earlier.predecessors.get(key, NO_PREDECESSOR)
            known = earlier.rights if earlier.key == source.key else {}
            permissions.apply_changes(fd, known or (recorded or source).meta, meta)
            self._record(fd, key, meta, source.etag)
            self.publish(path, key, expect, source.key)
            return True

    def replace_metadata(self, fd: int, info: ObjectInfo, meta: Meta) -> None:
        """Changes the metadata of an object in place. Readers see either the old or the new metadata."""
        key, status = info.key, os.fstat(fd)
        recorded = self._attributes.load(fd, key, status)
        # A mode or a group that a default ACL or a user has set in the store stays, unless the mount sets its own.
        before = self._attributes.earlier.get(key)[0] or (recorded or info).meta
        is_repeated = has_time(info, meta) and permissions.are_alike(before, meta)
        permissions.apply_changes(fd, info.meta if is_repeated else before, meta)
        mtime_ns = parse_metadata(dict(meta), -1).mtime_ns
        times = {status.st_mtime_ns}
        if mtime_ns is not None and not has_time(info, meta):
            times |= {mtime_ns, mtime_ns - mtime_ns % 10**9}
            self._attributes.save(
                fd, key, ObjectAttributes(info.etag, dict(meta), info.size, tuple(times))
            )
            os.utime(fd, ns=(time.time_ns(), mtime_ns))
        self._record(fd, key, meta, info.etag)
        os.fsync(fd)
        times.discard(os.fstat(fd).st_mtime_ns)
        self._attributes.forget(key, *(f"{info.size:x}-{old_ns:x}" for old_ns in times))

    def delete(self, key: str, expect: str | None) -> None:
        """Removes a file or symlink, if it exists, and the implicit directories that are empty then."""
        with self._directories.lock, contextlib.suppress(*MISSING), self._tree.entry(key) as path:
            status = os.lstat(path)
            if stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode):
                # another program's file that the job has renamed lives on, whatever it contains
                if not (status.st_nlink > 1 and expect and is_plain(expect)):
                    self._directories.require(key, expect)
                os.unlink(path)
                self._attributes.forget(key, version_of(status))
                self._directories.prune(path, key)


def _link(temporary: bytes, path: bytes) -> bool:
    """Gives a file a name in a new directory. For a rename between directories, Lustre takes a global lock."""
    with contextlib.suppress(OSError):
        os.link(temporary, path, follow_symlinks=False)
        return True
    return False


def _record_mode(meta: Meta) -> int:
    return parse_metadata(dict(meta), -1).mode or 0o644


def has_time(info: ObjectInfo, meta: Meta) -> bool:
    """Returns whether an object has the modification time in *meta*."""
    old_ns, new_ns = (parse_metadata(dict(fields), -1).mtime_ns for fields in (info.meta, meta))
    return new_ns == (info.modified_ns if old_ns is None else old_ns)


def write_all(
    fd: int, body: BodyReader, offset: int, check: Callable[[], None] = lambda: None
) -> None:
    """Writes a body to a file from *offset* on, with a *check* before each piece. Raises OSError, TransferDamaged."""
    while piece := body.read():
        check()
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
