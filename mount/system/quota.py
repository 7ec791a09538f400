"""Measures the space that this user has in a tmpfs. Standard library only.

statfs does not show a user's quota, and systemd 258 sets one on /dev/shm.
"""

import ctypes
import os
import shutil
from pathlib import Path
from typing import NamedTuple

from fs.syscalls import libc

_SYS_QUOTACTL_FD = 443  # on all architectures
_GET_USER_QUOTA = 0x800007 << 8  # QCMD(Q_GETQUOTA, USRQUOTA)
_QUOTA_BLOCK_BYTES = 1024


class UserSpace(NamedTuple):
    """*total_bytes*: 0 for a tmpfs without a limit."""

    total_bytes: int
    free_bytes: int


def user_space(directory: Path) -> UserSpace:
    """Returns the space of a directory's filesystem, or of the user's quota where that is less. Raises OSError."""
    usage = shutil.disk_usage(directory)
    record = (ctypes.c_uint64 * 9)()  # struct if_dqblk; it stays zero if there are no quotas
    fd = os.open(directory, os.O_PATH | os.O_CLOEXEC)
    try:
        numbers = _SYS_QUOTACTL_FD, fd, _GET_USER_QUOTA, os.geteuid()
        libc.syscall(*map(ctypes.c_long, numbers), record)
    finally:
        os.close(fd)
    hard_blocks, soft_blocks, used_bytes = record[:3]
    # a soft limit becomes a hard one after some days
    limit_bytes = min(filter(None, (hard_blocks, soft_blocks)), default=0) * _QUOTA_BLOCK_BYTES
    if not limit_bytes:
        return UserSpace(usage.total, usage.free)
    left_bytes = max(0, limit_bytes - used_bytes)
    if not usage.total:
        return UserSpace(limit_bytes, left_bytes)
    return UserSpace(min(usage.total, limit_bytes), min(usage.free, left_bytes))
