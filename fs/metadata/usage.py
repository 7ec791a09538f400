"""How programs have used a file. The node that sees it records it in the inode.

Records in etcd cannot get new fields while earlier releases read them. So the flags are an extended attribute, which
listxattr(2) does not show.
"""

from collections.abc import Mapping

from fs.checkpoints.kinds import FileUse
from fs.metadata.database import Index
from fs.types import Attr

__all__ = [
    "PREVIEW_XATTR",
    "USAGE_XATTR",
    "FileUse",
    "is_preview",
    "is_unclosed",
    "preview_mark",
    "usage_in",
    "usage_of",
]
USAGE_XATTR = b"trusted.ckptfs.usage"
# It names its version, because earlier releases keep it when they write the next one.
PREVIEW_XATTR = b"trusted.ckptfs.preview"


def usage_of(index: Index, ino: int) -> FileUse:
    return _decode(index.xattr(ino, USAGE_XATTR))


def usage_in(xattrs: Mapping[bytes, bytes]) -> FileUse:
    return _decode(xattrs.get(USAGE_XATTR))


def preview_mark(version: int) -> bytes:
    """Returns the value of `PREVIEW_XATTR`."""
    return b"%d" % version


def is_preview(index: Index, attr: Attr) -> bool:
    """Returns whether a version only shows the bytes of a new file that is still open (fs.posix.previews)."""
    return index.xattr(attr.ino, PREVIEW_XATTR) == preview_mark(attr.version)


def is_unclosed(index: Index, attr: Attr) -> bool:
    """Returns whether a regular file has not been closed or synced since it was created."""
    return not attr.version or is_preview(index, attr)


def _decode(value: bytes | None) -> FileUse:
    return FileUse(value[0]) if value else FileUse.NONE
