"""Gives stored files the owner, group, mode and ACL that they would have if the job had written them there.

Invariants:
- Set-user-ID and set-group-ID bits of files are never stored. The owner can always read a file, and change a directory.
- A filesystem that refuses an owner or a mode still gets the file.
"""

import contextlib
import errno
import os
import re
import stat
from collections.abc import Iterator
from pathlib import Path

from fs.storage.local_ids import is_real_root, local_gid
from fs.storage.object_metadata import ObjectMeta

ACCESS_ACL, DEFAULT_ACL = "system.posix_acl_access", "system.posix_acl_default"
USUAL_UMASKS = 0o022, 0o002


@contextlib.contextmanager
def if_permitted() -> Iterator[None]:
    """Ignores that a file is another user's, that an ID is unknown here, or that the filesystem lacks a feature."""
    try:
        yield
    except OSError as error:
        if error.errno not in (
            errno.EPERM,
            errno.EACCES,
            errno.EINVAL,
            errno.ENOTSUP,
            errno.ENOSYS,
        ):
            raise


def stored_mode(mode: int, *, is_directory: bool) -> int:
    """Returns the permission bits in the store for those of the mount."""
    return mode & 0o3777 | stat.S_IRWXU if is_directory else mode & 0o777 | stat.S_IRUSR


def set_owner(target: int | bytes, wanted: ObjectMeta) -> None:
    """Sets owner and group of an open file, or of the symlink at a path."""
    follows = isinstance(target, int)
    status = os.stat(target, follow_symlinks=follows)
    # a container cannot name the project's group, so its files keep the group of their directory
    if wanted.gid is not None and wanted.gid != local_gid(status.st_gid):
        with if_permitted():
            os.chown(target, -1, wanted.gid, follow_symlinks=follows)
    if wanted.uid is not None and wanted.uid != status.st_uid and is_real_root():
        with if_permitted():
            os.chown(target, wanted.uid, -1, follow_symlinks=follows)


def set_mode(fd: int, mode: int) -> None:
    """Sets the mode of a file or directory."""
    before = os.fstat(fd).st_mode
    mode = stored_mode(mode, is_directory=stat.S_ISDIR(before))
    if mode != stat.S_IMODE(before):
        with if_permitted():
            os.fchmod(fd, mode)


def is_from_umask(mode: int, *, is_directory: bool) -> bool:
    """Returns whether a program seems to have left a mode to its umask, which a default ACL overrides.

    The mount sees only the result. A private mode always counts as intended.
    """
    own = re.findall(rb"^Umask:\s*(\d+)", Path("/proc/self/status").read_bytes(), re.MULTILINE)
    umasks = (*USUAL_UMASKS, *(int(digits, 8) for digits in own))
    modes = {(0o777 if is_directory else 0o666) & ~umask for umask in umasks}
    return bool(mode & stat.S_IRWXG) and mode & ~stat.S_ISGID in modes


def read_acl(target: int | bytes, name: str) -> bytes:
    """Returns an ACL; b"" if there is none."""
    try:
        return os.getxattr(target, name)
    except OSError:
        return b""


def copy_acls(source: int, target: int) -> bool:
    """Gives the ACLs of a file or directory to its successor.

    Returns False if that fails. The group must not get its bits of the mode then, which were the ACL's mask.
    """
    for name in (ACCESS_ACL, DEFAULT_ACL):
        acl = read_acl(source, name)
        if acl != read_acl(target, name):
            with if_permitted():
                if acl:
                    os.setxattr(target, name, acl)
                else:
                    os.removexattr(target, name)
    return read_acl(source, ACCESS_ACL) == read_acl(target, ACCESS_ACL)


def inherit_alike(one: bytes, other: bytes) -> bool:
    """Returns whether two directories are known to pass the same group, and no ACL, on to new files."""
    groups = {
        status.st_gid if status.st_mode & stat.S_ISGID else None
        for status in map(os.stat, (one, other))
    }
    # in a container, all other groups look the same
    is_known = all(gid is None or gid == local_gid(gid) for gid in groups)
    return (
        len(groups) == 1
        and is_known
        and not (read_acl(one, DEFAULT_ACL) or read_acl(other, DEFAULT_ACL))
    )
