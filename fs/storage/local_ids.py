"""Translates the users and groups of stored files into those that this mount can show.

In a container, a user often appears as root, and no other ID exists. The kernel refuses to change a file with such an
ID. The same store is also used outside of the container, where root's files would be closed to the user.
"""

import functools
import os


def is_real_root() -> bool:
    """Returns whether this process can act for other users. The root of a user's container cannot."""
    return os.geteuid() == 0 and sum(map(len, _mapped("uid"))) > 1


def local_uid(uid: int) -> int:
    """Returns the owner that a stored file has in this mount."""
    return uid if _is_usable("uid", uid) else os.geteuid()


def local_gid(gid: int) -> int:
    """Returns the group that a stored file has in this mount."""
    return gid if _is_usable("gid", gid) else os.getegid()


def _is_usable(kind: str, number: int) -> bool:
    return any(number in ids for ids in _mapped(kind)) if number else is_real_root()


@functools.cache
def _mapped(kind: str) -> list[range]:
    try:
        with open(f"/proc/self/{kind}_map") as file:
            rows = [map(int, line.split()) for line in file]
    except FileNotFoundError:  # a kernel without user namespaces
        return [range(1 << 32)]
    return [range(first, first + count) for first, _, count in rows]
