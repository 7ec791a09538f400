"""Gives stored files the owner, group, mode and ACL that they would have if the job had written them there.

Invariants:
- Set-user-ID and set-group-ID bits of files are never stored. The owner can always read a file, and change a directory.
- A filesystem that refuses an owner or a mode still gets the file.
- The successor of a file has its group and its ACL, or gives nobody more than everybody had.
- Another inode under the same name is a new file, and no successor.
- The mount can show a wider mode than the store has. So a chmod grants only the bits that it has added in the mount.
"""

import os
import re
import stat
from pathlib import Path

from fs.storage.base import EarlierObject, Meta
from fs.storage.directory.acls import (
    ACCESS_ACL,
    DEFAULT_ACL,
    default_mode,
    have_same_acl,
    if_permitted,
    least_mode,
    read_acl,
)
from fs.storage.directory.succession import have_same_rights, pass_on
from fs.storage.local_ids import is_real_root, knows_all_ids, local_gid, serves_others
from fs.storage.object_metadata import PREFIX, ObjectMeta, parse_metadata

USUAL_UMASKS = 0o022, 0o002
# Stands for the predecessor of a new inode that takes the name of another one. Below a re-created directory, its key
# is that of the directory to inherit from, after a slash.
NO_PREDECESSOR = EarlierObject("", "none", {})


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


def _is_from_umask(wanted: ObjectMeta, *, is_directory: bool) -> bool:
    """Returns whether a program has left a mode to its umask, which a default ACL overrides.

    A private mode always counts as intended.
    """
    if wanted.is_chosen or (mode := wanted.mode) is None:
        return False
    own = re.findall(rb"^Umask:\s*(\d+)", Path("/proc/self/status").read_bytes(), re.MULTILINE)
    umasks = (*USUAL_UMASKS, *(int(digits, 8) for digits in own))
    modes = {(0o777 if is_directory else 0o666) & ~umask for umask in umasks}
    return bool(mode & stat.S_IRWXG) and mode & ~stat.S_ISGID in modes


def shown_mode(fd: int) -> int:
    """Returns the permission bits of a stored file for the mount, which has no ACLs."""
    mode = stat.S_IMODE(os.fstat(fd).st_mode)
    return least_mode(fd, mode) if serves_others() else mode


def change_mode(fd: int, mode: int) -> None:
    """Like `set_mode`, but nothing changes if the mount only repeats the mode that it has seen in the store."""
    is_directory = stat.S_ISDIR(os.fstat(fd).st_mode)
    if shown_mode(fd) not in (mode, stored_mode(mode, is_directory=is_directory)):
        set_mode(fd, mode)


def after_chmod(stored: int, before: int, mode: int) -> int:
    """Returns the mode for the store, after a chmod in the mount from *before* to *mode*."""
    return mode & (stored | ~before | ~0o077)


def _guarded(fd: int, mode: int, wanted: ObjectMeta) -> int:
    """Closes a chosen mode whose mask has become empty: Linux then takes the users that an ACL names for others."""
    has_lost_mask = (
        wanted.is_chosen and (wanted.mode or 0) & stat.S_IRWXG and not mode & stat.S_IRWXG
    )
    return least_mode(fd, mode) if has_lost_mask else mode


def _new_mode(fd: int, folder: int | bytes, wanted: ObjectMeta) -> int:
    """Returns the mode for a new entry of *folder*."""
    is_directory = stat.S_ISDIR(os.fstat(fd).st_mode)
    mode = 0o600 if wanted.mode is None else wanted.mode
    if (widest := default_mode(folder)) is None:
        return mode
    if _is_from_umask(wanted, is_directory=is_directory):
        mode |= 0o070 if is_directory else 0o060
    return _guarded(fd, mode & widest, wanted)


def are_alike(one: Meta, other: Meta) -> bool:
    """Returns whether two sets of metadata have the same owner, group and mode."""
    names = "uid", "gid", "mode", "chosen"
    return all(one.get(PREFIX + name) == other.get(PREFIX + name) for name in names)


def apply_changes(fd: int, before: Meta, meta: Meta) -> None:
    """Sets owner, group and mode of an existing file, where *meta* differ from *before*."""
    old, new = (parse_metadata(dict(fields), -1) for fields in (before, meta))
    uid, gid = None if new.uid == old.uid else new.uid, None if new.gid == old.gid else new.gid
    if (uid, gid) != (None, None):
        set_owner(fd, ObjectMeta(uid=uid, gid=gid))
    if new.mode is not None and _is_chmod(new, old):
        mode = after_chmod(os.fstat(fd).st_mode, old.mode or 0, new.mode)
        set_mode(fd, _guarded(fd, mode, new))
    elif new.mode is not None and new.mode != old.mode:
        change_mode(fd, new.mode)


def _is_chmod(new: ObjectMeta, old: ObjectMeta) -> bool:
    return new.is_chosen and not (old.is_chosen and old.mode == new.mode)


def mode_for_any_group(source: int, mode: int) -> int:
    """Returns the mode for a successor of *source* that has lost its group or its ACL."""
    least = least_mode(source, mode)
    common = least >> 3 & least & stat.S_IRWXO
    return mode & ~(stat.S_IRWXG | stat.S_IRWXO) | common << 3 | common


def set_like_new(fd: int, folder: bytes, wanted: ObjectMeta) -> None:
    """Sets owner, group and mode of a file that has just been created in *folder*, and has no predecessor."""
    set_owner(fd, wanted)
    set_mode(fd, _new_mode(fd, folder, wanted))


def set_first_mode(fd: int, wanted: ObjectMeta) -> None:
    """Sets the mode of a new directory. It has the default ACL of its parent."""
    inherited = 0 if wanted.is_chosen or default_mode(fd) is None else stat.S_ISGID
    set_mode(fd, _new_mode(fd, fd, wanted) | os.fstat(fd).st_mode & inherited)


def set_like_model(fd: int, model: int, home: bytes, wanted: ObjectMeta) -> None:
    """Gives a file or directory the rights of a new one in *home*. *model*: a private one that was created there."""
    pass_on(model, fd, from_anybody=True)
    status = os.fstat(model)
    mode = _new_mode(fd, home, wanted)
    mode |= 0 if wanted.is_chosen else status.st_mode & stat.S_ISGID
    if status.st_gid != os.fstat(fd).st_gid or not have_same_acl(model, fd):  # as in a container
        mode = mode_for_any_group(model, mode)
    set_owner(fd, wanted)
    set_mode(fd, mode)


def limit_like(fd: int, replaced: int, wanted: ObjectMeta) -> None:
    """Narrows a new file that has copied the mode of the one that it replaces, as `sed -i` does.

    In the store itself, the program might have copied the group and the ACL too.
    """
    has_copied = wanted.is_chosen and wanted.mode == shown_mode(replaced)
    if has_copied and not have_same_rights(replaced, fd):
        set_mode(fd, mode_for_any_group(replaced, os.fstat(fd).st_mode))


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
    if _is_chmod(wanted, recorded) and _is_chmod(wanted, shown):
        mode = after_chmod(status.st_mode, (recorded.mode or 0) | (shown.mode or 0), mode)
        mode = _guarded(old, mode, wanted)
    elif mode == shown.mode:
        mode = status.st_mode
    elif mode == recorded.mode:  # a default ACL or a user has set another one in the store
        has_mask = read_acl(old, ACCESS_ACL) and _is_from_umask(wanted, is_directory=is_directory)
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
