"""Reads directories that a daemon changes meanwhile. The globs of pathlib fail if a directory moves or is removed."""

import os
from collections.abc import Iterator
from pathlib import Path


def paths_below(top: Path, *, without: str | tuple[str, ...] = ()) -> Iterator[Path]:
    """Yields all paths below a directory, except those with a part that begins with *without*."""
    for parent, directories, files in os.walk(top):
        directories[:] = [name for name in directories if not name.startswith(without)]
        names = directories + [name for name in files if not name.startswith(without)]
        yield from (Path(parent, name) for name in names)


def stored_files(top: Path) -> dict[str, bytes]:
    """Returns the contents of a store's files and the targets of its symlinks, by key."""
    found = {}
    for path in paths_below(top, without=".ckptfs"):
        try:
            data = bytes(path.readlink()) if path.is_symlink() else path.read_bytes()
        except FileNotFoundError, IsADirectoryError:
            continue
        found[str(path.relative_to(top))] = data
    return found
