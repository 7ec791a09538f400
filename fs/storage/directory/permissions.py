"""Gives stored files the owner, group, mode and ACL that they would have if the job had written them there.

Invariants:
- Set-user-ID and set-group-ID bits of files are never stored. The owner can always read a file, and change a directory.
- A filesystem that refuses an owner or a mode still gets the file.
- The successor of a file has its group and its ACL, or gives nobody more than everybody had.
"""

import os
import re
import stat
from pathlib import Path

from fs.storage.base import Meta
from fs.storage.directory.acls import (
    ACCESS_ACL,
    DEFAULT_ACL,
    have_same_acl,
    if_permitted,
    least_mode,
    read_acl,
)
from fs.storage.directory.succession import pass_on
from fs.storage.local_ids import is_real_root, knows_all_ids, local_gid, serves_others
from fs.storage.object_metadata import PREFIX, ObjectMeta, parse_metadata

USUAL_UMASKS = 0o022, 0o002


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


def shown_mode(fd: int) -> int:
    """Returns the permission bits of a stored file for the mount, which has no ACLs."""
    mode = stat.S_IMODE(os.fstat(fd).st_mode)
    return least_mode(fd, mode) if serves_others() else mode


def change_mode(fd: int, mode: int) -> None:
    """Like `set_mode`, but an ACL keeps its mask if the mount only repeats the mode that it shows."""
    if stored_mode(mode, is_directory=stat.S_ISDIR(os.fstat(fd).st_mode)) != shown_mode(fd):
        set_mode(fd, mode)


def are_alike(one: Meta, other: Meta) -> bool:
    """Returns whether two sets of metadata have the same owner, group and mode."""
    return all(
        one.get(PREFIX + name) == other.get(PREFIX + name) for name in ("uid", "gid", "mode")
    )


def apply_changes(fd: int, before: Meta, meta: Meta) -> None:
    """Sets owner, group and mode of an existing file, where *meta* differ from *before*."""
    old, new = (parse_metadata(dict(fields), -1) for fields in (before, meta))
    uid, gid = None if new.uid == old.uid else new.uid, None if new.gid == old.gid else new.gid
    if (uid, gid) != (None, None):
        set_owner(fd, ObjectMeta(uid=uid, gid=gid))
    if new.mode is not None and new.mode != old.mode:
        change_mode(fd, new.mode)


def mode_for_any_group(source: int, mode: int) -> int:
    """Returns the mode for a successor of *source* that has lost its group or its ACL."""
    least = least_mode(source, mode)
    common = least >> 3 & least & stat.S_IRWXO
    return mode & ~(stat.S_IRWXG | stat.S_IRWXO) | common << 3 | common


def set_like_new(fd: int, folder: bytes, wanted: ObjectMeta) -> None:
    """Sets owner, group and mode of a file that has just been created in *folder*, and has no predecessor."""
    set_owner(fd, wanted)
    mode = 0o600 if wanted.mode is None else wanted.mode
    if read_acl(folder, DEFAULT_ACL) and is_from_umask(mode, is_directory=False):
        mode = os.fstat(fd).st_mode & (mode | ~stat.S_IRWXO)
    set_mode(fd, mode)


def set_like_old(
    fd: int, old: int, wanted: ObjectMeta, known: tuple[ObjectMeta, ObjectMeta], *, is_copy: bool
) -> None:
    """Gives a file the owner, group, mode and ACL of its predecessor *old*, except for changes in the mount.

    *known*: see `AttributeTable.known`.
    """
    recorded, shown = known
    status = os.fstat(old)
    is_directory = stat.S_ISDIR(status.st_mode)
    is_given_away = wanted.uid not in (recorded.uid, shown.uid)
    set_owner(fd, wanted if is_given_away else wanted._replace(uid=status.st_uid))
    is_kept = pass_on(old, fd, from_anybody=is_copy)
    if is_directory and status.st_mode & stat.S_ISGID and not knows_all_ids():
        # it was created inside its predecessor, so IDs that look the same are the same
        is_kept |= os.fstat(fd).st_gid == status.st_gid and have_same_acl(old, fd)
    if shown.gid is not None and wanted.gid not in (recorded.gid, shown.gid):
        set_owner(fd, wanted._replace(uid=None))  # chgrp
    mode = 0o600 if wanted.mode is None else wanted.mode
    if mode == shown.mode:
        mode = status.st_mode
    elif mode == recorded.mode:  # a default ACL or a user has set another one in the store
        has_mask = read_acl(old, ACCESS_ACL) and is_from_umask(mode, is_directory=is_directory)
        mode = status.st_mode if has_mask else mode & (status.st_mode | ~0o077)
        if not mode & stat.S_IRWXG:  # without a mask, Linux takes named users for others
            mode = least_mode(old, mode)
    set_mode(fd, mode if is_kept else mode_for_any_group(old, mode))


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
