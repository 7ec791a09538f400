"""Translates the users and groups of stored files into those that this mount can show.

In a container, a user often appears as root, and no other ID exists. The kernel refuses to change a file with such an
ID. The same store is also used outside of the container, where root's files would be closed to the user.
"""

import contextlib
import functools
import os

OVERFLOW_ID = 65534  # nobody; a user namespace shows it for each ID that it does not know


def is_real_root() -> bool:
    """Returns whether this process can act for other users. The root of a user's container cannot."""
    return os.geteuid() == 0 and sum(map(len, _mapped("uid"))) > 1


def knows_all_ids() -> bool:
    """Returns whether this process is outside of all containers."""
    return sum(map(len, _mapped("gid"))) >= (1 << 32) - 1


def forget_namespace() -> None:
    """Call it after entering a user namespace."""
    _mapped.cache_clear()


def is_ambiguous_gid(gid: int) -> bool:
    """Returns whether the group in the status of a file can stand for several."""
    return not knows_all_ids() and (
        gid == OVERFLOW_ID or not any(gid in ids for ids in _mapped("gid"))
    )


def serves_others() -> bool:
    """Returns whether other users can enter a mount of this process. See mount.system.fuse_device."""
    return is_real_root() or (knows_all_ids() and _allows_others())


@functools.cache
def _allows_others() -> bool:
    with contextlib.suppress(OSError), open("/etc/fuse.conf", "rb") as file:
        return b"user_allow_other" in map(bytes.strip, file)
    return False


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
