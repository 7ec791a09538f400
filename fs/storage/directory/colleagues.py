"""Lets users without root share a directory store. Their mounts show all files as their own.

Invariant: a file that changes its owner still admits the old one, and gives no further user a right.
"""

import os
import pwd
import stat
import struct

from fs.storage.directory.acls import ACCESS_ACL, if_permitted, read_acl

_OWNER, _USER, _OWNING_GROUP, _GROUP, _MASK, _OTHER = 1, 2, 4, 8, 16, 32  # tags of acl(5)
_ENTRY, _VERSION, _NO_ID = struct.Struct("<HHI"), struct.pack("<I", 2), 0xFFFF_FFFF


def may_write(path: bytes, mode: int) -> bool:
    """Returns whether this user may change a file, or the names in a directory."""
    if stat.S_ISDIR(mode):
        return os.access(path, os.W_OK | os.X_OK)
    if not stat.S_ISREG(mode):
        return True
    try:  # not every filesystem answers access(2) truly
        os.close(os.open(path, os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK))
    except OSError as error:
        return not isinstance(error, PermissionError)
    return True


def admit_former_users(source: int, target: int) -> bool:
    """Names the owner and the group of *source* in the ACL of its successor, where they would lose their rights.

    The successor has the ACL of *source*, and the caller sets its mode. Returns whether the ACL has changed.
    """
    old, new = os.fstat(source), os.fstat(target)
    owner, group, other = old.st_mode >> 6 & 7, old.st_mode >> 3 & 7, old.st_mode & 7
    entries = {
        (tag, number): rights
        for tag, rights, number in _ENTRY.iter_unpack(read_acl(source, ACCESS_ACL)[4:])
    }
    has_group = old.st_gid == new.st_gid
    is_admitted = old.st_uid in (0, new.st_uid) or (not entries and _is_member(old))
    if (has_group and is_admitted) or not group:  # with an empty mask, Linux ignores an ACL
        return False
    if not entries and group == other:
        return False
    own_group = entries.setdefault((_OWNING_GROUP, _NO_ID), group)
    entries |= {(_OWNER, _NO_ID): owner, (_MASK, _NO_ID): group, (_OTHER, _NO_ID): other}
    if old.st_uid != new.st_uid:
        entries[_USER, old.st_uid] = owner
    if not has_group:
        entries[_GROUP, old.st_gid] = entries.get((_GROUP, old.st_gid), 0) | own_group
        least = other  # a member of the new group may be in any of the others, or in none
        for (tag, _), rights in entries.items():
            least &= rights if tag == _GROUP else 7
        entries[_OWNING_GROUP, _NO_ID] = least
    acl = (_ENTRY.pack(tag, rights, number) for (tag, number), rights in sorted(entries.items()))
    with if_permitted():
        os.setxattr(target, ACCESS_ACL, _VERSION + b"".join(acl))
        return True
    return False


def _is_member(status: os.stat_result) -> bool:
    """Returns whether the owner of a file is known to be in its group."""
    try:
        user = pwd.getpwuid(status.st_uid)
    except KeyError:
        return False
    return status.st_gid in os.getgrouplist(user.pw_name, user.pw_gid)
