"""Reads and copies POSIX ACLs and those of NFSv4, and reduces them to a mode."""

import contextlib
import errno
import os
import stat
import struct
from collections.abc import Iterator

ACCESS_ACL, DEFAULT_ACL = "system.posix_acl_access", "system.posix_acl_default"
NFS4_ACL = "system.nfs4_acl"
_IMPOSSIBLE = errno.EPERM, errno.EACCES, errno.EINVAL, errno.ENOTSUP, errno.ENOSYS
_USER, _OWNING_GROUP, _GROUP, _MASK, _OTHER = 2, 4, 8, 16, 32  # tags of acl(5)
_UNKNOWN_ID = -1
_ALLOW, _DENY, _INHERIT_ONLY = 0, 1, 8  # RFC 7530, section 6.2.1
_NFS4_RIGHTS = {4: 0x1, 2: 0x2, 1: 0x20}  # by their bit in a mode


@contextlib.contextmanager
def if_permitted() -> Iterator[None]:
    """Ignores that a file is another user's, that an ID is unknown here, or that the filesystem lacks a feature."""
    try:
        yield
    except OSError as error:
        if error.errno not in _IMPOSSIBLE:
            raise


def read_acl(target: int | bytes, name: str) -> bytes:
    """Returns an ACL; b"" if there is none. Raises OSError."""
    try:
        return os.getxattr(target, name)
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.ENOENT, errno.ENOTDIR, *_IMPOSSIBLE):
            raise
        return b""


def copy_acls(source: int, target: int) -> None:
    """Gives the ACLs of a file or directory to another, as far as that is permitted."""
    for name in (ACCESS_ACL, DEFAULT_ACL, NFS4_ACL):
        if (acl := read_acl(source, name)) != read_acl(target, name):
            with if_permitted():
                if acl:
                    os.setxattr(target, name, acl)
                else:
                    os.removexattr(target, name)


def have_same_acl(one: int, other: int) -> bool:
    """Returns whether the ACLs of two files look the same. See `has_unknown_ids`."""
    return all(read_acl(one, name) == read_acl(other, name) for name in (ACCESS_ACL, NFS4_ACL))


def has_unknown_ids(fd: int) -> bool:
    """Returns whether an ACL names users or groups that this user namespace cannot tell apart."""
    return any(tag in (_USER, _GROUP) and number == _UNKNOWN_ID for tag, _, number in _entries(fd))


def least_mode(target: int | bytes, mode: int, name: str = ACCESS_ACL) -> int:
    """Returns *mode* without the bits that would give anybody more than the ACL of *target* gives with that mode.

    With a POSIX ACL, the bits of the group are only a mask. A named user may be in the group, or not.
    """
    mask = group = mode >> 3 & 7
    other = mode & 7
    for tag, rights, _ in _entries(target, name):
        if tag in (_USER, _OWNING_GROUP):
            group &= rights
        if tag in (_USER, _GROUP):
            other &= rights & mask
    if acl := read_acl(target, NFS4_ACL):
        group &= _nfs4_rights(acl, (b"EVERYONE@", b"GROUP@"), (b"OWNER@",))
        other &= _nfs4_rights(acl, (b"EVERYONE@",), (b"OWNER@", b"GROUP@"))
    return mode & ~(stat.S_IRWXG | stat.S_IRWXO) | group << 3 | other


def default_mode(folder: int | bytes) -> int | None:
    """Returns the widest mode that the default ACL of a directory leaves to a new entry; None without one."""
    rights = {tag: rights for tag, rights, _ in _entries(folder, DEFAULT_ACL)}
    if not rights:
        return None
    return 0o7700 | rights.get(_MASK, rights[_OWNING_GROUP]) << 3 | rights[_OTHER]


def _entries(target: int | bytes, name: str = ACCESS_ACL) -> Iterator[tuple[int, int, int]]:
    """Yields tag, rights and ID of each entry of a POSIX ACL."""
    return struct.iter_unpack("<HHi", read_acl(target, name)[4:])


def _nfs4_rights(acl: bytes, surely: tuple[bytes, ...], never: tuple[bytes, ...]) -> int:
    """Returns the rights of each user to whom the names in *surely* apply, and those in *never* do not."""
    allowed, denied, offset = 0, 0, 4
    while offset + 16 <= len(acl):
        kind, flags, rights, length = struct.unpack_from(">4I", acl, offset)
        name = acl[offset + 16 : offset + 16 + length]
        offset += 16 + length + -length % 4
        if flags & _INHERIT_ONLY:
            continue
        if kind == _ALLOW and name in surely:
            allowed |= rights & ~denied
        elif kind == _DENY and name not in never:
            denied |= rights
    return sum(bit for bit, right in _NFS4_RIGHTS.items() if allowed & right)
