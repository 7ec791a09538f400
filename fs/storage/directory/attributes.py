"""Keeps ETag and metadata of an object in xattrs or sidecar files.

Invariants:
- Attributes are valid only while the file has the size and modification time that they name. If another program writes
  to the file or replaces it, the file is a new object without metadata. Copies that keep times and extended attributes
  (`cp -a`, `rsync -aX`) keep the metadata.
- They are in the extended attribute `user.ckptfs.meta`. Where the filesystem has none, or too little space for them,
  they are in a sidecar file below the hidden directory, named after a hash of the key.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import os
import secrets
import stat
from typing import NamedTuple

from fs.storage.base import HIDDEN, ObjectInfo

XATTR = b"user.ckptfs.meta"
MAX_RECORD_BYTES = 1 << 20
_CANNOT_STORE = frozenset(
    (errno.ENOTSUP, errno.ENOSPC, errno.E2BIG, errno.ERANGE, errno.EPERM, errno.ENOSYS)
)
_MISSING = frozenset((errno.ENODATA, errno.ENOTSUP, errno.ENOSYS, errno.EPERM))


class ObjectAttributes(NamedTuple):
    """ETag and metadata of one object, and the file that they belong to.

    *mtimes_ns*: modification time of the file; two while it is being changed; none for a directory.
    """

    etag: str
    meta: dict[str, str]
    size: int = 0
    mtimes_ns: tuple[int, ...] = ()

    def belongs_to(self, found: os.stat_result) -> bool:
        """Returns whether these are the attributes of the file or directory with this status."""
        if stat.S_ISDIR(found.st_mode):
            return not self.mtimes_ns
        return self.size == found.st_size and found.st_mtime_ns in self.mtimes_ns


def object_info(key: str, found: os.stat_result, attributes: ObjectAttributes | None) -> ObjectInfo:
    """Describes an object. Without attributes, it was written by another program."""
    size = 0 if stat.S_ISDIR(found.st_mode) else found.st_size
    if attributes is None:
        etag = f"{size:x}-{found.st_mtime_ns:x}-{found.st_ino:x}"
        return ObjectInfo(key, size, etag, found.st_mtime_ns, {})
    return ObjectInfo(key, size, attributes.etag, found.st_mtime_ns, attributes.meta)


class AttributeTable:
    """Reads and writes the attributes of the objects below *root*."""

    def __init__(self, root: bytes, *, use_xattrs: bool = True) -> None:
        self._sidecars = os.path.join(root, HIDDEN.encode(), b"meta")
        self._use_xattrs = use_xattrs

    def save(self, target: int | bytes, key: str, attributes: ObjectAttributes) -> None:
        """Stores the attributes of *target* (a descriptor or path), which is or becomes the object *key*."""
        data = json.dumps(attributes._asdict(), separators=(",", ":")).encode()
        if self._use_xattrs:
            try:
                os.setxattr(target, XATTR, data)
                return
            except OSError as error:
                if error.errno not in _CANNOT_STORE:
                    raise
                with contextlib.suppress(OSError):  # an old value would hide the sidecar file
                    os.removexattr(target, XATTR)
        # not os.makedirs, which sets the mode of the last directory only
        for path in (os.path.dirname(self._sidecars), self._sidecars):
            with contextlib.suppress(FileExistsError):
                os.mkdir(path, 0o700)
        for mtime_ns in attributes.mtimes_ns or (None,):
            path = self._sidecar(key, attributes.size, mtime_ns)
            temporary = path + b"." + secrets.token_hex(8).encode()
            with open(temporary, "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            os.replace(temporary, path)

    def load(self, target: int | bytes, key: str, found: os.stat_result) -> ObjectAttributes | None:
        """Returns the attributes of *target*; None if it has none, or was changed by another program."""
        data, has_xattrs = None, False
        if self._use_xattrs:
            try:
                data = os.getxattr(target, XATTR)
            except OSError as error:
                if error.errno not in _MISSING:
                    raise
                has_xattrs = error.errno == errno.ENODATA
        if data is None:
            is_directory = stat.S_ISDIR(found.st_mode)
            version = (0, None) if is_directory else (found.st_size, found.st_mtime_ns)
            try:
                with open(self._sidecar(key, *version), "rb") as file:
                    data = file.read(MAX_RECORD_BYTES)
            except FileNotFoundError:
                return None
            except PermissionError:  # a read-only mount of another user
                if has_xattrs:
                    return None
                raise
        attributes = _parse(data)
        return attributes if attributes is not None and attributes.belongs_to(found) else None

    def forget(self, key: str, size: int = 0, mtime_ns: int | None = None) -> None:
        """Removes the sidecar file of one version of a file, or (without a time) of a directory."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._sidecar(key, size, mtime_ns))

    def strip(self, path: bytes) -> None:
        """Removes the extended attribute of a directory that continues to exist."""
        try:
            os.removexattr(path, XATTR)
        except OSError as error:
            if error.errno not in _MISSING:
                raise

    def _sidecar(self, key: str, size: int, mtime_ns: int | None) -> bytes:
        name = hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()[:40]
        version = "directory" if mtime_ns is None else f"{size:x}-{mtime_ns:x}"
        return os.path.join(self._sidecars, f"{name}-{version}".encode())


def _parse(data: bytes) -> ObjectAttributes | None:
    try:
        fields = json.loads(data)
        meta = fields["meta"]
        if not all(isinstance(text, str) for text in (fields["etag"], *meta, *meta.values())):
            return None
        return ObjectAttributes(
            fields["etag"], dict(meta), int(fields["size"]), tuple(map(int, fields["mtimes_ns"]))
        )
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError, OverflowError):
        return None
