"""How programs have used a file. The node that sees it records it in the inode.

Records in etcd cannot get new fields while earlier releases read them. So the flags are an extended attribute, which
listxattr(2) does not show.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

from fs.metadata.database import Index

USAGE_XATTR = b"trusted.ckptfs.usage"


class FileUse(enum.IntFlag):
    """The numbers are stored."""

    NONE = 0
    SYNCED = 1  # by fsync(2), or in a way that passthrough hides
    OUTPUT = 2  # its writers go on between its versions, and it is not half of a save
    CONTINUED = 4  # a writer has changed it without emptying it first
    STEPWISE = 8  # some of its bytes may have been synced long before its last change
    REOPENED = 16  # an output that is opened, appended to and closed for each record


def usage_of(index: Index, ino: int) -> FileUse:
    return _decode(index.xattr(ino, USAGE_XATTR))


def usage_in(xattrs: Mapping[bytes, bytes]) -> FileUse:
    return _decode(xattrs.get(USAGE_XATTR))


def _decode(value: bytes | None) -> FileUse:
    return FileUse(value[0]) if value else FileUse.NONE
