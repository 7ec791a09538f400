"""Tests whether a path exists, and never takes an error for a missing file. Standard library only.

The methods of pathlib with these names return False after each error, also if a disk fails or a mount is dead.
Each function here raises OSError instead.
"""

import errno
import os
import stat
from pathlib import Path

_MISSING = errno.ENOENT, errno.ENOTDIR, errno.ELOOP


def exists(path: Path) -> bool:
    return _mode_of(path) != 0


def is_dir(path: Path) -> bool:
    return stat.S_ISDIR(_mode_of(path))


def is_file(path: Path) -> bool:
    return stat.S_ISREG(_mode_of(path))


def is_symlink(path: Path) -> bool:
    return stat.S_ISLNK(_mode_of(path, follow_symlinks=False))


def _mode_of(path: Path, *, follow_symlinks: bool = True) -> int:
    """Returns 0 if there is no such file."""
    try:
        return os.stat(path, follow_symlinks=follow_symlinks).st_mode
    except OSError as error:
        if error.errno not in _MISSING:
            raise
    except ValueError:  # no file can have this name, which a client of the gateway may send
        pass
    return 0
