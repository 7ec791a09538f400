"""Types shared by all of fs: attributes, directory entries, operations, changes, file-handle flags.

A file handle is the inode number plus two flag bits. Any code that sees a handle, such as a worker that has just
taken over, therefore knows the inode and the open mode without a table:

    bit 62  CACHED    the contents are in the arena; the kernel (passthrough) or the session reads and writes them there
    bit 61  WRITABLE  opened with O_WRONLY or O_RDWR

Inode numbers therefore stay below 2**61.
"""

import enum
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:

    class InodeNumber:
        """Identifies an inode on all nodes. A plain `int` is a node id, which is valid on one node.

        It is an int at run time. For mypy it is a separate type, so that neither can stand in for the other.
        fs.metadata.node_ids translates. Call this class only for a number that was stored or received, or for the
        node id of a new inode, which becomes its number.
        """

        def __init__(self, stored: int) -> None: ...

        def __index__(self) -> int: ...

        def __neg__(self) -> InodeNumber: ...

        def __abs__(self) -> InodeNumber: ...

        def __lt__(self, other: InodeNumber) -> bool: ...

else:
    InodeNumber = int

ROOT_INO = 1
ROOT_NUMBER = InodeNumber(ROOT_INO)
NO_INODE = InodeNumber(0)
NAME_MAX_BYTES = 255
SYMLINK_MAX_BYTES = 4095
BLOCK_BYTES = 512

FH_CACHED = 1 << 62
FH_WRITABLE = 1 << 61
FH_INO_MASK = FH_WRITABLE - 1

PROVISIONAL = -1  # the version of provisional attributes

# With a directory store, the mode of an inode has further bits above those of stat(2).
STAT_BITS = 0xFFFF
# A program has chosen the mode, and has not left it to its umask. So it also limits an ACL in the store, and the first
# chmod is a change even if it repeats the mode.
CHOSEN_MODE = 1 << 16
WITHHELD_SHIFT = (
    17  # from here on: the rights that a default ACL will deny, so the kernel is not told of them
)
MODE_BITS = 0o7777 | ~STAT_BITS

RENAME_NOREPLACE = 1
RENAME_EXCHANGE = 2


class Attr(NamedTuple):
    """The attributes of one inode. Times are in ns since the epoch, ``blocks`` in units of 512 bytes.

    ``version`` is the version of the file's contents. ``cached`` is 0 for a regular file whose contents are
    not completely in the arena; they are in the object store or on other nodes.

    Attributes from a listing of the object store are provisional: only inode number, file type and size are right.
    """

    ino: int
    mode: int
    nlink: int
    uid: int
    gid: int
    rdev: int
    size: int
    blocks: int
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    version: int
    cached: int = 1

    @property
    def is_provisional(self) -> bool:
        """Whether the metadata of the object must be read before these attributes are used."""
        return self.version == PROVISIONAL


class Op(NamedTuple):
    """The user who sent a request, and the identity of the request.

    ``op_id`` identifies the kernel's request (31 bits). ``resent`` means that an earlier worker may already have
    executed it. In that case the recorded result is returned, and the request is not executed again.
    """

    uid: int
    gid: int
    op_id: int = 0
    resent: bool = False


class Change(NamedTuple):
    """The attributes that a setattr request changes. None leaves a field as it is. Times are in ns."""

    mode: int | None = None
    uid: int | None = None
    gid: int | None = None
    size: int | None = None
    atime_ns: int | None = None
    mtime_ns: int | None = None


class DirEntry(NamedTuple):
    """One directory entry. ``cookie`` is its persistent position in the directory: ascending, never reused."""

    cookie: int
    name: bytes
    attr: Attr


class SpaceUse(NamedTuple):
    """Size and use of the arena, in bytes. ``reserved_bytes`` is kept free for data that is still arriving."""

    size_bytes: int
    used_bytes: int
    reserved_bytes: int

    @property
    def free_bytes(self) -> int:
        """The number of bytes that can still be written."""
        return max(0, self.size_bytes - self.used_bytes - self.reserved_bytes)


# called with the name of a point at which a test can kill the process
Fault = Callable[[str], None]


class Source(enum.IntEnum):
    """Where the bytes of a read have come from, the nearest first. The numbers are stored."""

    UNKNOWN = 0
    RAM = 1
    DISK = 2
    NODE = 3
    STORE = 4
