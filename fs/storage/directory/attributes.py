"""Keeps ETag and metadata of an object in xattrs or sidecar files.

Invariants:
- Attributes are valid only while the file has the size and modification time that they name. If another program writes
  to the file or replaces it, the file is a new, *plain* object. Copies that keep times and extended attributes
  (`cp -a`, `rsync -aX`) keep the metadata.
- They are in the extended attribute `user.ckptfs.meta`. Where the filesystem has none, or too little space for them,
  they are in a sidecar file below the hidden directory, named after a hash of the key.
- Owner, group and mode of the file itself come before those in its attributes: a user may have changed them.
"""

import contextlib
import errno
import hashlib
import os
import secrets
import stat
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from fs.storage.base import HIDDEN, EarlierRights, Move, ObjectInfo
from fs.storage.directory.acls import if_permitted
from fs.storage.directory.permissions import shown_mode, stored_mode
from fs.storage.directory.tree import MISSING, Tree, descriptor, is_hidden, is_record, last_name
from fs.storage.local_ids import OVERFLOW_ID, is_real_root, local_gid
from fs.storage.object_metadata import PREFIX, SYMLINK, ObjectMeta, is_symlink, parse_metadata

XATTR = b"user.ckptfs.meta"
MAX_RECORD_BYTES = 1 << 20
PLAIN_DIRECTORY = "plain-directory"  # its ETag, which must not change with its entries
APPEND_NS = 600 * 10**9  # a write that is later than this is no part of an append
_NO_USERS = 0, OVERFLOW_ID  # root, also where NFS squashes it
_CANNOT_STORE = frozenset(
    (
        errno.ENOTSUP,
        errno.ENOSPC,
        errno.E2BIG,
        errno.ERANGE,
        errno.EPERM,
        errno.EACCES,
        errno.ENOSYS,
    )
)
_MISSING = frozenset((errno.ENODATA, errno.ENOTSUP, errno.ENOSYS, errno.EPERM, errno.EACCES))
_GROWING = "growing"


class ObjectAttributes(msgspec.Struct, frozen=True, omit_defaults=True):
    """ETag and metadata of one object, and the file that they belong to.

    - *mtimes_ns*: modification time of the file; two while it is being changed; none for a directory.
    - *implicit*: the inode of a directory that exists only for its files, and is no object.
    - *growing*: during an append, the next size and when it began. The object is still the first *size* bytes.
    - *replaces*: inode and attributes of the previous file, if size and time do not tell the two apart.
    """

    etag: str
    meta: dict[str, str]
    size: int
    mtimes_ns: tuple[int, ...]
    implicit: int | None = None
    growing: tuple[int, int] | None = None
    replaces: tuple[int, ObjectAttributes | None] | None = None

    def belongs_to(self, status: os.stat_result) -> bool:
        """Returns whether these are the attributes of the file or directory with this status."""
        if stat.S_ISDIR(status.st_mode):
            return not self.mtimes_ns and self.implicit in (None, status.st_ino)
        if self.growing is not None:
            size, began_ns = self.growing
            return self.size <= status.st_size <= size and status.st_mtime_ns < began_ns + APPEND_NS
        return self.size == status.st_size and status.st_mtime_ns in self.mtimes_ns


def plain_etag(status: os.stat_result) -> str:
    """Returns the ETag of a file without attributes."""
    return f"{status.st_size:x}-{status.st_mtime_ns:x}-{status.st_ino:x}"


def is_plain(etag: str) -> bool:
    """Returns whether an ETag is that of contents that another program has written."""
    return "-" in etag


def has_grown(before: str, now: str) -> bool:
    """Returns whether two ETags are those of one plain file that has become longer."""
    old, new = before.split("-"), now.split("-")
    try:
        return len(old) == len(new) == 3 and old[2] == new[2] and int(old[0], 16) < int(new[0], 16)
    except ValueError:
        return False


def target_tag(target: bytes) -> str:
    """Returns the beginning of a symlink's ETag. Size and time do not tell `step_2` from `step_3`."""
    return hashlib.sha256(target).hexdigest()[:16]


def object_info(
    key: str, status: os.stat_result, attributes: ObjectAttributes | None
) -> ObjectInfo | None:
    """Describes a file or directory; None if it is not the object *key*."""
    is_directory = key.endswith("/")
    if stat.S_IFMT(status.st_mode) != (stat.S_IFDIR if is_directory else stat.S_IFREG):
        return None
    if is_directory and (is_hidden(key) or (attributes and attributes.implicit is not None)):
        return None
    if attributes is not None:
        meta = _corrected(attributes.meta, status)
        return ObjectInfo(key, attributes.size, attributes.etag, status.st_mtime_ns, meta)
    if is_directory:
        return ObjectInfo(key, 0, PLAIN_DIRECTORY, status.st_mtime_ns, _plain_meta(status))
    return ObjectInfo(
        key, status.st_size, plain_etag(status), status.st_mtime_ns, _plain_meta(status)
    )


