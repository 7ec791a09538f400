"""Runs a command on a kernel that seems to lack some features. Standard library only.

    python seccomp.py FEATURE,FEATURE COMMAND...

If root starts it, set-uid programs such as fusermount3 keep their privileges.
"""

import ctypes
import errno
import os
import signal
import struct
import sys
from typing import NamedTuple

_LOAD, _EQUAL, _AT_LEAST, _HAS_BIT, _RETURN = 0x20, 0x15, 0x35, 0x45, 0x06  # of classic BPF
_FAIL, _ALLOW = 0x50000, 0x7FFF0000
_PR_SET_SECCOMP, _FILTER, _PR_SET_NO_NEW_PRIVS = 22, 2, 38


class _Test(NamedTuple):
    """Compares one word of struct seccomp_data."""

    offset: int
    jump: int
    value: int


def _call(x86: int, arm: int | None = None) -> _Test:
    return _Test(0, _EQUAL, arm if arm and os.uname().machine == "aarch64" else x86)


def _argument(position: int, jump: int, value: int) -> _Test:
    return _Test(16 + 8 * position, jump, value)


# the errno of a call for which all tests hold
FEATURES = {
    "pidfd_open": (errno.ENOSYS, _call(434)),
    "pidfd_status": (errno.ENOTTY, _call(16, 29), _argument(1, _EQUAL, 0xC040FF0B)),
    "pidfd_getfd": (errno.ENOSYS, _call(438)),
    "clone3": (errno.ENOSYS, _call(435)),
    "openat2": (errno.ENOSYS, _call(437)),
    "open_tree": (errno.ENOSYS, _call(428)),
    "calls_since_5_10": (errno.ENOSYS, _Test(0, _AT_LEAST, 440)),
    "advice_since_5_14": (errno.EINVAL, _call(28, 233), _argument(2, _AT_LEAST, 22)),
    "memfd_create": (errno.ENOSYS, _call(319, 279)),
    "copy_file_range": (errno.ENOSYS, _call(326, 285)),
    "user_namespaces": (errno.ENOSPC, _call(272, 97), _argument(0, _HAS_BIT, 0x10000000)),
    "mount_namespaces": (errno.EPERM, _call(272, 97), _argument(0, _HAS_BIT, 0x20000)),
    "mount": (errno.EACCES, _call(165, 40)),
    "new_mounts": (errno.EPERM, _call(165, 40), _argument(3, _HAS_BIT, 2)),  # with MS_NOSUID
}
# The headers of RHEL 8.9 lack these. They have openat2, but not the one flag for which ckptfs calls it.
RHEL_8 = "pidfd_open", "pidfd_getfd", "clone3", "openat2", "calls_since_5_10", "advice_since_5_14"


def without(*features: str) -> list[str]:
    """Returns the prefix for a command."""
    return [sys.executable, "-IS", __file__, ",".join(features)]


def remove(*features: str) -> None:
    """Takes features from this thread, and from the threads and processes that it starts."""
    steps = []
    for code, *tests in map(FEATURES.__getitem__, features):
        for position, test in enumerate(tests):
            to_next_feature = 2 * (len(tests) - position) - 1
            steps += [(_LOAD, 0, 0, test.offset), (test.jump, 0, to_next_feature, test.value)]
        steps.append((_RETURN, 0, 0, _FAIL | code))
    steps.append((_RETURN, 0, 0, _ALLOW))
    text = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program = struct.pack("HP", len(steps), ctypes.addressof(text))
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    if os.geteuid():
        prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_long, (1, 0, 0, 0)))
    if prctl(_PR_SET_SECCOMP, ctypes.c_long(_FILTER), program):
        raise OSError(ctypes.get_errno(), "cannot install a seccomp filter")


if __name__ == "__main__":
    remove(*sys.argv[1].split(","))
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it
    os.execvp(sys.argv[2], sys.argv[2:])
