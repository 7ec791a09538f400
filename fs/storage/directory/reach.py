"""Says who can reach a directory store, and closes the root of its mount to all others."""

import contextlib
import os
import pwd
import stat
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from fs.storage.directory.acls import least_mode


class Permissions(NamedTuple):
    """Owner, group and permission bits of a directory. *mode* grants no more than its ACL."""

    uid: int
    gid: int
    mode: int

    def of_members(self, gid: int) -> tuple[int, int]:
        """Returns the bits that all members of a group have, and those that all other users have."""
        group, other = self.mode >> 3 & 7, self.mode & 7
        return (group, other) if gid == self.gid else (group & other, group & other)


class Reach(NamedTuple):
    """The rights of a store's directory and of those above it. *owner_groups*: None if its owner is unknown here."""

    top: Permissions
    above: Sequence[Permissions]
    owner_groups: Sequence[int] | None

    def ignoring(self, uids: Sequence[int]) -> Reach:
        """Returns this as if the directories of some users were open to all."""
        top = self.top._replace(mode=0o777) if self.top.uid in uids else self.top
        return self._replace(top=top, above=[one for one in self.above if one.uid not in uids])

    def close(self, root: Permissions, *, may_own: bool, may_regroup: bool) -> Permissions:
        """Returns rights for the *root* of a mount that admit nobody whom the store keeps out. Pure.

        If that closes it, it gets the store's owner (*may_own*), and the group that loses least (*may_regroup*).
        """
        if self._mode_for(root.mode, root.gid) == root.mode:
            return root
        groups = [self.top.gid, *(one.gid for one in self.above)] if may_regroup else [root.gid]
        # the members of another group have counted as others
        mode = root.mode & (~stat.S_IRWXG | root.mode << 3)
        choices = [
            Permissions(root.uid, gid, self._mode_for(root.mode if gid == root.gid else mode, gid))
            for gid in (root.gid, *groups)
        ]
        best = max(choices, key=lambda choice: (choice.mode & 0o077).bit_count())
        return best._replace(uid=self.top.uid) if may_own and self._admits_owner() else best

    def _mode_for(self, mode: int, gid: int) -> int:
        group, other = self.top.of_members(gid)
        for parent in self.above:
            members, others = parent.of_members(gid)
            group, other = group if members & 1 else 0, other if others & 1 else 0
        mode &= ~0o077 | group << 3 | other
        return mode | self.top.mode & stat.S_ISVTX if mode & 0o022 else mode

    def _admits_owner(self) -> bool:
        for parent in self.above:
            group, other = parent.of_members(parent.gid)
            bits = group & other
            if self.owner_groups is not None:
                bits = group if parent.gid in self.owner_groups else other
            if parent.uid != self.top.uid and not bits & 1:
                return False
        return True


def read_reach(directory: str) -> Reach:
    """Blocks. Raises OSError."""
    path = Path(os.path.realpath(directory, strict=True))
    top, *above = map(_rights_of, (path, *path.parents))
    groups = None
    if any(parent.mode & 0o011 != 0o011 for parent in above):
        with contextlib.suppress(KeyError):
            owner = pwd.getpwuid(top.uid)
            groups = os.getgrouplist(owner.pw_name, owner.pw_gid)
    return Reach(top, above, groups)


def _rights_of(path: Path) -> Permissions:
    status = path.stat()
    mode = least_mode(bytes(path), stat.S_IMODE(status.st_mode))
    return Permissions(status.st_uid, status.st_gid, mode)