def link_info(
    key: str, status: os.stat_result, attributes: ObjectAttributes | None, target: bytes
) -> ObjectInfo:
    """Describes a symlink. Its target is its contents."""
    tag = target_tag(target)
    if attributes is not None and attributes.etag.startswith(tag):
        return ObjectInfo(key, len(target), attributes.etag, status.st_mtime_ns, attributes.meta)
    meta = _plain_meta(status) | {PREFIX + "kind": SYMLINK}
    return ObjectInfo(key, len(target), f"{tag}-link", status.st_mtime_ns, meta)


def _mode_text(status: os.stat_result) -> str:
    return f"{status.st_mode & (0o3777 if stat.S_ISDIR(status.st_mode) else 0o777):04o}"


def _plain_meta(status: os.stat_result) -> dict[str, str]:
    """Returns the metadata of a plain object. In a user's mount, it belongs to that user."""
    meta = {PREFIX + "mode": _mode_text(status)}
    if is_real_root():
        meta[PREFIX + "uid"] = str(status.st_uid)
    if is_real_root() or not status.st_mode & stat.S_IROTH or status.st_gid not in _NO_USERS:
        meta[PREFIX + "gid"] = str(local_gid(status.st_gid))
    return meta


def _corrected(recorded: dict[str, str], status: os.stat_result) -> dict[str, str]:
    """Returns recorded metadata with the changes that were made in the store."""
    meta, parsed = dict(recorded), parse_metadata(recorded, -1)
    is_directory = stat.S_ISDIR(status.st_mode)
    mode = stat.S_IMODE(status.st_mode)
    if parsed.mode is not None and stored_mode(parsed.mode, is_directory=is_directory) != mode:
        meta[PREFIX + "mode"] = _mode_text(status)
    # squashed root can set neither owner nor group
    if parsed.gid is not None and (parsed.uid == status.st_uid or not is_real_root()):
        meta[PREFIX + "gid"] = str(local_gid(status.st_gid))
    if is_directory and parsed.mtime_ns is not None:
        meta[PREFIX + "mtime-ns"] = str(status.st_mtime_ns)
    return meta


def version_of(status: os.stat_result) -> str:
    """Returns the part of a sidecar's name that tells the files of one key apart."""
    is_directory = stat.S_ISDIR(status.st_mode)
    return "directory" if is_directory else f"{status.st_size:x}-{status.st_mtime_ns:x}"


