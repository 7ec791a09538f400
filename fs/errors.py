"""Exceptions. An FsError carries the errno that the application sees; any other exception is a bug."""

import errno
import os

# errnos that indicate a fault; others (ENOENT, EEXIST) are ordinary results
FAILURES = frozenset(
    [errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EAGAIN, errno.ETIMEDOUT]
)

# codes of a mount that was refused
STORE_OWNED = "store_owned"  # another mount has a claim that has not expired
STORE_LOST = "store_lost"  # the cluster of a starting node has lost its store; it can start again
STORE_CHANGED = "store_changed"  # another mount has used the store since this arena was mounted


class CkptfsError(Exception):
    """An error for the user. The message says what failed, on which path, and what to do."""


class CodedError(CkptfsError):
    """An error that programs can recognise: `--json` shows its *code*, unless that is empty."""

    def __init__(self, message: str, code: str = "") -> None:
        super().__init__(message)
        self.code = code


class IndexDamaged(CkptfsError):
    """The index database is damaged, foreign, or of another version. Nothing was changed."""


class FsError(OSError):
    """A filesystem operation failed; the application gets ``errno``."""

    def __init__(self, code: int, message: str = "") -> None:
        super().__init__(code, message or os.strerror(code))


def not_found(message: str = "") -> FsError:
    return FsError(errno.ENOENT, message)


def exists(message: str = "") -> FsError:
    return FsError(errno.EEXIST, message)
