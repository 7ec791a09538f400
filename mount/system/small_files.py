"""Replaces small files in the run directory, also when its filesystem is full. Standard library only."""

import contextlib
import errno
import os
from pathlib import Path

from fs import presence


def replace_text(path: Path, text: str) -> None:
    """Replaces a file that everybody may read. Its readers must ignore spaces at the end. Raises OSError.

    Without space for a new file, one write(2) overwrites the old one, whose block is allocated already.
    """
    temporary = path.with_name(f"{path.name}.new")
    try:
        temporary.write_text(text)
        temporary.chmod(0o644)
        temporary.rename(path)
    except OSError as error:
        with contextlib.suppress(OSError):
            temporary.unlink()
        if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not presence.exists(path):
            raise
        with open(path, "r+b") as file:
            file.write(text.encode().ljust(os.fstat(file.fileno()).st_size))