class AttributeTable:
    """Reads and writes the attributes of the objects in *tree*. A *target* is a descriptor, or a path."""

    def __init__(self, tree: Tree, *, use_xattrs: bool = True) -> None:
        self._tree = tree
        self._use_xattrs = use_xattrs
        self.earlier = EarlierRights()

    def save(self, target: int | bytes, key: str, attributes: ObjectAttributes) -> None:
        """Stores the attributes of an open file, or of the symlink at a path, which is or becomes the object *key*."""
        if isinstance(target, int) and self._use_xattrs and _set_xattr(target, attributes):
            return
        status = os.stat(target, follow_symlinks=isinstance(target, int))
        versions = [f"{attributes.size:x}-{mtime_ns:x}" for mtime_ns in attributes.mtimes_ns]
        with self._tree.hidden("meta/") as folder:
            for version in [_GROWING] if attributes.growing else versions or [version_of(status)]:
                path = folder + _sidecar(key, version)
                temporary = path + b"." + secrets.token_hex(8).encode()
                try:
                    with open(temporary, "xb") as file:
                        self._tree.share(file.fileno(), 0o600 | self._tree.readers(key, status))
                        file.write(msgspec.json.encode(attributes))
                        file.flush()
                        # directories and the store's own records can do without their attributes
                        if versions and not is_record(key):
                            os.fsync(file.fileno())
                    os.replace(temporary, path)
                except OSError:
                    with contextlib.suppress(OSError):
                        os.unlink(temporary)
                    raise

    def load(
        self, target: int | bytes, key: str, status: os.stat_result
    ) -> ObjectAttributes | None:
        """Returns the attributes of *target*; None if it has none, or was changed by another program."""
        data, needs_sidecar = None, stat.S_ISREG(status.st_mode)
        if self._use_xattrs and not stat.S_ISLNK(status.st_mode):
            try:
                data = os.getxattr(target, XATTR, follow_symlinks=isinstance(target, int))
            except OSError as error:
                if error.errno not in _MISSING:
                    raise
                needs_sidecar &= error.errno not in (errno.ENODATA, errno.EACCES)
        try:
            data = data or self._read(key, version_of(status)) or self._read(key, _GROWING)
        except PermissionError:  # a read-only mount of another user
            if needs_sidecar and not os.access(self._sidecars, os.X_OK):
                raise
        attributes = _decode(data)
        if attributes and attributes.replaces and attributes.replaces[0] == status.st_ino:
            attributes = attributes.replaces[1]
        return attributes if attributes is not None and attributes.belongs_to(status) else None

    def outdated(
        self, fd: int, key: str, status: os.stat_result, mtime_ns: int
    ) -> ObjectAttributes | None:
        """Returns the attributes that a plain file had while its time was *mtime_ns*."""
        if self.load(fd, key, status) is not None:
            return None
        with contextlib.suppress(OSError):
            return _decode(os.getxattr(fd, XATTR))
        exact, rounded = (
            f"{status.st_size:x}-{mtime_ns - mtime_ns % unit:x}" for unit in (1, 10**9)
        )
        return _decode(self._read(key, exact) or self._read(key, rounded))

    def shown(self, fd: int, info: ObjectInfo) -> ObjectInfo:
        """Returns an open object with attributes that grant nobody more than the store does."""
        if is_record(info.key) or is_symlink(info.meta):
            return info
        status, meta = os.fstat(fd), dict(info.meta)
        if (mode := shown_mode(fd)) != stat.S_IMODE(status.st_mode):
            meta[PREFIX + "mode"] = f"{mode & (0o3777 if info.key.endswith('/') else 0o777):04o}"
        is_given_away = meta.get(PREFIX + "uid") not in (None, str(status.st_uid))
        if is_given_away and is_real_root() and not self._stands_for_all(status.st_uid):
            meta[PREFIX + "uid"], meta[PREFIX + "gid"] = str(status.st_uid), str(status.st_gid)
        return info._replace(meta=meta)

    def _stands_for_all(self, uid: int) -> bool:
        """Returns whether the filesystem gives all of root's files to one user, whatever root asks for."""
        with contextlib.suppress(*MISSING):
            hidden = os.lstat(os.path.join(self._tree.root, HIDDEN.encode()))
            # Root's hidden folder is private. NFS can squash its owner, and CIFS can ignore its mode.
            is_private = not hidden.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
            if uid == hidden.st_uid and is_private == bool(uid):
                return True
        return uid == OVERFLOW_ID

    def known(self, fd: int, key: str) -> tuple[ObjectMeta, ObjectMeta] | None:
        """Returns the attributes that the mount may have known for an open object, and those that mean no change."""
        status = os.fstat(fd)
        recorded = self.load(fd, key, status)
        if (info := object_info(key, status, recorded)) is None:
            return None
        shown = parse_metadata(self.shown(fd, info).meta, -1)
        earlier, is_same_file = self.earlier.get(key)
        if earlier and is_same_file:
            return shown, parse_metadata(earlier, -1)
        meta = earlier or (recorded and recorded.meta)
        return parse_metadata(meta, -1) if meta else shown, shown

    def describe(self, path: bytes, key: str) -> ObjectInfo | None:
        """Describes the entry at a path without opening it; None if it is not the object *key*."""
        try:
            status = os.lstat(path)
            for _ in range(3):
                attributes = self.load(path, key, status)
                before, status = status, os.lstat(path)
                if (before.st_ino, version_of(before)) == (status.st_ino, version_of(status)):
                    break  # else the file was replaced meanwhile
            if stat.S_ISLNK(before.st_mode) and not key.endswith("/"):
                return link_info(key, before, attributes, os.readlink(path))
        except MISSING:
            return None
        return object_info(key, before, attributes)

    def forget(self, key: str, *versions: str) -> None:
        """Removes the sidecar files of versions of a key, and that of an append."""
        with contextlib.suppress(*MISSING), self._tree.directory(f"{HIDDEN}/meta/") as folder:
            for version in (*versions, _GROWING):
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(folder + _sidecar(key, version))

    def forget_all(self, keys: Iterable[str]) -> None:
        """Removes all sidecar files of some keys."""
        heads = {_sidecar(key, "") for key in keys}
        with contextlib.suppress(*MISSING), self._tree.directory(f"{HIDDEN}/meta/") as folder:
            for entry in os.listdir(folder):
                if _head_of(entry) in heads:
                    _remove(folder + entry)

    @contextlib.contextmanager
    def moving(self, moves: Sequence[Move]) -> Iterator[MovingSidecars]:
        """Lets the sidecar files follow some renames."""
        with contextlib.ExitStack() as stack:
            folder, entries = b"", []
            with contextlib.suppress(*MISSING):
                folder = stack.enter_context(self._tree.directory(f"{HIDDEN}/meta/"))
                if any(move.is_directory for move in moves):
                    entries = os.listdir(folder)
                else:
                    entries = [
                        one for one in self._names_for(moves) if os.path.lexists(folder + one)
                    ]
            yield (sidecars := MovingSidecars(folder, entries, moves))
            sidecars.remove_old()

    def _names_for(self, moves: Sequence[Move]) -> Iterator[bytes]:
        for key in {key for move in moves for key in (move.source, move.key)}:
            with contextlib.suppress(*MISSING), self._tree.entry(key) as path:
                yield from (_sidecar(key, version_of(os.lstat(path))), _sidecar(key, _GROWING))

    @property
    def _sidecars(self) -> bytes:
        return os.path.join(self._tree.root, HIDDEN.encode(), b"meta/")

    def _read(self, key: str, version: str) -> bytes:
        try:
            with descriptor(self._sidecars + _sidecar(key, version)) as fd:
                return os.read(fd, min(os.fstat(fd).st_size, MAX_RECORD_BYTES))
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
                raise
            return b""


class MovingSidecars:
    """Gives the sidecar files among *entries* the names that they need during and after some renames.

    A name is still taken if the previous file of a key has the same size and time. `prepare` makes such a one.
    """

    def __init__(self, folder: bytes, entries: list[bytes], moves: Sequence[Move]) -> None:
        self._folder = folder
        self._late: dict[Move, list[tuple[bytes, bytes]]] = {}
        keys = (
            top + name for move in moves for top in (move.source, move.key) for name in move.names
        )
        # by head and version: the file that has these attributes at first
        originals: dict[bytes, dict[bytes, bytes]] = {_sidecar(key, ""): {} for key in keys}
        self._old = {entry for entry in entries if _head_of(entry) in originals}
        for entry in self._old:
            originals[_head_of(entry)][entry.removeprefix(_head_of(entry))] = entry
        for move in moves:
            late, is_discarded = [], last_name(move.key).startswith(HIDDEN.encode())
            for name in move.names:
                source, head = _sidecar(move.source + name, ""), _sidecar(move.key + name, "")
                originals[head], originals[source] = {} if is_discarded else originals[source], {}
                for version, original in originals[head].items():
                    if head + version in self._old:
                        late.append((source + version, head + version))
                    else:
                        _duplicate(folder + original, folder + head + version)
                        self._old.add(head + version)
            if late:
                self._late[move] = late
        self._old -= {head + version for head in originals for version in originals[head]}
        # a directory can have the attributes of its predecessor for a moment
        self.are_ready = all(
            new.endswith(b"directory") for late in self._late.values() for _, new in late
        )

    def prepare(self, move: Move, path: bytes) -> None:
        """Call it just before a rename to *path*."""
        for old, new in self._late.get(move, ()):
            if move.replaces:
                _remove(path)  # it must not have the checksums of its successor
            _duplicate(self._folder + old, self._folder + new)

    def remove_old(self) -> None:
        for entry in self._old:
            _remove(self._folder + entry)


def _head_of(entry: bytes) -> bytes:
    return entry[: entry.find(b"-") + 1]


def _remove(path: bytes) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)


def _duplicate(path: bytes, new: bytes) -> None:
    _remove(new)
    try:
        os.link(path, new, follow_symlinks=False)
    except OSError:  # no hard links here, or the file of another user
        with contextlib.suppress(PermissionError), descriptor(path) as old:
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
            with descriptor(new, flags, os.fstat(old).st_mode & 0o644) as fd:
                os.write(fd, os.read(old, MAX_RECORD_BYTES))
                os.fsync(fd)


def _decode(data: bytes | None) -> ObjectAttributes | None:
    try:
        return msgspec.json.decode(data, type=ObjectAttributes) if data else None
    except ValueError, msgspec.DecodeError, RecursionError:
        return None


def _sidecar(key: str, version: str) -> bytes:
    name = hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()[:40]
    return f"{name}-{version}".encode()


def copy_user_xattrs(source: int, target: int) -> None:
    """Gives the next version of a file the extended attributes that users have set in the store."""
    with if_permitted():
        for name in os.listxattr(source):
            if name.startswith("user.") and not name.startswith("user.ckptfs."):
                os.setxattr(target, name, os.getxattr(source, name))


def _set_xattr(fd: int, attributes: ObjectAttributes) -> bool:
    """Returns False if the file cannot have the attribute."""
    data = msgspec.json.encode(msgspec.structs.replace(attributes, replaces=None))
    mode = stat.S_IMODE(os.fstat(fd).st_mode)
    with contextlib.ExitStack() as stack:
        if not mode & stat.S_IWUSR:
            with if_permitted():
                os.fchmod(fd, mode | stat.S_IWUSR)
                stack.callback(os.fchmod, fd, mode)
        try:
            os.setxattr(fd, XATTR, data)
        except OSError as error:
            if error.errno not in _CANNOT_STORE:
                raise
            with contextlib.suppress(OSError):  # an old value would hide the sidecar file
                os.removexattr(fd, XATTR)
            return False
    return True
